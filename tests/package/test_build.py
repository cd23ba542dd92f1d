"""The build keeps the bits, notices changes, and says what it lacks. Its sources here are tiny."""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
EXPORT = 'extern "C" [[gnu::visibility("default")]]'

needs_compiler = pytest.mark.skipif(not shutil.which("c++"), reason="zig would take minutes")


@pytest.fixture
def kernels(tmp_path):
    """Return the folder of the kernels in a project that has one of them."""
    folder = tmp_path / "dask_dml" / "_math" / "kernels"
    folder.mkdir(parents=True)
    shutil.copy(ROOT / "build_kernels.py", tmp_path)
    shutil.copy(ROOT / "dask_dml" / "_math" / "kernels" / "sources.py", folder)
    (folder / "answer.h").write_text("#define ANSWER 1\n")
    (folder / "indirect.h").write_text('#include "answer.h"\n')
    (folder / "answer.cpp").write_text(
        f'#include "indirect.h"\n{EXPORT} int answer() {{ return ANSWER; }}\n'
    )
    return folder


def run(kernels, *words, **variables):
    command = [sys.executable, kernels.parents[2] / "build_kernels.py", *words]
    return subprocess.run(
        command, env=os.environ | variables, capture_output=True, text=True, check=False
    )


def load(kernels, copy):
    """Load a copy of the module, since a process loads each path only once."""
    return ctypes.CDLL(shutil.copy(kernels / "_baseline.abi3.so", kernels.parent / copy))


@needs_compiler
@pytest.mark.slow
def test_only_changes_are_compiled_and_a_loaded_module_stays_intact(kernels):
    for stray in (".#answer.cpp", "._answer.cpp", "answer copy.cpp", "answer.cpp~"):
        (kernels / stray).write_text("no C++")
    assert "Compiling" in run(kernels, "build").stderr
    loaded = ctypes.CDLL(kernels / "_baseline.abi3.so")
    (kernels / "unrelated.h").touch()
    assert "Compiling" not in run(kernels, "build").stderr
    (kernels / "answer.h").write_text("#define ANSWER 2\n")
    run(kernels, "build")
    assert load(kernels, "new.so").answer() == 2
    assert loaded.answer() == 1


@needs_compiler
@pytest.mark.slow
def test_a_failed_build_shows_the_error_each_time(kernels):
    (kernels / "answer.h").write_text("#error a typo\n")
    for _ in range(2):
        done = run(kernels, "build")
        assert done.returncode == 1
        assert "a typo" in done.stderr
    assert not list(kernels.glob("*.so"))


@needs_compiler
@pytest.mark.slow
def test_the_users_flags_apply_unless_they_change_the_bits(kernels):
    (kernels / "answer.h").write_text(
        "#if defined(__FAST_MATH__) || defined(__FMA__) || __FINITE_MATH_ONLY__\n"
        "#error other bits\n"
        "#endif\n"
    )
    flags = "-DANSWER=3 -Ofast -ffast-math -ffinite-math-only -march=native -mfma"
    done = run(kernels, "build", CXXFLAGS=flags)
    assert "Ignoring -Ofast -ffast-math -ffinite-math-only -march=native -mfma" in done.stderr
    assert load(kernels, "new.so").answer() == 3


@needs_compiler
@pytest.mark.slow
def test_only_x86_gets_a_module_for_avx2(kernels):
    run(kernels, "build", "--platform", "linux-aarch64")
    assert [path.name for path in kernels.glob("*.so")] == ["_baseline.abi3.so"]


@needs_compiler
@pytest.mark.slow
def test_lint_fails_on_a_warning(kernels):
    (kernels / "unused.cpp").write_text("void f(int unused) {}\n")
    done = run(kernels, "lint")
    assert done.returncode == 1
    assert "unused" in done.stderr


@needs_compiler
@pytest.mark.slow
def test_zig_is_not_fetched_if_there_is_a_compiler(kernels):
    done = run(kernels, "requirements", CXX="")
    assert (done.returncode, done.stdout) == (0, "")


@pytest.mark.parametrize(
    ("words", "variables"),
    [([], {"PATH": "", "CXX": ""}), ([], {"CXX": "false"}), (["--platform", "win-amd64"], {})],
    ids=["no compiler", "a broken compiler", "Windows"],
)
def test_zig_is_fetched_without_a_usable_compiler(kernels, words, variables):
    assert run(kernels, "requirements", *words, **variables).stdout.startswith("ziglang")


def test_missing_headers_are_named_with_their_package(kernels, tmp_path):
    done = run(kernels, "build", "--include", tmp_path)
    assert done.returncode == 1
    assert f"no Python.h. Install the package python3.{sys.version_info.minor}-dev" in done.stderr

"""`dask dml compile` fills the cache, so that no later fit compiles anything."""

from __future__ import annotations

import errno
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.commands import call, call_json
from support.tiers import soak

import dask_dml
from dask_dml._cli import compile_command
from dask_dml._compat.numba import settings
from dask_dml._numerics.matrix.kernels.sparse import count_rows

PACKAGE = Path(dask_dml.__file__).parent
ROOT = Path(__file__).parents[2]


@pytest.fixture
def cache(tmp_path, monkeypatch):
    """The value of NUMBA_CACHE_DIR, for a package that has only two small kernels."""
    monkeypatch.setattr(settings, "CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setattr(compile_command, "list_all_kernels", lambda: count_rows.list_variants()[:2])
    return tmp_path / "cache"


def test_only_missing_and_damaged_kernels_are_compiled(cache):
    assert call_json("compile")["compiled"] == 2
    assert call_json("compile")["compiled"] == 0
    next(cache.rglob("*.nbc")).write_bytes(b"damaged")
    assert call_json("compile")["compiled"] == 1


def test_a_cache_that_cannot_be_made_is_an_error_with_a_remedy(cache):
    cache.touch()
    message = call("compile", status=1).stderr
    assert str(cache) in message
    assert "set NUMBA_CACHE_DIR" in message


def test_a_disk_that_fills_up_is_an_error_with_a_remedy(cache, monkeypatch):
    def refuse(path, target):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(Path, "replace", refuse)
    assert re.search("No space left.*set NUMBA_CACHE_DIR", call("compile", status=1).stderr)
    assert not list(cache.glob("*/*"))


def test_a_baseline_cpu_with_the_features_of_this_one_gets_a_warning(cache, monkeypatch):
    monkeypatch.setattr(compile_command, "list_all_kernels", list)
    monkeypatch.setattr(settings, "CPU_NAME", "x86-64-v3")
    monkeypatch.setattr(settings, "CPU_FEATURES", None)
    assert "NUMBA_CPU_FEATURES" in call("compile").stderr


def test_no_kernel_of_the_package_is_overlooked():
    decorator = re.compile(r"^@(?:lazy_jit|\w+_kernel\b)", re.MULTILINE)
    sources = [path.read_text(encoding="utf-8") for path in PACKAGE.rglob("*.py")]
    n_declared = sum(len(decorator.findall(source)) for source in sources)
    assert len({kernel.name for kernel in compile_command.list_all_kernels()}) == n_declared


@pytest.mark.exhaustive
@pytest.mark.parametrize("uncached", ["dask_dml._numerics.matrix.kernels.codes", soak("dask_dml")])
def test_after_the_command_the_pipelines_of_the_readme_compile_nothing(tmp_path, uncached):
    # Compiling all kernels takes minutes, so the others are copied from the cache of the tests.
    for kernel in compile_command.list_all_kernels():
        if not kernel.name.startswith(uncached):
            kernel.load()
            kernel.cache_entry.write_to(tmp_path / "cache" / "dask_dml", kernel.cache_entry.read())
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    linear = re.findall(r"```python\n(.*?)```", readme, re.DOTALL)[0]
    trees = linear.replace("linear_model", "ensemble").replace(
        "LogisticRegression", "HistGradientBoostingClassifier"
    )
    environment = os.environ | {"NUMBA_CACHE_DIR": str(tmp_path / "cache")}
    subprocess.run([sys.executable, "-m", "dask", "dml", "compile"], env=environment, check=True)
    for name, program in {"linear": linear, "trees": trees}.items():
        (tmp_path / name).mkdir()
        watched = (
            "from numba.core import event\n"
            f"with event.install_recorder('numba:run_pass') as recorder: exec({program!r})\n"
            "assert not recorder.buffer"
        )
        subprocess.run(
            [sys.executable, "-c", watched], env=environment, cwd=tmp_path / name, check=True
        )

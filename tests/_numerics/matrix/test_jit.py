"""Kernels are compiled once, whatever state the cache is in."""

from __future__ import annotations

import importlib
import os
import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

import numpy as np
import pytest
from numba import types
from numba.core import event

import dask_dml
from dask_dml._numerics.matrix.kernels import disk_cache
from dask_dml._numerics.matrix.kernels import jit as compiling


def add_one(values):
    values[0] += 1.0


def is_compiled_on_call():
    """Call a new kernel, as another process would, and tell whether numba had to compile it."""
    values = np.zeros(1)
    with event.install_recorder("numba:compile") as recorder:
        compiling.Kernel(add_one, [compiling.writable(1)])(values)
    assert values[0] == 1.0
    return bool(recorder.buffer)


@pytest.fixture(autouse=True)
def folders(tmp_path, monkeypatch):
    """The preferred folder of the cache, and the one that it falls back on."""
    folders = [tmp_path / "first", tmp_path / "second"]
    monkeypatch.setattr(disk_cache, "list_cache_folders", lambda: folders)
    return folders


def make_read_only(monkeypatch, *folders):
    """Permissions would not stop root."""
    create = disk_cache._create_temporary_file

    def create_or_refuse(folder, content):
        if folder in folders:
            raise OSError("read-only file system")
        return create(folder, content)

    monkeypatch.setattr(disk_cache, "_create_temporary_file", create_or_refuse)


def test_a_read_only_cache_is_used(folders, monkeypatch):
    assert is_compiled_on_call()
    make_read_only(monkeypatch, *folders)
    assert not is_compiled_on_call()


DAMAGE = {
    "emptied": lambda content: b"",
    "cut": lambda content: content[: len(content) // 2],
    "zeroed": lambda content: bytes(len(content)),
    "one bit": lambda content: content[:400] + bytes([content[400] ^ 1]) + content[401:],
}


@pytest.mark.parametrize("is_read_only", [False, True])
@pytest.mark.parametrize("damage", DAMAGE)
def test_a_damaged_kernel_is_compiled_once_more(folders, monkeypatch, damage, is_read_only):
    assert is_compiled_on_call()
    (path,) = folders[0].iterdir()
    path.write_bytes(DAMAGE[damage](path.read_bytes()))
    if is_read_only:
        make_read_only(monkeypatch, folders[0])
    assert is_compiled_on_call()
    assert not is_compiled_on_call()


def test_an_intact_file_that_numba_cannot_load_is_replaced(folders):
    compiling.Kernel(add_one, [compiling.writable(1)]).cache_entry.write_to(folders[0], b"strange")
    assert is_compiled_on_call()
    assert not is_compiled_on_call()


def test_the_file_of_another_kernel_is_not_run(folders):
    assert is_compiled_on_call()
    (ours,) = folders[0].iterdir()
    compiling.Kernel(add_one, [compiling.writable(1, types.float32)]).load()
    (other,) = set(folders[0].iterdir()) - {ours}
    other.replace(ours)
    assert is_compiled_on_call()


@pytest.mark.parametrize("library", ["numba", "llvmlite", "numpy"])
def test_another_version_of_the_compiler_has_its_own_files(library, monkeypatch):
    assert is_compiled_on_call()
    with monkeypatch.context() as patch:
        patch.setattr(f"{library}.__version__", "99.0.0")
        assert is_compiled_on_call()
    assert not is_compiled_on_call()


@pytest.mark.slow
def test_another_cpu_has_its_own_files(tmp_path):
    code = "from dask_dml._numerics.matrix.kernels.products import center_and_mirror as k; k.load()"
    generic = {"NUMBA_CPU_NAME": "generic"}
    for settings, n_files in [({}, 1), (generic, 2), (generic, 2)]:
        environment = os.environ | settings | {"NUMBA_CACHE_DIR": str(tmp_path)}
        subprocess.run([sys.executable, "-c", code], env=environment, check=True)
        assert len(list(tmp_path.rglob("*.nbc"))) == n_files


def test_every_module_imports_numba_before_its_submodules():
    """Otherwise the compiler's thread and a task may take the import locks in opposite orders.

    Python then fails the import, and numba can stay broken for the life of the worker.
    """
    first_imports = {
        path: match[1]
        for path in Path(dask_dml.__file__).parent.rglob("*.py")
        if (match := re.search(r"(?m)^ *(?:from|import) (numba[\w.]*)", path.read_text("utf-8")))
    }
    assert set(first_imports.values()) == {"numba"}, first_imports


def test_threads_that_need_a_kernel_at_once_compile_it_once():
    kernel = compiling.Kernel(add_one, [compiling.writable(1)])
    barrier = threading.Barrier(4)

    def load(_):
        barrier.wait()
        return kernel.load()

    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(load, range(4)))) == 1


def test_code_of_other_versions_and_types_stays_apart(folders, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    folder = folders[0]
    kept = {}
    for version, number in enumerate([types.float64, types.float32, types.float64]):
        (tmp_path / "changing.py").write_text(f"def fill(out):\n    out[0] = {version // 2}\n")
        disk_cache._digest_sources.cache_clear()
        disk_cache._read_module.cache_clear()
        sys.modules.pop("changing", None)
        importlib.invalidate_caches()
        fill = importlib.import_module("changing").fill
        compiling.Kernel(fill, [number[::1]]).load()
        found = {path: path.read_bytes() for path in folder.glob("*.nb?")}
        assert found.items() > kept.items()
        kept = found
    sys.modules.pop("changing")


@pytest.mark.parametrize(
    ("edited", "is_new"), [("helper", True), ("limits", True), ("other", False)]
)
def test_only_edits_of_imported_modules_invalidate_the_cache(tmp_path, monkeypatch, edited, is_new):
    sources = {
        "kernel": "from edited.helper import LIMIT\n",
        "helper": "from edited import limits\nLIMIT = limits.LIMIT\n",
        "limits": "LIMIT = 1\n",
        "other": "",
        "__init__": "",
    }
    (tmp_path / "edited").mkdir()
    for name, source in sources.items():
        path = tmp_path / "edited" / f"{name}.py"
        path.write_text(source)
        module = ModuleType(f"edited.{name}".removesuffix(".__init__"))
        module.__file__ = str(path)
        monkeypatch.setitem(sys.modules, module.__name__, module)

    def digest():
        disk_cache._digest_sources.cache_clear()
        disk_cache._read_module.cache_clear()
        return disk_cache._digest_sources("edited.kernel").digest()

    before = digest()
    (tmp_path / "edited" / f"{edited}.py").write_text(sources[edited] + "EDITED = True\n")
    assert (digest() != before) == is_new


class Scaled(NamedTuple):
    values: np.ndarray
    factor: float


def test_the_fields_of_a_record_are_converted_only_if_that_is_safe():
    kind = compiling.record(Scaled, values=compiling.read_only(1))

    @compiling.lazy_jit(kind, compiling.writable(1))
    def write_first(scaled, out):
        out[0] = scaled.values[0] * scaled.factor

    def kernel(scaled):
        out = np.zeros(1)
        write_first(scaled, out)
        return out[0]

    assert kernel(Scaled(np.full(1, 3.0), 2)) == 6.0
    assert kernel(Scaled(np.frombuffer(np.full(1, 3.0).tobytes()), 0.5)) == 1.5
    with pytest.raises(TypeError, match="No matching definition"):
        kernel(Scaled(np.ones(1, np.float32), 2.0))


def test_lazy_kernels_accept_keyword_arguments():
    kind = compiling.record(Scaled, values=compiling.read_only(1))

    @compiling.lazy_jit_variants(
        lambda dtype: (kind, compiling.writable(1, dtype)), compiling.FLOATS
    )
    def family(scaled, out):
        out[0] += scaled.values[0] * scaled.factor

    scaled = Scaled(np.full(1, 3.0), 2)
    out = np.zeros(1, np.float32)
    add_first = family.variant(out.dtype)
    add_first(scaled, out)
    add_first(scaled, out=out)
    add_first(out=out, scaled=scaled)
    assert out[0] == 18.0

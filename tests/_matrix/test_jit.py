"""Functions are compiled even without a cache on disk, and a long wait is explained."""

from __future__ import annotations

import importlib
import sys
from types import ModuleType
from typing import NamedTuple

import numpy as np
import pytest
from numba import types

from dask_dml._matrix.kernels import jit as compiling


def test_without_a_folder_to_write_to_functions_are_compiled_with_a_warning(caplog, monkeypatch):
    def refuse(*_, **__):
        raise OSError("read-only file system")

    def add_one(values):
        values += 1.0

    monkeypatch.setattr("numba.core.caching.os.makedirs", refuse)
    monkeypatch.setattr("numba.core.caching.tempfile.TemporaryFile", refuse)
    monkeypatch.setattr(compiling, "_QUIET_S", 0.0)
    compiling._announce.cache_clear()
    values = np.zeros(3)
    compiling.compiled(add_one, types.void(types.float64[::1]))(values)
    np.testing.assert_array_equal(values, 1.0)
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    assert "once for each kind of fit" in caplog.text
    assert "NUMBA_CACHE_DIR" in caplog.text


def test_code_of_other_versions_and_types_stays_apart(tmp_path, monkeypatch):
    """Numba would reuse the file, which another process may read before it is written anew."""
    monkeypatch.syspath_prepend(tmp_path)
    folder = tmp_path / "__pycache__"
    kept = {}
    for version, number in enumerate([types.float64, types.float32, types.float64]):
        (tmp_path / "changing.py").write_text(f"def fill(out):\n    out[0] = {version // 2}\n")
        compiling._digest_sources.cache_clear()
        compiling._read_module.cache_clear()
        sys.modules.pop("changing", None)
        importlib.invalidate_caches()
        fill = importlib.import_module("changing").fill
        compiling.compiled(fill, types.void(number[::1]))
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
        compiling._digest_sources.cache_clear()
        compiling._read_module.cache_clear()
        return compiling._digest_sources("edited.kernel").digest()

    before = digest()
    (tmp_path / "edited" / f"{edited}.py").write_text(sources[edited] + "EDITED = True\n")
    assert (digest() != before) == is_new


class Scaled(NamedTuple):
    values: np.ndarray
    factor: float


def test_the_fields_of_a_record_are_converted_only_if_that_is_safe():
    def first(scaled):
        return scaled.values[0] * scaled.factor

    kind = compiling.record(Scaled, values=compiling.read_only(1))
    kernel = compiling.compiled(first, types.float64(kind))
    assert kernel(Scaled(np.full(1, 3.0), 2)) == 6.0
    assert kernel(Scaled(np.frombuffer(np.full(1, 3.0).tobytes()), 0.5)) == 1.5
    with pytest.raises(TypeError, match="No matching definition"):
        kernel(Scaled(np.ones(1, np.float32), 2.0))


def test_lazy_kernels_accept_keyword_arguments():
    kind = compiling.record(Scaled, values=compiling.read_only(1))

    @compiling.lazy_jit_by_dtype("out", lambda dtype: (kind, compiling.writable(1, dtype)))
    def add_first(scaled, out):
        out[0] += scaled.values[0] * scaled.factor

    scaled = Scaled(np.full(1, 3.0), 2)
    out = np.zeros(1, np.float32)
    add_first(scaled, out)
    add_first(scaled, out=out)
    add_first(out=out, scaled=scaled)
    assert out[0] == 18.0

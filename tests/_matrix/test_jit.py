"""Functions are compiled even without a cache on disk, and a long wait is explained."""

from __future__ import annotations

import importlib
import sys

import numpy as np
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
        sys.modules.pop("changing", None)
        importlib.invalidate_caches()
        fill = importlib.import_module("changing").fill
        compiling.compiled(fill, types.void(number[::1]))
        found = {path: path.read_bytes() for path in folder.glob("*.nb?")}
        assert found.items() > kept.items()
        kept = found
    sys.modules.pop("changing")

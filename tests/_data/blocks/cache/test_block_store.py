"""A store returns exactly what was written, or nothing."""

import errno
import os
import pickle
import subprocess
import sys
from contextlib import closing
from fractions import Fraction

import dask
import numpy as np
import pytest
import scipy.sparse
from distributed.protocol import serialize_bytes

from dask_dml._data.blocks.block_source import RawBlock
from dask_dml._data.blocks.cache.block_file import PackedChunk
from dask_dml._data.blocks.cache.fit_cache import FitCache
from dask_dml._data.blocks.cache.store import BlockStore, CacheSettings
from dask_dml._distributed.loading import hold_rows
from dask_dml._engine.held_chunks import ChunkSpec
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml._math.matrix.operations import ColumnBlocks

X = np.arange(12.0).reshape(4, 3)
SETTINGS = CacheSettings(token="fit", directory=None, limit_bytes=None, is_shared=True)
VALUES = {
    "by rows": X,
    "by columns": np.asfortranarray(X, np.float32),
    "large": np.arange(100_000.0),
    "empty": X[:0],
    "codes": CategoricalBlock(X, np.zeros((4, 2), np.int32), (1, 5)),
    "column blocks": ColumnBlocks((X, -X)),
    "text": np.array(["a", "bcd"]),
    "dates": np.array(["2020-01-01"], "M8[s]"),
    "objects": np.array(["yes", 1, True, 1.0, None], object),
}


@pytest.fixture
def store(tmp_path):
    return BlockStore(SETTINGS, tmp_path)


@pytest.mark.parametrize("kind", VALUES)
def test_values_keep_their_type_dtype_and_order(store, kind):
    store.write("a", [VALUES[kind], None])
    value, nothing = store.read("a")
    assert pickle.dumps(value) == pickle.dumps(VALUES[kind])
    assert nothing is None


@pytest.mark.parametrize("kind", [scipy.sparse.csr_array, scipy.sparse.csr_matrix])
def test_sparse_blocks_stay_sparse(store, kind):
    store.write("a", [kind(X)])
    (value,) = store.read("a")
    assert type(value) is kind
    np.testing.assert_array_equal(value.toarray(), X)


def test_any_changed_byte_and_any_truncation_is_noticed(store, tmp_path):
    store.write("a", [X[:1]])
    (path,) = tmp_path.glob("*/a")
    content = path.read_bytes()
    for at, byte in enumerate(content):
        for rest in (b"", bytes([byte ^ 1]) + content[at + 1 :]):
            store.write("a", [X[:1]])
            path.write_bytes(content[:at] + rest)
            assert store.read("a") is None


def test_the_file_of_another_chunk_is_not_accepted(store, tmp_path):
    store.write("a", [X])
    store.write("b", [X])
    (path,) = tmp_path.glob("*/a")
    path.replace(path.with_name("b"))
    assert store.read("b") is None


def test_what_would_need_pickle_is_not_stored(store):
    store.write("a", [X, np.array([Fraction(1, 3)])])
    assert store.read("a") is None
    assert "without pickle" in store.problem


def test_a_full_disk_leaves_no_partial_file(store, tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(PackedChunk, "write", fail)
    store.write("a", [X])
    assert "No space left" in store.problem
    assert not list(tmp_path.glob("*/*"))


@pytest.mark.skipif(os.name != "posix", reason="checks POSIX permissions")
def test_files_are_private(store, tmp_path):
    store.write("a", [X])
    assert [path.stat().st_mode & 0o077 for path in tmp_path.rglob("*")] == [0, 0]


def test_a_closed_store_writes_nothing(store, tmp_path):
    store.write("a", [X])
    store.close()
    store.write("b", [X])
    assert not list(tmp_path.iterdir())


def test_a_closed_store_holds_nothing_in_memory(tmp_path):
    store = BlockStore(SETTINGS, tmp_path)
    store.close()
    store.hold("a", [X])
    assert store.peek("a") is None


def test_only_a_shared_store_of_the_same_fit_reads_its_neighbors(store, tmp_path):
    store.write("a", [X])
    assert BlockStore(SETTINGS, tmp_path).read("a") is not None
    assert BlockStore(SETTINGS._replace(is_shared=False), tmp_path).read("a") is None
    assert BlockStore(SETTINGS._replace(token="other"), tmp_path).read("a") is None


@pytest.mark.parametrize(
    ("name", "value"), [("limit", "much"), ("limit", -1), ("directory", 3), ("directory", "s3://b")]
)
def test_a_bad_setting_is_named(name, value):
    setting = f"dml.cache.{name}"
    with dask.config.set({setting: value}), pytest.raises(ValueError, match=setting):
        CacheSettings.from_config(is_shared=True)


def test_a_neighbor_is_found_while_another_worker_removes_its_folder(tmp_path, monkeypatch):
    for name in ("reader", "writer", "leaving"):
        (tmp_path / name).mkdir()
    writer = BlockStore(SETTINGS, tmp_path / "writer", neighbors="../*")
    writer.write("a", [X])
    scandir = os.scandir

    def scan_too_late(path):
        if str(path).rstrip(os.sep).endswith("leaving"):
            (tmp_path / "leaving").rmdir()
        return scandir(path)

    monkeypatch.setattr(os, "scandir", scan_too_late)
    reader = BlockStore(SETTINGS, tmp_path / "reader", neighbors="../*")
    np.testing.assert_array_equal(reader.read("a"), [X])


def test_the_memory_of_a_chunk_that_was_released_is_used_again(tmp_path, fill_memory):
    fill_memory(1_000)
    store = BlockStore(CacheSettings.from_config(is_shared=False), tmp_path)
    for name in "abc":
        store.hold(name, [np.ones(100)])
        assert not list(tmp_path.iterdir())
        assert store.peek(name)[0].sum() == 100
        store.release(name)


def test_a_folder_in_memory_is_not_filled_beyond_the_memory(store, monkeypatch):
    monkeypatch.setattr("dask_dml._data.blocks.cache.store.is_in_memory_folder", lambda _: True)
    monkeypatch.setattr("dask_dml._data.blocks.cache.store.unused_memory_bytes", lambda: 10_000)
    assert store.write("small", [X])
    assert not store.write("large", [np.ones(1_000)])
    assert "tmpfs" in store.problem


@pytest.mark.slow
def test_a_process_that_has_not_imported_the_package_can_receive_a_chunk():
    """If a new worker could not, Dask would wait for ever."""
    receive = (
        "import sys; from distributed.protocol import deserialize_bytes; "
        "print(deserialize_bytes(sys.stdin.buffer.read()).read(['X'])['X'].sum())"
    )
    with closing(FitCache(client=None, is_shared=False)) as cache:
        chunk = hold_rows(ChunkSpec(cache.open(), "chunk", ("X",)), RawBlock(X, None, None))
        message = serialize_bytes(chunk, context={})
    assert float(subprocess.check_output([sys.executable, "-c", receive], input=message)) == X.sum()

"""A store is replaced in one step, wherever its writer is stopped, and nothing else stays."""

from __future__ import annotations

import asyncio
import math
import os
import shutil
import uuid
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path

import dask
import dask.array as da
import fsspec
import numpy as np
import pytest
from fsspec.implementations.memory import MemoryFileSystem
from zarr.core.sync import sync
from zarr.storage import FsspecStore, LocalStore

from dask_dml import open_dataset, write_dataset
from dask_dml._data.zarr.locations import list_names, resolve_location
from dask_dml._data.zarr.saved_arrays import load_arrays, save_arrays
from dask_dml._data.zarr.store import read_manifest, read_store
from dask_dml.errors import StoreError

X = np.arange(12.0).reshape(6, 2)


class Faults:
    """Lets some calls pass and has all later ones fail, as if their process had been killed."""

    def __init__(self) -> None:
        self.n_left = math.inf
        self.is_late = False

    def wrap(self, function):
        """Have a function fail when no calls are left; if late, the first failure does its work."""

        def call(*arguments, **keywords):
            self.n_left -= 1
            if self.n_left == -1 and self.is_late:
                function(*arguments, **keywords)
            if self.n_left < 0:
                raise OSError("gone")
            return function(*arguments, **keywords)

        return call

    def stop_everywhere(self, write, store):
        """Stop a function at its first faulty call, then at its second and so on.

        The store is restored each time. Yields whether the function has raised.
        """
        restore = save_state(store)
        for self.is_late in (False, True):
            for n_calls in count():
                restore()
                has_failed, is_over = self.stop_at(n_calls, write)
                yield has_failed
                if is_over:
                    break

    def stop_at(self, n_calls, write):
        """Let some calls pass; return whether the function raised, and whether it made no more."""
        self.n_left = n_calls
        has_failed = False
        # A killed process makes no more calls, but the threads of Dask and zarr outlive an error.
        with ThreadPoolExecutor(2) as pool, dask.config.set(pool=pool):
            try:
                write()
            except (OSError, StoreError):
                has_failed = True
        sync(finish_other_tasks())
        is_over = self.n_left >= 0
        self.n_left = math.inf
        return has_failed, is_over


async def finish_other_tasks() -> None:
    while others := asyncio.all_tasks() - {asyncio.current_task()}:
        await asyncio.gather(*others, return_exceptions=True)


class FaultyFileSystem(MemoryFileSystem):
    """A store that is not a local folder."""

    protocol = "faulty"


fsspec.register_implementation("faulty", FaultyFileSystem, clobber=True)


def save_state(store):
    """Return a function that restores a store, and everything beside it, to the present state."""
    if "://" in store:
        objects = {path: file.getvalue() for path, file in MemoryFileSystem.store.items()}

        def restore():
            MemoryFileSystem.store.clear()
            MemoryFileSystem().pipe(objects)

        return restore
    folder = Path(store).parent
    copy = folder.with_name("copy")
    shutil.copytree(folder, copy)

    def restore():
        shutil.rmtree(folder)
        shutil.copytree(copy, folder)

    return restore


@pytest.fixture
def faults(monkeypatch) -> Faults:
    """Calls that change files or objects fail when a test says so."""
    faults = Faults()
    for name in ("pipe_file", "put_file", "rm"):
        method = getattr(MemoryFileSystem, name)
        monkeypatch.setattr(FaultyFileSystem, name, faults.wrap(method), raising=False)
    for name in ("rename", "replace", "unlink", "mkdir", "rmdir"):
        monkeypatch.setattr(os, name, faults.wrap(getattr(os, name)))
    return faults


@pytest.fixture(params=["folder", "url"])
def store(request, tmp_path) -> str:
    """A place without a store."""
    return str(tmp_path / "here" / "d.zarr") if request.param == "folder" else url()


def url() -> str:
    return f"faulty://{uuid.uuid4().hex}/d.zarr"


def assert_nothing_else(store) -> None:
    """There is one version in the store, and nothing beside it."""
    place = resolve_location(store)
    assert set(list_names(place)) == {"zarr.json", read_manifest(place)["version"]}
    if place.folder is not None:
        assert [path.name for path in place.folder.parent.iterdir()] == [place.name]


@pytest.mark.slow
def test_an_interrupted_writer_leaves_the_old_or_the_new_store(faults, store):
    save_arrays(store, {"coef": np.zeros(3)}, {"number": 0})

    def write():
        save_arrays(store, {"coef": np.ones(3)}, {"number": 1}, overwrite=True)

    found = []
    for has_failed in faults.stop_everywhere(write, store):
        arrays, attributes = load_arrays(store)
        found.append(attributes["number"])
        assert arrays["coef"].tolist() == [found[-1]] * 3
        assert has_failed or found[-1] == 1
    assert found.count(0) > 5
    faults.stop_at(found.index(1) - 1, write)
    write()
    assert_nothing_else(store)


@pytest.mark.slow
def test_rows_are_added_to_a_store_that_is_read_meanwhile(faults, store):
    old = write_dataset(store, X, X[:, 0])

    def write():
        more = [da.concatenate([each, each + 100.0]) for each in (old.X, old.y)]
        write_dataset(store, *more, overwrite=True)

    for n_calls in (3, 10):
        faults.stop_at(n_calls, write)
        np.testing.assert_array_equal(open_dataset(store).X.compute(), X)
    write()
    np.testing.assert_array_equal(open_dataset(store).X.compute(), np.vstack([X, X + 100.0]))
    assert_nothing_else(store)


def test_a_finished_store_does_not_identify_its_writer(store):
    filesystem, path = fsspec.core.url_to_fs(store)
    for overwrite in (False, True):
        save_arrays(store, {"a": np.zeros(1)}, {}, overwrite=overwrite)
        content = b"".join(map(filesystem.cat_file, filesystem.find(path)))
        assert b'"uid"' in content
        assert b'"pid"' not in content
        assert b'"machine"' not in content


def test_a_reader_that_meets_a_replaced_store_reads_the_new_one(store):
    save_arrays(store, {"a": np.zeros(1)}, {"number": 0})
    seen = []

    def read(_arrays, manifest):
        seen.append(manifest["attributes"]["number"])
        if len(seen) == 1:
            save_arrays(store, {"a": np.zeros(1)}, {"number": 1}, overwrite=True)
            raise StoreError("a chunk is missing")

    read_store(resolve_location(store), "model", read)
    assert seen == [0, 1]


def test_a_store_with_its_arrays_in_the_root_is_read_and_replaced_at_a_url(tmp_path):
    write_dataset(tmp_path / "d.zarr", X, X[:, 0])
    store = f"memory://{uuid.uuid4().hex}/d.zarr"
    fsspec.filesystem("memory").put(str(tmp_path / "d.zarr"), store, recursive=True)
    old = open_dataset(store)
    np.testing.assert_array_equal(old.X.compute(), X)
    write_dataset(store, old.X + 1.0, old.y, overwrite=True)
    np.testing.assert_array_equal(open_dataset(store).X.compute(), X + 1.0)
    assert_nothing_else(store)


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize(
    "spelled",
    [
        lambda store: f"{store}/",
        lambda store: store.replace("/d.zarr", "//d.zarr"),
        lambda store: FsspecStore.from_url(store) if "://" in store else LocalStore(store),
    ],
)
def test_a_store_is_repartitioned_onto_itself_however_it_is_spelled(store, spelled):
    first = write_dataset(store, X, X[:, 0])
    again = first.repartition(spelled(store), "horizontal", (2, -1), overwrite=True)
    assert again.grid.shape == (3, 1)
    np.testing.assert_array_equal(open_dataset(store).X.compute(), X)
    assert_nothing_else(store)


def test_a_symbolic_link_leads_to_the_same_store(tmp_path, monkeypatch):
    (tmp_path / "disk").mkdir()
    (tmp_path / "d.zarr").symlink_to("disk/d.zarr")
    monkeypatch.chdir(tmp_path)
    first = write_dataset("d.zarr", X, X[:, 0])
    first.repartition(f"file://{tmp_path}/disk/d.zarr", "horizontal", (2, -1), overwrite=True)
    assert open_dataset(Path("d.zarr")).grid.shape == (3, 1)
    assert (tmp_path / "d.zarr").is_symlink()
    assert_nothing_else(tmp_path / "disk" / "d.zarr")

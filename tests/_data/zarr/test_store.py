from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import dask
import dask.array as da
import google_crc32c
import numpy as np
import pytest
import zarr
from zarr.storage import LocalStore, MemoryStore, StorePath

from dask_dml import open_dataset, write_dataset
from dask_dml._data.zarr.locations import list_names, resolve_location
from dask_dml._data.zarr.saved_arrays import load_arrays, save_arrays
from dask_dml._data.zarr.store import read_manifest, write_manifest
from dask_dml.errors import (
    CorruptChunkError,
    DataError,
    StoreError,
    StoreExistsError,
    StoreFormatError,
    StoreVersionError,
)

X = np.arange(80, dtype=np.float64).reshape(20, 4)
Y = np.arange(20) % 3
CHUNKS = {
    "X": "X/c/1/1",
    "y": "y/c/1",
    "sample_weight": "sample_weight/c/1",
    "ids": "ids/c/1",
    "sample/X": "sample/X/c/0/0",
    "sample/y": "sample/y/c/0",
    "sample/index": "sample/index/c/0",
    "sample/sample_weight": "sample/sample_weight/c/0",
}


def write(store, **changes):
    arguments = {
        "layout": "hybrid",
        "chunks": (10, 2),
        "sample_weight": np.zeros(20),
        "ids": [f"row {i}" for i in range(20)],
        **changes,
    }
    return write_dataset(store, X, Y, **arguments)


@pytest.fixture(scope="module")
def original(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("original") / "d.zarr"
    write(folder)
    return folder


@pytest.fixture
def folder(original, tmp_path) -> Path:
    """A store that a test may damage."""
    return shutil.copytree(original, tmp_path / "d.zarr")


def read_all(dataset) -> None:
    dask.compute(dataset.X, dataset.y, dataset.sample_weight, dataset.ids)
    assert dataset.sample.X.shape[1] == 4


def flip(file: Path, position: int) -> None:
    content = bytearray(file.read_bytes())
    content[position] ^= 1
    file.write_bytes(bytes(content))


@pytest.fixture(params=["disk", "file server"])
def anywhere(request, monkeypatch) -> None:
    """Files seem to be on a disk, and are mapped, or on a file server, and are read."""
    monkeypatch.setattr("os.major", lambda device: 8 if request.param == "disk" else 0)
    monkeypatch.setattr("dask_dml._data.zarr.chunks._MAPPED_BYTES", 1)


@pytest.mark.usefixtures("anywhere")
def test_all_values_come_back(folder):
    dataset = open_dataset(folder)
    np.testing.assert_array_equal(dataset.X.compute(), X)
    assert dataset.y.compute().tolist() == list(Y)


@pytest.mark.parametrize("anywhere", ["file server"], indirect=True)
def test_chunks_on_a_file_server_are_not_mapped(folder, monkeypatch, anywhere):
    """If the server failed, reading the map would kill the worker instead of raising an error."""
    dataset = open_dataset(folder)
    monkeypatch.setattr("dask_dml._data.zarr.chunks.mmap", None)
    np.testing.assert_array_equal(dataset.X.compute(), X)


@pytest.mark.each_value
@pytest.mark.slow(quick_cases=2)
@pytest.mark.usefixtures("anywhere")
@pytest.mark.parametrize("name", CHUNKS)
@pytest.mark.parametrize("position", [0, -5, -1])
def test_a_flipped_byte_names_the_store_the_array_and_the_chunk(folder, name, position):
    flip(folder / CHUNKS[name], position)
    dataset = open_dataset(folder)
    chunk = "c/" + CHUNKS[name].split("/c/")[1]
    with pytest.raises(CorruptChunkError, match=rf"d\.zarr: chunk {chunk} of array '{name}'"):
        read_all(dataset)


@pytest.mark.slow(quick_cases=2)
@pytest.mark.usefixtures("anywhere")
@pytest.mark.parametrize("name", CHUNKS)
def test_a_lost_chunk_is_an_error_even_if_it_was_all_zeros(folder, name):
    (folder / CHUNKS[name]).unlink()
    dataset = open_dataset(folder)
    with pytest.raises(CorruptChunkError, match=rf"of array '{name}' is missing"):
        read_all(dataset)


@pytest.mark.slow(quick_cases=2)
@pytest.mark.usefixtures("anywhere")
@pytest.mark.parametrize("size", [0, 1, 4, 5, 30])
def test_a_truncated_chunk_is_an_error(folder, size):
    file = folder / CHUNKS["X"]
    file.write_bytes(file.read_bytes()[:size])
    with pytest.raises(CorruptChunkError, match="of array 'X' is corrupt"):
        read_all(open_dataset(folder))


def test_a_chunk_in_the_wrong_place_of_another_array_does_not_pass_in_silence(folder):
    dataset = open_dataset(folder)
    (folder / CHUNKS["X"]).write_bytes((folder / CHUNKS["y"]).read_bytes())
    with pytest.raises(CorruptChunkError):
        dataset.X.compute()


def test_every_chunk_ends_with_its_crc32c_by_the_zarr_specification(folder):
    for name in CHUNKS:
        metadata = json.loads((folder / name / "zarr.json").read_text())
        assert metadata["zarr_format"] == 3
        assert metadata["codecs"][-1]["name"] == "crc32c"
    np.testing.assert_array_equal(zarr.open_group(folder, mode="r")["X"][:], X)


# what does not open


def test_a_missing_store_is_an_error(tmp_path):
    with pytest.raises(StoreFormatError, match=r"there is nothing at .*no\.zarr"):
        open_dataset(tmp_path / "no.zarr")
    with pytest.raises(StoreFormatError, match="there is nothing at"):
        open_dataset(MemoryStore())
    assert list(tmp_path.iterdir()) == []


def test_a_folder_or_file_that_is_not_zarr(tmp_path):
    (tmp_path / "notes.txt").write_text("mine")
    with pytest.raises(StoreFormatError, match="is not a Zarr store"):
        open_dataset(tmp_path)
    with pytest.raises(StoreFormatError, match="is not a Zarr store"):
        open_dataset(tmp_path / "notes.txt")


def test_a_foreign_zarr_store_says_how_to_write_ours(tmp_path):
    zarr.create_group(tmp_path / "g.zarr").create_array("X", data=X)
    zarr.create_array(tmp_path / "a.zarr", data=X)
    zarr.create_group(tmp_path / "old.zarr", zarr_format=2)
    for name in ("g.zarr", "a.zarr", "old.zarr"):
        with pytest.raises(StoreFormatError, match=r"dask_dml\.write_dataset\(store, X, y\)"):
            open_dataset(tmp_path / name)


def test_a_newer_format_asks_for_a_newer_version():
    store = MemoryStore()
    write(store)
    write_manifest(store, read_manifest(resolve_location(store)) | {"format": 99})
    with pytest.raises(
        StoreVersionError, match=r"format 99, .* reads 2 to 4: open it with the version"
    ):
        open_dataset(store)


def test_an_older_format_without_checksums_names_the_version_that_wrote_it():
    manifest = {"kind": "dataset", "format": 1, "written_by": "0.0.9"}
    store = MemoryStore()
    zarr.create_group(store, attributes={"dask_dml": manifest})
    with pytest.raises(StoreVersionError, match=r"format 1, .* version that wrote it, 0\.0\.9"):
        open_dataset(store)


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("content", ["{", "[]", '{"zarr_format": 3}'])
def test_unreadable_metadata_is_an_error(folder, content):
    (folder / "zarr.json").write_text(content)
    with pytest.raises(StoreFormatError, match=r"d\.zarr"):
        open_dataset(folder)


@pytest.mark.slow
@pytest.mark.parametrize("file", ["zarr.json", "X/zarr.json", "sample/index/zarr.json"])
def test_every_flipped_bit_of_metadata_is_refused_or_without_effect(tmp_path, file):
    written = write(tmp_path / "d.zarr")
    path = tmp_path / "d.zarr" / file
    content = path.read_bytes()
    n_refused = 0
    for position in range(0, len(content), 3):
        flipped = bytearray(content)
        flipped[position] ^= 1 << position % 8
        path.write_bytes(flipped)
        try:
            opened = open_dataset(tmp_path / "d.zarr")
        except StoreFormatError:
            n_refused += 1
        else:  # white space
            assert opened._rows.schema.manifest == written._rows.schema.manifest
    assert n_refused > 100


# stores of strangers, who can compute checksums


def reseal(folder: Path, change) -> None:
    """Change the metadata of an array, or the manifest, and make its checksums right again."""
    place = resolve_location(folder)
    manifest = read_manifest(place)
    array = json.loads((folder / "X" / "zarr.json").read_text())
    change(manifest, array)
    content = json.dumps(array).encode()
    (folder / "X" / "zarr.json").write_bytes(content)
    if "X" in manifest["arrays"]:
        manifest["arrays"]["X"] = google_crc32c.value(content)
    write_manifest(place.store, manifest)


SHARDS = {"name": "sharding_indexed", "configuration": {"codecs": [{"name": "numcodecs.pickle"}]}}
ODD_ARRAYS = {
    "another codec": lambda _, array: array["codecs"].insert(1, {"name": "gzip"}),
    "a codec that runs code": lambda _, array: array.update(codecs=[{"name": "numcodecs.pickle"}]),
    "a codec within shards": lambda _, array: array.update(codecs=[SHARDS]),
    "no checksum": lambda _, array: array["codecs"].pop(),
    "another order of bytes": lambda _, array: array["codecs"][0].update(
        configuration={"endian": "big"}
    ),
    "version 2": lambda _, array: array.update(zarr_format=2),
    "a type of values": lambda _, array: array.update(data_type="float7"),
    "no codecs": lambda _, array: array.pop("codecs"),
    "a billion chunks": lambda _, array: array.update(shape=[10**10, 4]),
    "a huge chunk": lambda _, array: array["chunk_grid"]["configuration"].update(
        chunk_shape=[10**10, 4]
    ),
    "a version outside": lambda manifest, _: manifest.update(version="../other.zarr"),
    "an absolute version": lambda manifest, _: manifest.update(version="/tmp/other.zarr"),
    "a version that is no name": lambda manifest, _: manifest.update(version=["X"]),
    "an array outside": lambda manifest, _: manifest["arrays"].update({"../other.zarr/X": 0}),
    "an absolute array": lambda manifest, _: manifest["arrays"].update({"/tmp/other.zarr/X": 0}),
    "no arrays": lambda manifest, _: manifest.update(arrays=[]),
    "a billion rows": lambda manifest, _: manifest.update(n_rows=10**12),
}


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("change", ODD_ARRAYS.values(), ids=ODD_ARRAYS)
def test_what_this_package_does_not_write_is_refused_and_not_read(folder, tmp_path, change):
    shutil.copytree(folder, tmp_path / "other.zarr")
    reseal(folder, lambda *_: None)
    open_dataset(folder)
    reseal(folder, change)
    with pytest.raises(StoreFormatError, match=r"d\.zarr"):
        open_dataset(folder)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("linked", ["X", "X/zarr.json", "X/c", "X/c/0/0"])
def test_a_link_out_of_a_store_is_not_followed(folder, tmp_path, linked):
    shutil.copytree(folder, tmp_path / "other.zarr")
    path = folder / linked
    path.rename(tmp_path / "aside")
    path.symlink_to(tmp_path / "other.zarr" / linked)
    with pytest.raises(StoreError, match="a link that leads out of its store"):
        open_dataset(folder).X.compute()


def test_a_link_to_a_store_is_followed(folder, tmp_path):
    (tmp_path / "link.zarr").symlink_to(folder)
    read_all(open_dataset(tmp_path / "link.zarr"))


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("name", ["zarr.json", "X/zarr.json", "X/c/0/0"])
def test_a_pipe_in_place_of_a_file_is_not_waited_for(folder, name):
    (folder / name).unlink()
    os.mkfifo(folder / name)
    with pytest.raises(StoreError, match="is not a file"):
        open_dataset(folder).X.compute()


def test_arrays_without_a_manifest_are_half_written(folder):
    (folder / "zarr.json").unlink()
    with pytest.raises(StoreFormatError, match="half written"):
        open_dataset(folder)


def test_a_missing_array_is_named(folder):
    (folder / "y" / "zarr.json").unlink()
    with pytest.raises(StoreFormatError, match="array 'y' is missing"):
        open_dataset(folder)


def test_a_model_is_not_a_dataset(folder, tmp_path):
    save_arrays(tmp_path / "m.zarr", {"coef": np.ones(3)}, {})
    with pytest.raises(StoreFormatError, match=r"holds a model.*load_model"):
        open_dataset(tmp_path / "m.zarr")
    with pytest.raises(StoreFormatError, match=r"holds a dataset.*open_dataset"):
        load_arrays(folder)


# writers that do not finish


class Stopped(BaseException):
    pass


def failing(error: type[BaseException]) -> da.Array:
    def block(values, block_info=None):
        if block_info[0]["chunk-location"][0] == 3:
            raise error("in mid-write")
        return values

    return da.from_array(X, chunks=(2, 4)).map_blocks(block, dtype=float)


@pytest.mark.parametrize("error", [RuntimeError, KeyboardInterrupt, Stopped])
def test_a_failing_writer_leaves_nothing(tmp_path, error):
    with pytest.raises(error):
        write_dataset(tmp_path / "d.zarr", failing(error), Y, chunks=(2, -1))
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("error", [RuntimeError, KeyboardInterrupt])
def test_a_failing_writer_keeps_what_was_there(tmp_path, error):
    write(tmp_path / "d.zarr")
    with pytest.raises(error):
        write_dataset(tmp_path / "d.zarr", failing(error), Y, chunks=(2, -1), overwrite=True)
    assert [p.name for p in tmp_path.iterdir()] == ["d.zarr"]
    np.testing.assert_array_equal(open_dataset(tmp_path / "d.zarr").X.compute(), X)


def test_a_failing_writer_leaves_nothing_in_a_store_without_rename():
    store = MemoryStore()
    with pytest.raises(RuntimeError):
        write_dataset(store, failing(RuntimeError), Y, chunks=(2, -1))
    assert store._store_dict == {}


KILLED = """
import sys
import dask.array as da, numpy as np
from dask_dml import write_dataset

def block(values, block_info=None):
    if block_info[0]["chunk-location"][0] == 3:
        sys.stdout.write("writing\\n")
        sys.stdout.flush()
        sys.stdin.read()
    return values

if __name__ == "__main__":
    X = da.zeros((20, 4), chunks=(2, 4)).map_blocks(block, dtype=float)
    write_dataset(sys.argv[1], X, np.zeros(20), chunks=(2, -1))
"""


def kill_in_mid_write(store: str, tmp_path: Path) -> None:
    script = tmp_path / "writer.py"
    script.write_text(KILLED)
    command = [sys.executable, str(script), store]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"writing\n"
        process.kill()


@pytest.mark.slow
def test_a_killed_writer_leaves_no_dataset_that_opens(tmp_path):
    folder = tmp_path / "data"
    kill_in_mid_write(str(folder / "d.zarr"), tmp_path)
    (left,) = folder.iterdir()
    assert left.name.startswith(".d.zarr.")
    with pytest.raises(StoreFormatError, match="nothing at"):
        open_dataset(folder / "d.zarr")
    with pytest.raises(StoreFormatError, match="half written: its writer was interrupted"):
        open_dataset(left)
    write(folder / "d.zarr")
    read_all(open_dataset(folder / "d.zarr"))
    assert [path.name for path in folder.iterdir()] == ["d.zarr"]


@pytest.mark.slow
def test_a_writer_to_s3_that_is_killed_leaves_no_dataset_that_opens(tmp_path, s3):
    kill_in_mid_write(f"{s3}/d.zarr", tmp_path)
    with pytest.raises(StoreFormatError, match="half written: its writer was interrupted"):
        open_dataset(f"{s3}/d.zarr")
    with pytest.raises(StoreExistsError, match="overwrite=True"):
        write(f"{s3}/d.zarr")
    write(f"{s3}/d.zarr", overwrite=True)
    read_all(open_dataset(f"{s3}/d.zarr"))
    assert len(list_names(resolve_location(f"{s3}/d.zarr"))) == 2


def test_a_late_task_does_not_recreate_a_staging_copy(tmp_path):
    from dask_dml._data.zarr.chunks import ArraySpec, create_arrays, write_chunk

    group = zarr.create_group(LocalStore(tmp_path / "draft"))
    array = create_arrays(group, {"X": ArraySpec((4, 2), np.dtype(float), (4, 2))})["X"]
    (tmp_path / "draft").rename(tmp_path / "done")
    with pytest.raises(StoreError, match="was abandoned"):
        write_chunk(array, (0, 0), np.zeros((4, 2)), np.arange(0))
    assert [p.name for p in tmp_path.iterdir()] == ["done"]


# overwriting


def test_an_existing_store_is_refused_and_untouched(tmp_path):
    write(tmp_path / "d.zarr")
    before = {p: p.read_bytes() for p in tmp_path.rglob("*") if p.is_file()}
    with pytest.raises(StoreExistsError, match=r"d\.zarr exists: pass overwrite=True"):
        write(tmp_path / "d.zarr")
    with pytest.raises(StoreExistsError):
        save_arrays(tmp_path / "d.zarr", {}, {})
    assert {p: p.read_bytes() for p in tmp_path.rglob("*") if p.is_file()} == before


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("make", ["folder", "store", "path", "memory"])
def test_overwrite_replaces_all_of_a_store(tmp_path, make):
    memory = MemoryStore()
    store = {
        "folder": tmp_path / "d.zarr",
        "store": LocalStore(tmp_path / "d.zarr"),
        "path": StorePath(memory, "deep/d.zarr"),
        "memory": memory,
    }[make]
    write(store)
    write_dataset(store, X + 1, Y, overwrite=True)
    dataset = open_dataset(store)
    np.testing.assert_array_equal(dataset.X.compute(), X + 1)
    assert dataset.ids is None
    assert {p.name for p in tmp_path.iterdir()} <= {"d.zarr"}
    assert not any("ids" in key for key in memory._store_dict)


def test_overwrite_never_touches_what_is_not_a_zarr_store(tmp_path):
    home = tmp_path / "home"
    home.mkdir()
    (home / "thesis.tex").write_text("years of work")
    for target in (home, home / "thesis.tex"):
        with pytest.raises(StoreExistsError, match="is not a Zarr store"):
            write(target, overwrite=True)
    assert (home / "thesis.tex").read_text() == "years of work"


def test_an_empty_folder_is_filled(tmp_path):
    (tmp_path / "d.zarr").mkdir()
    write(tmp_path / "d.zarr")
    read_all(open_dataset(tmp_path / "d.zarr"))


def test_a_neighbor_in_the_same_zarr_store_is_left_alone():
    memory = MemoryStore()
    write(StorePath(memory, "a"))
    write(StorePath(memory, "b"))
    write(StorePath(memory, "a"), overwrite=True)
    read_all(open_dataset(StorePath(memory, "b")))
    read_all(open_dataset(StorePath(memory, "a")))


def test_relative_home_and_file_urls_are_one_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    write("d.zarr")
    for spelling in ("d.zarr", "~/d.zarr", f"file://{tmp_path}/d.zarr", tmp_path / "d.zarr"):
        assert open_dataset(spelling).url == str(tmp_path / "d.zarr")


@pytest.mark.parametrize("store", [3, None])
def test_a_store_of_another_type_is_refused(store):
    with pytest.raises(StoreError, match="a store is a path, a URL or a zarr store"):
        open_dataset(store)


def test_an_unknown_url_says_what_is_wrong():
    with pytest.raises(StoreError, match="nosuch://place"):
        open_dataset("nosuch://place/d.zarr")


@pytest.mark.slow
@pytest.mark.parametrize("is_folder", [True, False])
def test_replacing_a_store_follows_no_link_out_of_it(tmp_path, is_folder):
    write(tmp_path / "other.zarr")
    write(tmp_path / "d.zarr")
    target = tmp_path / "other.zarr"
    (tmp_path / "d.zarr" / "link").symlink_to(target if is_folder else target / "zarr.json")
    write(tmp_path / "d.zarr", overwrite=True)
    read_all(open_dataset(tmp_path / "other.zarr"))
    assert not (tmp_path / "d.zarr" / "link").is_symlink()


# S3


@pytest.mark.slow
def test_s3_round_trip_overwrite_and_corruption(s3):
    import boto3

    url = f"{s3}/deep/d.zarr"
    with pytest.raises(StoreFormatError, match="nothing at"):
        open_dataset(url)
    write(url)
    read_all(open_dataset(url))
    with pytest.raises(StoreExistsError):
        write(url)
    write_dataset(url, X + 1, Y, overwrite=True)
    dataset = open_dataset(url)
    assert dataset.url == url
    np.testing.assert_array_equal(dataset.X.compute(), X + 1)
    moved = dataset.repartition(f"{s3}/v.zarr", "vertical")
    np.testing.assert_array_equal(moved.X.compute(), X + 1)
    # Each writing has a group of its own.
    bucket = boto3.resource("s3").Bucket(s3.split("/")[-1])
    names = [each.key for each in bucket.objects.filter(Prefix="deep/d.zarr/version-")]
    (chunk,) = (name for name in names if name.split("/", 3)[3] == "X/c/0/0")
    bucket.Object(chunk).delete()
    with pytest.raises(CorruptChunkError, match="chunk c/0/0 of array 'X' is missing"):
        dataset.X.compute()


@pytest.mark.slow
def test_s3_objects_that_are_not_zarr_are_left_alone(s3):
    import boto3

    bucket = boto3.resource("s3").Bucket(s3.split("/")[-1])
    bucket.put_object(Key="home/thesis.tex", Body=b"years of work")
    with pytest.raises(StoreExistsError, match="is not a Zarr store"):
        write(f"{s3}/home", overwrite=True)
    assert bucket.Object("home/thesis.tex").get()["Body"].read() == b"years of work"


# arrays of models


@pytest.mark.parametrize("store", ["folder", "memory"])
def test_arrays_and_attributes_round_trip_exactly(tmp_path, store):
    place = tmp_path / "m.zarr" if store == "folder" else MemoryStore()
    arrays = {
        "coef": np.array([[1.5, np.nan, -0.0, np.inf]]),
        "intercept": np.float32(0.1) * np.ones(3, np.float32),
        "big": np.arange(6, dtype=">i4").reshape(2, 3),
        "flags": np.array([True, False]),
        "words": np.array(["a", "été", ""]),
        "objects": np.array(["a", "bc"], dtype=object),
        "scalar": np.array(3.25),
        "empty": np.empty((0, 4)),
        "complex": np.array([1 + 2j]),
    }
    attributes = {"class": "Ridge", "params": {"alpha": 1.0, "names": ["a", None]}, "n": 3}
    save_arrays(place, arrays, attributes)
    got, got_attributes = load_arrays(place)
    assert got_attributes == attributes
    assert list(got) == list(arrays)
    for name, values in arrays.items():
        assert got[name].dtype == values.dtype
        assert got[name].shape == values.shape
        if values.dtype != object:
            assert got[name].tobytes() == values.tobytes()
        np.testing.assert_array_equal(got[name], values)


@pytest.mark.parametrize("values", [np.array([{}]), np.array(["2013"], "M8[Y]")])
def test_arrays_that_are_not_plain_are_refused(tmp_path, values):
    with pytest.raises(DataError, match="array 'a' holds"):
        save_arrays(tmp_path / "m.zarr", {"a": values}, {})
    assert list(tmp_path.iterdir()) == []


def test_attributes_that_are_not_json_leave_nothing(tmp_path):
    with pytest.raises(TypeError):
        save_arrays(tmp_path / "m.zarr", {}, {"a": object()})
    assert list(tmp_path.iterdir()) == []

"""Writers replace only our own stores of the same kind."""

import shutil
import uuid
import zipfile

import dask.dataframe as dd
import fsspec
import numpy as np
import pandas as pd
import pytest
import zarr

import dask_dml as dml
from dask_dml._data.write_tables import write_tables
from dask_dml._data.zarr.atomic_write import Destination, staged_write
from dask_dml._data.zarr.locations import resolve_location
from dask_dml._data.zarr.saved_arrays import load_arrays, save_arrays
from dask_dml._data.zarr.store import mark_complete
from dask_dml._tools.cli.common import check_output_free
from dask_dml.errors import StoreExistsError, StoreFormatError
from dask_dml.linear_model import LogisticRegression, Ridge

X = np.arange(12.0).reshape(6, 2)
Y = np.arange(6) % 2
TABLE = pd.DataFrame({"a": X[:, 0], "y": Y})


def write_dataset(path, overwrite=True):
    return dml.write_dataset(path, X, Y, overwrite=overwrite)


def write_model(path, overwrite=True):
    save_arrays(path, {"coef_": X}, {}, overwrite)


def write_parquet(path, overwrite):
    write_tables({str(path): dd.from_pandas(TABLE)}, overwrite)


def write_foreign(path, version=3):
    zarr.create_group(path, zarr_format=version).create_array("X", data=X)


@pytest.fixture(params=["folder", "url"])
def root(request, tmp_path):
    return str(tmp_path) if request.param == "folder" else f"memory://{uuid.uuid4().hex}"


def read_files(root):
    return dict(fsspec.get_mapper(str(root)))


def assert_refused(root, write, path):
    before = read_files(root)
    for overwrite in (False, True):
        with pytest.raises(StoreExistsError) as caught:
            write(f"{root}/{path}", overwrite)
        assert path in str(caught.value)
        assert "overwrit" not in str(caught.value).replace(str(root), "")
    assert read_files(root) == before


@pytest.mark.pairwise
@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("version", [2, 3])
@pytest.mark.parametrize("path", ["up", "up/f", "up/f/X", "up/f/new", "up/f/new.zip"])
def test_no_writer_touches_a_foreign_store(root, version, path):
    write_foreign(f"{root}/up/f", version)
    source = write_dataset(f"{root}/source")
    for write in (
        write_dataset,
        write_model,
        write_parquet,
        check_output_free,
        lambda path, overwrite: dml.ingest(TABLE, path, "y", overwrite=overwrite),
        lambda path, overwrite: source.repartition(path, "vertical", overwrite=overwrite),
        lambda path, _: dml.write_report(Ridge(), path),
    ):
        assert_refused(root, write, path)


def test_a_link_does_not_hide_the_store_around_its_target(tmp_path):
    write_foreign(tmp_path / "f")
    (tmp_path / "link").symlink_to("f/X/c")
    with pytest.raises(StoreExistsError, match="inside the Zarr store"):
        write_parquet(tmp_path / "link" / "0", overwrite=True)


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("n_bytes", [None, 0, 1, 45, 200])
def test_a_damaged_store_is_replaced_only_if_it_is_ours_and_of_that_kind(root, n_bytes):
    files = fsspec.get_mapper(root)
    for name, write in {"data": write_dataset, "model": write_model, "f": write_foreign}.items():
        write(f"{root}/{name}")
        content = files.pop(f"{name}/zarr.json")
        if n_bytes is not None:
            files[f"{name}/zarr.json"] = content[:n_bytes]
    assert_refused(root, write_dataset, "f")
    assert_refused(root, write_dataset, "model")
    assert_refused(root, write_model, "data")
    assert write_dataset(f"{root}/data").n_rows == 6
    write_model(f"{root}/model")
    assert "coef_" in load_arrays(f"{root}/model")[0]


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("version", [2, 3])
@pytest.mark.parametrize("write", [write_dataset, write_model])
def test_arrays_that_were_added_to_our_store_are_not_lost(root, write, version):
    write(f"{root}/ours")
    zarr.create_array(f"{root}/ours/ids", data=Y, zarr_format=version)
    assert_refused(root, write, "ours")


def test_notes_beside_the_arrays_are_kept(root):
    write_model(root)
    fsspec.get_mapper(root)["notes/today.txt"] = b"mine"
    write_model(root)
    assert read_files(root)["notes/today.txt"] == b"mine"


@pytest.mark.filterwarnings("ignore:Consolidated metadata")
def test_our_store_is_recognized_after_consolidation(tmp_path):
    write_dataset(tmp_path / "d")
    zarr.consolidate_metadata(tmp_path / "d")
    assert write_dataset(tmp_path / "d").n_rows == 6


def test_a_foreign_store_that_quotes_our_manifest_is_kept(tmp_path):
    write_dataset(tmp_path / "d")
    write_foreign(tmp_path / "f")
    zarr.open_group(tmp_path / "f").attrs["source"] = dict(zarr.open_group(tmp_path / "d").attrs)
    assert_refused(tmp_path, write_dataset, "f")


def test_a_store_that_appears_during_the_write_is_kept(root):
    def write():
        with staged_write(
            Destination.open(resolve_location(f"{root}/f"), "dataset", True)
        ) as group:
            mark_complete(group, "dataset", [], {})
            write_foreign(f"{root}/f")

    with pytest.raises(StoreExistsError, match="by someone else meanwhile"):
        write()
    np.testing.assert_array_equal(zarr.open_group(f"{root}/f", mode="r")["X"], X)


def test_a_zipped_store_is_kept(root, tmp_path):
    write_foreign(tmp_path / "f")
    shutil.make_archive(tmp_path / "f", "zip", tmp_path / "f")
    fsspec.get_mapper(root)["up/f.zip"] = (tmp_path / "f.zip").read_bytes()
    for write in (write_dataset, write_model, write_parquet, check_output_free):
        assert_refused(root, write, "up/f.zip")
        assert_refused(root, write, "up")


def test_our_archive_is_replaced_if_truncated_but_not_if_added_to(tmp_path):
    write_model(path := tmp_path / "m.zip")
    path.write_bytes(path.read_bytes()[: path.stat().st_size // 2])
    write_model(path)
    with zipfile.ZipFile(path, "a") as archive:
        archive.writestr("notes.txt", "mine")
    assert_refused(tmp_path, write_model, "m.zip")


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("write", [write_foreign, write_dataset])
def test_a_store_with_the_name_of_a_checkpoint_is_kept(root, write):
    write(f"{root}/saved/round-000001")
    assert_refused(root, lambda path, _: LogisticRegression(checkpoint=path).fit(X, Y), "saved")


@pytest.mark.parametrize("version", [2, 3])
def test_fitting_a_foreign_store_lists_its_arrays(root, version):
    write_foreign(root, version)
    zarr.open_group(root).create_array("deep/salt", data=X)
    with pytest.raises(StoreFormatError, match=r"are 'X', 'deep/salt'\..*open_array\(.*path='X'"):
        Ridge().fit(root)
    with pytest.raises(StoreFormatError, match="a single array"):
        Ridge().fit(f"{root}/X")


@pytest.mark.exhaustive
def test_a_foreign_store_in_s3_is_kept(s3):
    write_foreign(f"{s3}/up/f")
    for path in ("up", "up/f", "up/f/new"):
        assert_refused(s3, write_dataset, path)
        assert_refused(s3, write_parquet, path)
    for overwrite in (False, True):
        write_model(f"{s3}/up/m.zip", overwrite)
        write_parquet(f"{s3}/up/table", overwrite)


def test_a_path_through_an_absent_folder_does_not_hide_a_store(tmp_path):
    write_foreign(tmp_path / "foreign")
    shutil.make_archive(tmp_path / "foreign", "zip", tmp_path / "foreign")
    before = read_files(tmp_path)
    with pytest.raises(StoreExistsError, match="left alone"):
        Ridge().fit(X, Y).save(f"{tmp_path}/absent/../foreign.zip", overwrite=True)
    for write in (write_dataset, write_model, write_parquet, check_output_free):
        with pytest.raises(StoreExistsError, match="left alone"):
            write(f"{tmp_path}/absent/../foreign", overwrite=True)
    assert read_files(tmp_path) == before


def test_a_users_file_is_not_taken_for_a_chunk(tmp_path):
    write_dataset(tmp_path / "ours")
    (tmp_path / "ours/notes").mkdir()
    (tmp_path / "ours/notes/c").write_text("mine")
    assert_refused(tmp_path, write_dataset, "ours")

"""Loading a model takes memory in proportion to its file, whatever sizes the file declares."""

import shutil
import tracemalloc
from contextlib import contextmanager
from unittest import mock

import numpy as np
import pytest
from support.forged_models import FORGERIES, consistent_zeros, large_member, zip_folder
from zarr.storage import ZipStore

import dask_dml as dml
from dask_dml._data.zarr import zip_members
from dask_dml.errors import StoreError, StoreExistsError, StoreFormatError
from dask_dml.linear_model import LogisticRegression

FORGED_BYTES = 4_000_000


def lower_the_limit():
    return mock.patch.object(zip_members, "_MIN_LIMIT_BYTES", 100_000)


@pytest.fixture(autouse=True)
def small_limit():
    with lower_the_limit():
        yield


@pytest.fixture(scope="module")
def model():
    return LogisticRegression().fit([[0.0], [1.0], [2.0], [3.0]], [0, 0, 1, 1])


@pytest.fixture(scope="module")
def original(model, tmp_path_factory):
    folder = tmp_path_factory.mktemp("original") / "model"
    model.save(folder)
    return folder


@pytest.fixture
def folder(original, tmp_path):
    return shutil.copytree(original, tmp_path / "model")


@contextmanager
def little_memory():
    tracemalloc.start()
    try:
        with lower_the_limit():  # again, since this is a fresh process
            yield
        assert tracemalloc.get_traced_memory()[1] < FORGED_BYTES / 2
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("name", FORGERIES)
@pytest.mark.fresh_process
def test_a_forged_size_is_refused_before_it_is_allocated(folder, name):
    path = FORGERIES[name](folder, FORGED_BYTES)
    with little_memory(), pytest.raises(StoreError):
        dml.load_model(path)


@pytest.mark.parametrize("name", ["notes.txt", "other/zarr.json", "other/c/0", "job.json"])
@pytest.mark.fresh_process
def test_a_member_that_the_model_does_not_need_is_not_read(model, folder, name):
    path = large_member(name, folder, FORGED_BYTES)
    with little_memory():
        np.testing.assert_array_equal(dml.load_model(path).coef_, model.coef_)


@pytest.mark.fresh_process
def test_a_zip_store_has_the_same_limit(folder):
    path = large_member("zarr.json", folder, FORGED_BYTES)
    with little_memory(), pytest.raises(StoreFormatError, match="is not unpacked"):
        dml.load_model(ZipStore(path))


@pytest.mark.parametrize("end", [None, -30], ids=["intact", "truncated"])
@pytest.mark.parametrize("name", ["notes.txt", "zarr.json"])
@pytest.mark.fresh_process
def test_saving_over_an_archive_does_not_inflate_it(model, folder, name, end):
    path = large_member(name, folder, FORGED_BYTES)
    path.write_bytes(path.read_bytes()[:end])
    with little_memory(), pytest.raises(StoreExistsError, match="left alone"):
        model.save(path, overwrite=True)


def test_a_model_of_zeros_loads_if_we_packed_it_or_the_user_unpacked_it(folder, tmp_path):
    path = consistent_zeros(folder, FORGED_BYTES)
    with pytest.raises(StoreFormatError, match=r"'coef/c/0/0'.*unzip it and load the folder"):
        dml.load_model(path)
    shutil.unpack_archive(path, tmp_path / "unzipped")
    sparse = dml.load_model(tmp_path / "unzipped")
    for _ in range(2):
        sparse.save(path, overwrite=True)
    assert path.stat().st_size < FORGED_BYTES / 90
    np.testing.assert_array_equal(dml.load_model(path).coef_, sparse.coef_)


def test_a_folder_that_was_overwritten_and_zipped_by_hand_loads(model, folder):
    model.save(folder, overwrite=True)
    np.testing.assert_array_equal(dml.load_model(zip_folder(folder)).coef_, model.coef_)

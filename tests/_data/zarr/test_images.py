"""A dataset stores samples of several dimensions flat, and remembers their shape."""

from __future__ import annotations

from functools import partial

import dask.array as da
import numpy as np
import pytest
import zarr
from numpy.testing import assert_allclose, assert_array_equal
from support.custom import OneQuery
from zarr.storage import MemoryStore

from dask_dml import core, open_dataset, write_dataset
from dask_dml.errors import DataError
from dask_dml.linear_model import Ridge
from dask_dml.model_selection import train_test_split
from dask_dml.optimize import Minimizer

IMAGES = np.random.default_rng(0).integers(256, size=(40, 2, 3, 4), dtype=np.uint8)
FLAT = IMAGES.reshape(40, 24)
TARGET = np.arange(40.0)


def add_samples(block):
    return block.X.sum(axis=0)


@pytest.fixture(scope="module")
def dataset(tmp_path_factory):
    store = tmp_path_factory.mktemp("images") / "images.zarr"
    return write_dataset(store, IMAGES, TARGET, chunks=15)


@pytest.mark.parametrize(
    ("wrap", "dtype"),
    [
        (np.asarray, np.uint8),
        (np.asfortranarray, np.float32),
        (list, np.uint8),
        (partial(da.from_array, chunks=(7, 1, 2, 4)), np.uint8),
        (partial(da.from_array, chunks=(7, 1, 2, 4)), np.float32),
    ],
)
def test_images_are_stored_flat_in_their_dtype(tmp_path, wrap, dtype):
    store = tmp_path / "images.zarr"
    write_dataset(store, wrap(IMAGES.astype(dtype)), TARGET, chunks=15)
    assert open_dataset(store).sample_shape == (2, 3, 4)
    assert_array_equal(open_dataset(store).X.compute(), FLAT.astype(dtype), strict=True)
    assert zarr.open_group(store, mode="r")["X"].dtype == dtype


def test_images_of_unknown_number_are_counted():
    is_kept = da.from_array(TARGET, chunks=10) > 14
    dataset = write_dataset(MemoryStore(), da.from_array(IMAGES, chunks=10)[is_kept], TARGET[15:])
    assert dataset.sample_shape == (2, 3, 4)
    assert_array_equal(dataset.X.compute(), FLAT[15:])


def test_a_store_without_a_sample_shape_holds_a_table():
    store = MemoryStore()
    write_dataset(store, FLAT, TARGET)
    assert "sample_shape" not in zarr.open_group(store, mode="r").attrs["dask_dml"]
    assert open_dataset(store).sample_shape == (24,)


def test_custom_models_get_the_shape_from_a_path_a_subset_and_a_copy(dataset):
    train, _, train_images, _ = train_test_split(dataset, IMAGES, random_state=0)
    copied = dataset.repartition(MemoryStore(), "horizontal", chunks=9)
    for X, images in [(dataset.url, IMAGES), (train, train_images), (copied, IMAGES)]:
        assert_array_equal(OneQuery(function=add_samples).fit(X).total_, images.sum(axis=0))


def test_arrays_and_datasets_of_one_shape_are_interchangeable(dataset):
    for fitted, given in [(IMAGES, dataset), (dataset, IMAGES)]:
        model = OneQuery(function=add_samples).fit(fitted)
        assert_array_equal(core.map_rows(model, lambda X: X[:, 1], given), IMAGES[:, 1])


def test_samples_of_another_shape_are_refused(dataset):
    model = OneQuery(function=add_samples).fit(FLAT)
    with pytest.raises(DataError, match=r"shape \(2, 3, 4\).*reshape\(-1, 24\).*dataset\.X"):
        core.map_rows(model, len, dataset)


def test_joined_rows_keep_their_shape_and_must_agree_on_it(dataset, tmp_path):
    same = write_dataset(tmp_path / "same", IMAGES, TARGET)
    turned = write_dataset(tmp_path / "turned", IMAGES.swapaxes(2, 3), TARGET)
    assert open_dataset([dataset.url, same.url], join="rows").sample_shape == (2, 3, 4)
    with pytest.raises(DataError, match=r"sample shapes .* \(2, 3, 4\) and \(2, 4, 3\)"):
        open_dataset([dataset.url, turned.url], join="rows")


@pytest.mark.slow
def test_a_minimizer_gets_the_shape(dataset):
    def distance(theta, X, y):
        return np.sum((theta - X) ** 2), 2 * np.sum(theta - X, axis=0)

    model = Minimizer(distance, np.zeros((2, 3, 4))).fit(dataset)
    assert_allclose(model.theta_, IMAGES.mean(axis=0), rtol=1e-4)


@pytest.mark.slow
def test_other_models_use_the_flat_pixels(dataset):
    table = write_dataset(MemoryStore(), FLAT, TARGET, chunks=15)
    assert_array_equal(Ridge().fit(dataset).predict(dataset), Ridge().fit(table).predict(table))

"""Networks get ids and images from a dataset as they do from the array that was written."""

from __future__ import annotations

import dask.array as da
import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal
from sklearn.datasets import load_digits
from support.networks import make_convolutional, nn, require_torch

import dask_dml as dml
from dask_dml.model_selection import train_test_split
from dask_dml.neural_network import TorchClassifier, TorchRegressor

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("torch")]

DIGITS = load_digits()
IMAGES = DIGITS.images[:, None].astype(np.uint8)


@pytest.fixture(scope="module")
def torch():
    return require_torch()


@pytest.fixture(scope="module")
def digits(tmp_path_factory):
    path = tmp_path_factory.mktemp("digits") / "digits.zarr"
    return dml.write_dataset(path, IMAGES, DIGITS.target, chunks=600)


def make_embedding():
    layers = nn()
    return layers.Sequential(layers.Embedding(5, 4), layers.Flatten(), layers.Linear(12, 1))


def test_ids_reach_an_embedding(tmp_path):
    ids = da.random.default_rng(0).integers(5, size=(900, 3), chunks=300)
    y = (ids[:, 1] == 2).astype(float)
    dataset = dml.write_dataset(tmp_path / "ids.zarr", ids, y, chunks=300)
    from_path = TorchRegressor(make_embedding, learning_rate=0.05).fit(tmp_path / "ids.zarr")
    from_array = TorchRegressor(make_embedding, learning_rate=0.05).fit(ids, y)
    assert_array_equal(from_path.predict(dataset), from_array.predict(ids))
    assert from_path.score(dataset) > 0.9


def test_a_dataset_of_images_and_their_array_are_interchangeable(digits):
    lazy = da.from_array(IMAGES, chunks=600)
    from_path = TorchClassifier(make_convolutional, epochs=2).fit(digits.url)
    from_array = TorchClassifier(make_convolutional, epochs=2).fit(lazy, DIGITS.target)
    assert_array_equal(from_path.predict_proba(lazy), from_array.predict_proba(digits))
    assert_allclose(from_path.predict_proba(IMAGES), from_array.predict_proba(digits), atol=1e-5)


def test_images_are_learned_from_a_split(digits):
    train, test = train_test_split(digits, random_state=0)
    assert TorchClassifier(make_convolutional, epochs=8).fit(train).score(test) > 0.8

"""PyTorch modules learn from samples of any shape, deterministically, and are saved as weights."""

from __future__ import annotations

from contextlib import nullcontext

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from sklearn.datasets import load_digits
from sklearn.pipeline import make_pipeline
from support.networks import make_convolutional, nn, require_torch

import dask_dml as dml
from dask_dml.errors import DataError, FitError, IncompatibleError
from dask_dml.neural_network import TorchClassifier, TorchRegressor
from dask_dml.preprocessing import TableVectorizer

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("torch")]

DIGITS = load_digits()
IMAGES = DIGITS.images[:, None].astype(np.uint8)
LABELS = np.array([*"abcdefghij"])[DIGITS.target]
LAZY = da.from_array(IMAGES, ((600, 0, 1, 600, 596), 1, 4, 8))


def classifier(**parameters):
    return TorchClassifier(make_convolutional, **{"epochs": 8} | parameters)


@pytest.fixture(scope="module")
def torch():
    return require_torch()


@pytest.fixture(scope="module")
def model(torch):
    return classifier().fit(LAZY, LABELS)


def test_images_are_learned_and_predicted_lazily(model):
    predicted = model.predict(LAZY)
    assert isinstance(predicted, da.Array)
    assert model.score(LAZY, LABELS) == (predicted == LABELS).mean().compute() > 0.93
    np.testing.assert_allclose(model.predict_proba(LAZY), model.predict_proba(IMAGES), atol=1e-5)
    with pytest.raises(DataError, match=r"reshape\(-1, 1, 8, 8\)"):
        model.predict(IMAGES[:, 0])


def test_an_interrupted_fit_resumes_identically_and_leaves_torch_alone(model, tmp_path, torch):
    def interrupt(event):
        if getattr(event, "round", -1) == 2:
            raise KeyboardInterrupt

    generator = torch.get_rng_state()
    n_threads = torch.get_num_threads()
    other = classifier(checkpoint=tmp_path / "kept")
    with pytest.raises(KeyboardInterrupt):
        other.set_params(callbacks=[interrupt]).fit(LAZY, LABELS)
    other.set_params(callbacks=()).fit(LAZY, LABELS)
    assert "checkpoint-resumed" in set(other.faults_["kind"])
    np.testing.assert_array_equal(other.predict_proba(IMAGES), model.predict_proba(IMAGES))
    assert torch.equal(generator, torch.get_rng_state())
    assert torch.get_num_threads() == n_threads


def test_loading_needs_the_function_that_builds_the_module(model, tmp_path):
    model.save(path := tmp_path / "model.zip")
    loaded = dml.load_model(path, make_module=make_convolutional)
    np.testing.assert_array_equal(loaded.predict_proba(IMAGES), model.predict_proba(IMAGES))
    np.testing.assert_array_equal(loaded.predict(IMAGES), model.predict(IMAGES))
    with pytest.raises(IncompatibleError, match=r"make_convolutional.*make_module="):
        dml.load_model(path)
    with pytest.raises(IncompatibleError, match="does not match the trained"):
        dml.load_model(path, make_module=lambda: nn().Linear(2, 2))


def test_sorted_rows_are_shuffled_or_else_reported(monkeypatch):
    monkeypatch.setattr("dask_dml._data.inputs.rows._GRID_BYTES", 32 * 100_000)
    order = np.argsort(LABELS)
    lazy = da.from_array(IMAGES[order], 360)
    for X in (IMAGES[order], lazy):
        assert classifier().fit(X, LABELS[order]).score(IMAGES, LABELS) > 0.9
    with pytest.warns(UserWarning, match="differ in y.*sorted.*shuffle=True"):
        classifier(epochs=1, shuffle=False).fit(lazy, LABELS[order])


def test_a_pipeline_predicts_a_series_and_is_saved(tmp_path):
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"x": rng.normal(size=600), "shop": rng.choice([*"abc"], 600)})
    frame = dd.from_pandas(table.assign(y=(table["x"] > 0) & (table["shop"] != "a")), 2)
    X = frame[["x", "shop"]]
    y = frame["y"]

    def make_module():
        return nn().LazyLinear(1)

    model = make_pipeline(TableVectorizer(), TorchClassifier(make_module, learning_rate=0.05))
    dml.save(model.fit(X, y), tmp_path / "model")
    predicted = dml.load_model(tmp_path / "model", make_module=make_module).predict(X)
    assert isinstance(predicted, dd.Series)
    assert (predicted == y).mean().compute() > 0.9


def test_a_regressor_follows_weights_and_the_shape_of_y():
    X = np.random.default_rng(0).normal(size=(1_000, 2))
    y = np.column_stack([X @ [2.0, -1.0], X[:, 0] + 1.0])
    weight = np.arange(1_000) % 2
    model = TorchRegressor(lambda: nn().Linear(2, 2).double(), learning_rate=0.05)
    model.fit(X, y + 50.0 * (weight == 0)[:, None], sample_weight=weight)
    np.testing.assert_allclose(model.predict(X), y, atol=0.1)


@pytest.mark.parametrize("max_replicas", [None, 8])
@pytest.mark.parametrize("shuffle", [True, False])
def test_every_row_counts_the_same_in_blocks_of_any_size(shuffle, max_replicas):
    y = np.repeat([0.0, 1.0], 1_000) + np.tile([-3.0, 3.0], 1_000)
    chunks = (1_000, *[200] * 5)
    model = TorchRegressor(lambda: nn().Linear(1, 1), epochs=20, learning_rate=0.02)
    model.set_params(shuffle=shuffle, max_replicas=max_replicas)
    with nullcontext() if shuffle else pytest.warns(UserWarning, match="unequal in size"):
        model.fit(da.ones((2_000, 1), chunks=(chunks, 1)), y)
    assert model.predict([[1.0]]) == pytest.approx(0.5, abs=0.1)


def test_integers_reach_an_embedding_and_frozen_weights_stay(torch):
    def make_module():
        embedding = torch.nn.Embedding.from_pretrained(torch.eye(5))
        return torch.nn.Sequential(embedding, torch.nn.Flatten(), torch.nn.Linear(15, 2))

    tokens = da.random.default_rng(0).integers(5, size=(900, 3), chunks=300)
    model = TorchClassifier(make_module, learning_rate=0.05).fit(tokens, tokens[:, 1] == 2)
    assert model.score(tokens, tokens[:, 1] == 2) == 1.0
    assert torch.equal(model.module_[0].weight, torch.eye(5))


@pytest.mark.parametrize(
    ("make_module", "match"),
    [
        (lambda: nn().Linear(64, 3), "3 outputs for each sample, but y has 10 classes"),
        (lambda: nn().Linear(7, 10), r"fails on samples of shape \(64,\)"),
        (lambda: nn().LSTM(64, 10), "return one tensor"),
        (lambda: nn().Linear(64, 10).half(), "float32 or float64"),
        (lambda: None, "return a torch.nn.Module"),
    ],
)
def test_a_module_that_does_not_fit_is_refused(make_module, match):
    with pytest.raises(IncompatibleError, match=match):
        TorchClassifier(make_module).fit(DIGITS.data, LABELS)


def test_an_instance_and_a_diverging_fit_are_errors():
    with pytest.raises(TypeError, match="returns a new module"):
        TorchClassifier(nn().Linear(64, 10)).fit(DIGITS.data, LABELS)
    with pytest.raises(FitError, match="lower learning_rate"):
        TorchRegressor(lambda: nn().Linear(64, 1)).fit(DIGITS.data, DIGITS.target * 1e30)


def test_unusual_modules_train_in_one_epoch_and_existing_layers_stay_unchanged(torch):
    layer = torch.nn.Linear(2, 1)
    before = layer.weight.clone()

    class Unusual(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = layer
            self.register_buffer("mask", torch.tensor(-np.inf))

        def forward(self, X):
            return self.layer(X / X.norm(dim=1, keepdim=True)).squeeze()  # NaN for zeros

    X = np.random.default_rng(0).normal(size=(8_000, 2))
    model = TorchRegressor(Unusual, epochs=1, learning_rate=0.1)
    model.fit(da.from_array(X, 800), 3.0 * X[:, 0] / np.linalg.norm(X, axis=1))
    assert model.predict([[1.0, 0.0]]) == pytest.approx([3.0], abs=0.5)
    assert torch.equal(layer.weight, before)


def test_images_get_a_report(model, tmp_path):
    model.report(tmp_path / "report.html", IMAGES[:200], LABELS[:200])
    assert "ccuracy" in (tmp_path / "report.html").read_text("utf-8")

"""A network of one linear layer learns what the linear model learns.

These tests are quick, so they also run where PyTorch is not installed, and skip there.
"""

from __future__ import annotations

from functools import partial

import dask.array as da
import numpy as np
import pytest
from sklearn.linear_model import LinearRegression, LogisticRegression
from support.oracles import translated

from dask_dml.neural_network import TorchClassifier, TorchRegressor

RNG = np.random.default_rng(0)
X = RNG.normal(size=(1_000, 3))
TARGET = X @ [1.0, -2.0, 0.5] + RNG.logistic(size=len(X))
SETTINGS = {"epochs": 60, "batch_size": 250, "learning_rate": 0.05, "random_state": 0}


@pytest.fixture
def nn():
    return pytest.importorskip("torch.nn")


def test_a_regressor_approaches_least_squares(nn):
    model = TorchRegressor(partial(nn.Linear, 3, 1), **SETTINGS).fit(da.from_array(X, 500), TARGET)
    expected = LinearRegression().fit(X, TARGET).predict(X)
    np.testing.assert_allclose(model.predict(X), expected, atol=0.2)


def test_a_classifier_approaches_logistic_regression(nn):
    y = TARGET > 0
    model = TorchClassifier(partial(nn.Linear, 3, 2), **SETTINGS).fit(da.from_array(X, 500), y)
    expected = LogisticRegression(**translated(C=1e6)).fit(X, y).predict_proba(X)
    np.testing.assert_allclose(model.predict_proba(X), expected, atol=0.05)

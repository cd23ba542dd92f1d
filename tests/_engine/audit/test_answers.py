"""A checksum depends on all of an answer's content, and on nothing else."""

from __future__ import annotations

import pickle
from collections import Counter
from decimal import Decimal
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
from scipy import sparse

from dask_dml._engine.audit.answers import (
    are_close,
    compute_digest,
    estimate_tolerances,
    jitter,
)
from dask_dml._engine.flatten import flatten


def checksum(answer):
    return compute_digest(flatten(answer)).checksum


def make_cycle(x):
    answer = SimpleNamespace(x=x)
    answer.itself = answer
    return answer


@pytest.mark.parametrize(
    "make",
    [
        float,
        Decimal,
        np.longdouble,
        make_cycle,
        lambda x: 10**30 + x,
        lambda x: {"a": [None, (np.full((2, 2), x),)]},
        lambda x: Counter({x: 1}),
        lambda x: {"a", str(x)},
        lambda x: np.array(["a", x], object),
        lambda x: np.array([x], "datetime64[s]"),
        lambda x: sparse.coo_array([[0, x]]),
        lambda x: pd.DataFrame({"a": ["b"], "c": [x]}),
    ],
)
def test_any_kind_of_answer_has_a_checksum(make):
    sent = pickle.loads(pickle.dumps(make(1)))  # noqa: S301
    assert checksum(make(1)) == checksum(sent) != checksum(make(2))


def test_layout_order_and_padding_do_not_count():
    matrix = np.arange(6.0).reshape(2, 3)
    assert checksum({"a": matrix, "b": 1}) == checksum({"b": 1, "a": np.asfortranarray(matrix)})
    padded = np.dtype("u1, u4", align=True)
    assert checksum(np.frombuffer(b"aXXXbbbb", padded)) == checksum(
        np.frombuffer(b"aYYYbbbb", padded)
    )


def test_the_tolerance_follows_the_rounding_errors_of_the_computation():
    rng = np.random.default_rng(0)
    X = rng.normal(size=(1000, 20))
    theta = rng.normal(size=20)
    y = X @ theta

    def gradient(X, theta, step=1):
        return [X.T @ (np.cumsum((X * theta)[:, ::step], axis=1)[:, -1] - y)]

    forwards = gradient(X, theta)
    backwards = gradient(X, theta, step=-1)
    assert not np.allclose(forwards, backwards, rtol=0.1, atol=0)
    tolerances = estimate_tolerances(forwards, gradient(*jitter((X, theta))))
    assert are_close(forwards, backwards, tolerances)
    assert not are_close(forwards, gradient(X, theta + 1e-9), tolerances)

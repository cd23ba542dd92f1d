"""Hashed ids with Zipf's frequencies, and the objective of SGD on them."""

from __future__ import annotations

import dask.array as da
import numpy as np
import scipy.sparse

N_FIELDS = 8


def make_hashed(n_rows, width, n_ids=4_000, seed=0):
    """Return rows of norm 1 and a noisy score. A greater width only spreads the same columns."""
    rng = np.random.default_rng(seed)
    ranks = (n_ids ** rng.random((n_rows, N_FIELDS))).astype(int)
    ids = (ranks * 7_919 + np.arange(N_FIELDS) * 613) % n_ids
    effects = np.random.default_rng(0).normal(size=n_ids)
    indices = (ids.ravel() * (width // n_ids)).astype(np.int32)
    indptr = np.arange(n_rows + 1, dtype=np.int32) * N_FIELDS
    X = scipy.sparse.csr_array(
        (np.full(ids.size, N_FIELDS**-0.5), indices, indptr), (n_rows, width)
    )
    X.sum_duplicates()
    return X, 0.5 * effects[ids].sum(axis=1) + rng.logistic(size=n_rows)


def in_blocks(X, y, heights):
    """Return dask arrays with blocks of these heights."""
    return da.from_array(X, chunks=(heights, -1), asarray=False), da.from_array(
        y, chunks=(heights,)
    )


def compute_objective(model, X, y):
    """Return the objective of an SGD model with one output."""
    coef = np.ravel(model.coef_)
    scores = X @ coef + model.intercept_
    margins = np.where(y > 0, scores, -scores)
    losses = {
        "log_loss": np.logaddexp(0.0, -margins),
        "hinge": np.maximum(1.0 - margins, 0.0),
        "squared_error": 0.5 * (scores - y) ** 2,
    }
    l1_ratio = {"l1": 1.0, "l2": 0.0, "elasticnet": model.l1_ratio}[model.penalty]
    penalty = l1_ratio * np.abs(coef).sum() + 0.5 * (1.0 - l1_ratio) * coef @ coef
    return float(losses[model.loss].mean() + model.alpha * penalty)

"""A block's answers stay the same if Dask sends it to an auditor, or to any other worker."""

from __future__ import annotations

import warnings

import dask.array as da
import numpy as np
import pytest
from fuzzing.programs.catalog import MODELS, OURS
from sklearn.base import is_classifier
from sklearn.exceptions import ConvergenceWarning
from sklearn.utils.validation import has_fit_parameter
from support.bits import unaligned
from support.custom import OneQuery

from dask_dml._engine.audit.answers import compute_digest
from dask_dml._engine.flatten import flatten
from dask_dml._engine.local_executor import LocalExecutor
from dask_dml.decomposition import PCA, TruncatedSVD
from dask_dml.optimize import Minimizer

# NumPy adds up an unaligned array in pieces of 8,192 values, so a block must be longer than that.
BLOCK_ROWS = 9000


def add_everything(block):
    return np.array([block.X.sum(), block.y.sum(), block.y @ block.y])


def distance_to_mean(theta, X, y, sample_weight):
    errors = sample_weight.sum() * theta - (X.sum() + y.sum())
    return errors @ errors / 2 / len(y), errors


ESTIMATORS = {
    "custom": lambda: OneQuery(function=add_everything),
    "minimizer": lambda: Minimizer(distance_to_mean, np.zeros(1), check_loss=False),
    "pca": lambda: PCA(2),
    "svd": lambda: TruncatedSVD(2, random_state=0),
} | {
    name: lambda model=model: model.make(OURS)
    for name, model in MODELS.items()
    if name not in ("ParallelPostFit", "Incremental")
}


def strided(values):
    """Return a vector as a column of a matrix."""
    return np.column_stack([values, values])[:, 0] if values.ndim == 1 else values


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("name", ESTIMATORS)
def test_answers_depend_on_neither_alignment_nor_strides(name, monkeypatch):
    rng = np.random.default_rng(0)
    X = rng.uniform(size=(2 * BLOCK_ROWS, 3))
    y = X.sum(axis=1) + rng.uniform(size=len(X))
    weight = rng.uniform(size=len(X))
    checksums = []
    ask = LocalExecutor.run_round

    def record(executor, query, *arguments):
        result = ask(executor, query, *arguments)
        checksums[-1].append((query.what, compute_digest(flatten(result.total)).checksum))
        return result

    monkeypatch.setattr(LocalExecutor, "run_round", record)
    # Boosting then asks as it does on a cluster.
    monkeypatch.setattr("dask_dml.ensemble._solver._can_grow_locally", lambda _: False)
    for move in (strided, unaligned):

        def store(values, move=move):
            array = da.from_array(values, chunks=(BLOCK_ROWS, *values.shape[1:]))
            return array.map_blocks(move, meta=array._meta)

        model = ESTIMATORS[name]()
        options = {}
        if has_fit_parameter(model, "sample_weight"):
            options["sample_weight"] = store(weight)
        checksums.append([])
        with warnings.catch_warnings(action="ignore", category=ConvergenceWarning):
            model.fit(store(X), store((y > 2) * 1.0 if is_classifier(model) else y), **options)
    assert checksums[0] == checksums[1] != []

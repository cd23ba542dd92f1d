"""Whole programs on a cluster; `tests/fuzzing/run.py programs` tries many more."""

from __future__ import annotations

import numpy as np
import pytest
from fuzzing.programs import Program


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # both sides warn, of convergence for example
@pytest.mark.parametrize(
    "choices",
    [
        {"operations": ["filter"], "model": "boosted classifier", "features": "table for trees"},
        {"operations": ["merge with dask"], "model": "Ridge", "features": "target means"},
        {"operations": ["concat", "shuffle"], "model": "Lasso", "features": "PCA"},
    ],
    ids=lambda choices: choices["model"],
)
def test_a_program_agrees_with_pandas_and_scikit_learn(client, choices, tmp_path):
    program = Program(np.random.default_rng(1), tmp_path)
    program.run(source="Parquet", split="at random", fit="plain", **choices)

"""Checks the result of a peer's SGD steps before any other peer can be infected by it."""

from __future__ import annotations

import numpy as np

from dask_dml._engine.flatten import is_finite
from dask_dml._engine.sgd.local_sgd import LocalSteps
from dask_dml.errors import FitError


def check_steps(query: LocalSteps, result: object, block: int, worker: str) -> None:
    """Raise a `FitError` if NaN or infinity first appears in the result of this query."""
    if not is_finite(result) and np.isfinite(query.state).all():
        raise FitError(
            f"SGD on worker {worker} gave NaN or infinite values for block {block} in epoch "
            f"{query.part.epoch + 1}: standardize the features, or use a smaller learning rate. "
            "If the fit succeeds without this worker, check its memory and libraries",
            worker=worker,
            blocks=(block,),
        )

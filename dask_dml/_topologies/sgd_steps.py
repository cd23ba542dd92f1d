"""Takes a peer's SGD steps, and checks the result before any other peer can be infected by it."""

from __future__ import annotations

import numpy as np

from dask_dml._engine.sgd.local_sgd import LocalSteps, StepSums
from dask_dml._topologies.membership import OnBlock, Program
from dask_dml.errors import FitError


def take_steps(query: LocalSteps, block: int, worker: str) -> Program[StepSums]:
    """Run a `LocalSteps` query. Raise a `FitError` if NaN or infinity first appears here."""
    sums: StepSums = yield OnBlock(block, query)
    is_finite = np.isfinite(sums.state).all() and np.isfinite(sums.losses).all()
    if not is_finite and np.isfinite(query.state).all():
        raise FitError(
            f"SGD on worker {worker} gave NaN or infinite values for block {block} in epoch "
            f"{query.part.epoch + 1}: standardize the features, or use a smaller learning rate. "
            "If the fit succeeds without this worker, check its memory and libraries",
            worker=worker,
            blocks=(block,),
        )
    return sums

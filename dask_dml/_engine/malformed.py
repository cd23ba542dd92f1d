"""Checks of the sparse rows in answers, which are used before an audit has confirmed them.

SciPy and our kernels trust indices, so a faulty worker's rows could crash a healthy process. An
error in ``+`` would lose that worker's receipts. A malformed answer therefore takes the place of
any sum that it is part of, like NaN, and the error is raised in the driver.
"""

from __future__ import annotations

import numpy as np

from dask_dml._numerics.matrix.operations import BlockMatrix, describe_defect
from dask_dml.errors import FitError


def is_malformed(rows: BlockMatrix) -> bool:
    """Whether a matrix has indices that are out of bounds."""
    return not isinstance(rows, np.ndarray) and bool(describe_defect(rows))


def check_sampled_rows(rows: BlockMatrix) -> None:
    """Raise a `FitError` if the rows that the blocks have returned are malformed."""
    if is_malformed(rows):
        raise FitError(
            f"the rows sampled from X have {describe_defect(rows)}, so a worker has "
            "miscalculated: fit again with FaultPolicy(audit=1.0) to find it"
        )

"""The wrong answers of a faulty worker: how they are kept from doing harm, and their error.

SciPy and our kernels trust indices, so a faulty worker's sparse rows could crash a healthy process.
An error in ``+`` would not tell whose answer it was. An answer whose ``is_malformed`` is true
therefore takes the place of any sum that it is part of, and is traced to its worker like NaN.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from dask_dml._math.matrix.operations import BlockMatrix, describe_defect
from dask_dml.errors import FitError

MISCALCULATED = "a worker has miscalculated: fit again with FaultPolicy(audit=1.0) to find it"


class MiscalculationError(FitError):
    """Two workers have had different answers, so the state of a fit cannot be trusted."""

    faulty: Mapping[str, str] = {}  # the evidence against each worker that has been found faulty
    is_contained = False  # whether all answers that the fit has used are known to be right
    is_fatal = False  # whether the fit must not start again

    def make_fatal(self, reason: str) -> None:
        """End the fit with this error, and add a sentence that says why."""
        self.is_fatal = True
        self.args = (f"{self}. {reason}", *self.args[1:])


def is_malformed(rows: BlockMatrix) -> bool:
    """Whether a matrix has indices that are out of bounds."""
    return not isinstance(rows, np.ndarray) and bool(describe_defect(rows))


def check_sampled_rows(rows: BlockMatrix) -> None:
    """Raise a `FitError` if the rows that the blocks have returned are malformed."""
    if is_malformed(rows):
        raise FitError(f"the rows sampled from X have {describe_defect(rows)}, so {MISCALCULATED}")

"""Building blocks for custom estimators that run on the same engine as the built-in ones."""

from dask_dml._engine.data_summary import DataSummary
from dask_dml._engine.query import Block, Query, Step
from dask_dml._engine.solver import CONVERGED, MAX_ITER, Solver, State, check_convergence
from dask_dml._engine.sums import SumRecord
from dask_dml._utils.param_validation import with_parameters
from dask_dml.core._custom import ask, map_rows, train
from dask_dml.core._estimator import Estimator, RunParameters

__all__ = [
    "CONVERGED",
    "MAX_ITER",
    "Block",
    "DataSummary",
    "Estimator",
    "Query",
    "RunParameters",
    "Solver",
    "State",
    "Step",
    "SumRecord",
    "ask",
    "check_convergence",
    "map_rows",
    "train",
    "with_parameters",
]


def __dir__() -> list[str]:
    return __all__

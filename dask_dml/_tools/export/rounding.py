"""Refuses a model whose predictions depend on how a projection, such as PCA, rounds its sums.

Each runtime adds the terms in an order of its own. If columns are collinear, they cancel in some
components, which then hold nothing but rounding errors. Trees split on those, and whitening and
scalers magnify them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from sklearn.base import BaseEstimator

from dask_dml._tools.export.expressions import Expression
from dask_dml.errors import IncompatibleError

# The error of a sum as a fraction of the size of its terms, with a margin for long sums.
_RELATIVE_ERROR = 16 * float(np.finfo(np.float64).eps)
_TOLERANCE = 1e-6
# A deviation of 0 is estimated as up to 1e-8 of the columns', so it counts only with this factor.
_MIN_GAP = 1e-8


class Rounding(NamedTuple):
    """How far runtimes may differ in a value, its standard deviation, and the step to blame."""

    error: float = 0.0
    deviation: float = 0.0
    step: str = ""


def estimate_projection(step: BaseEstimator) -> list[Rounding]:
    """Return the rounding of each output of a fitted projection."""
    components = np.asarray(step.components_, np.float64)
    variances = np.asarray(step.explained_variance_, np.float64)
    column_deviations = np.sqrt(variances @ components**2)
    errors = _RELATIVE_ERROR * np.abs(components) @ column_deviations / step._whitening_scales
    deviations = np.sqrt(variances) / step._whitening_scales
    return [Rounding(*pair, type(step).__name__) for pair in zip(errors, deviations, strict=True)]


def _propagate(x: Expression, known: dict[Expression, Rounding]) -> Rounding:
    """Return the rounding that x inherits from the ``known`` expressions, and add it to these."""
    if not known:
        return Rounding()
    if x not in known:
        operands = [_propagate(operand, known) for operand in x.operands]
        factors = np.abs(_list_factors(x))
        known[x] = Rounding(
            error=float(factors @ [operand.error for operand in operands]),
            deviation=float(factors @ [operand.deviation for operand in operands]),
            step=max(operands, default=Rounding()).step,
        )
    return known[x]


def _list_factors(x: Expression) -> Sequence[float]:
    """Return by how much x changes with each of its operands."""
    if x.operation == "dot":
        return list(x.parameter)
    if x.operation in ("multiply", "divide") and x.operands[1].operation == "constant":
        constant = x.operands[1].parameter
        return [constant if x.operation == "multiply" else 1.0 / constant, 0.0]
    if x.operation == "if_less":
        return [0.0, 0.0, 1.0, 1.0]
    if x.operation == "if_missing":
        return [0.0, 1.0, 1.0]
    return [1.0] * len(x.operands)


def check_scores(scores: Sequence[Expression], known: dict[Expression, Rounding]) -> None:
    """Raise IncompatibleError if rounding makes up a visible part of a model's scores."""
    roundings = [_propagate(score, known) for score in scores]
    worst = max(roundings)
    if worst.error > _TOLERANCE * max(rounding.deviation for rounding in roundings):
        raise _rounding_error(worst)


def check_thresholds(
    x: Expression, thresholds: NDArray[np.float64], known: dict[Expression, Rounding]
) -> None:
    """Raise IncompatibleError if only rounding sets apart some bins of a feature of trees."""
    rounding = _propagate(x, known)
    # With a single threshold, the deviation tells how far apart the two bins are.
    gaps = np.diff(thresholds) if len(thresholds) > 1 else _MIN_GAP * rounding.deviation
    if np.any(gaps < rounding.error):
        raise _rounding_error(rounding)


def _rounding_error(rounding: Rounding) -> IncompatibleError:
    return IncompatibleError(
        f"{rounding.step} cannot be exported: the predictions depend on rounding errors in its "
        "components, which differ in each runtime. That comes from collinear columns, such as a "
        "total beside its parts, or from very unequal scales: put a StandardScaler first and lower "
        "n_components until no explained_variance_ratio_ is near 0, or leave this step out"
    )

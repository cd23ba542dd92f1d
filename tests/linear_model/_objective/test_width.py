"""Problems with a width have the right derivatives by coefficients and width."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.losses import evaluate

from dask_dml._data.values.targets import TargetKind
from dask_dml._engine.data_summary import compute_block_summary
from dask_dml._engine.solvers.linear_sums.block_sums import block_statistics
from dask_dml._engine.solvers.protocol import EvaluationSpec
from dask_dml._math.loss.losses import HuberLoss
from dask_dml.linear_model._objective.penalties import L2Penalty
from dask_dml.linear_model._objective.problem import WidthProblem


@pytest.mark.parametrize("slopes", [(-1.35, 1.35), (-0.2, 0.8)])
@pytest.mark.parametrize("fit_intercept", [True, False])
def test_derivatives(slopes, fit_intercept):
    rng = np.random.default_rng(0)
    X = rng.normal(size=(90, 3)) + 4.0
    y = rng.normal(size=90)
    weight = rng.uniform(0, 2, 90)
    survey = compute_block_summary(TargetKind.NUMBERS, ("a", "b", "c"), 0, X, y, weight)
    problem = WidthProblem(
        HuberLoss(*slopes, 0.9), L2Penalty(0.3), 2.0, survey, fit_intercept, width_penalty=1.7
    )

    def at(point, order=1):
        return problem.evaluation(
            point, block_statistics(problem.request(EvaluationSpec(point, order)), X, y, weight)
        )

    point = problem.start() + 0.1 * rng.normal(size=problem.n_coordinates) ** 2
    here = at(point, 2)
    for j, e in enumerate(1e-6 * np.eye(len(point))):
        forth, back = at(point + e), at(point - e)
        np.testing.assert_allclose(here.gradient[j], (forth.value - back.value) / 2e-6, rtol=1e-5)
        np.testing.assert_allclose(
            here.hessian[j], (forth.gradient - back.gradient) / 2e-6, rtol=1e-4, atol=1e-4
        )


@given(
    quantile=st.floats(0.01, 0.99),
    width=st.floats(1e-6, 1e3),
    error=st.floats(-1e3, 1e3),
)
def test_smoothing_takes_at_most_half_the_width_from_the_pinball_loss(quantile, width, error):
    loss = HuberLoss(-quantile, 1.0 - quantile, width)
    smooth = evaluate(loss, np.array([[-error]]), np.zeros(1), 1).loss[0]
    pinball = max(quantile * error, (quantile - 1.0) * error)
    most = 0.5 * width * max(quantile, 1.0 - quantile) ** 2
    assert pinball - most - 1e-12 * (1.0 + pinball + most) <= smooth <= pinball + 1e-12 * pinball

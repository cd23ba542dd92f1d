"""One function decides when a fit stops, whatever kind of model it is."""

from __future__ import annotations

import math

import pytest

from dask_dml._engine.solver import CONVERGED, MAX_ITER, STALLED, check_convergence


def test_a_fit_goes_on_while_there_is_more_to_gain_than_the_tolerance():
    assert check_convergence(2e-8, 1e-8, 3, 10) == ""


@pytest.mark.parametrize("left", [0.0, 1e-8])
def test_a_fit_within_the_tolerance_has_converged_whatever_else_is_true(left):
    assert check_convergence(left, 1e-8, 10, 10, obstacle=STALLED) == CONVERGED


def test_a_fit_that_only_rounding_keeps_from_the_optimum_has_converged():
    assert check_convergence(1.0, 1e-8, is_exact=True, obstacle=STALLED) == CONVERGED


def test_an_obstacle_is_named_before_the_number_of_steps():
    assert check_convergence(1.0, 1e-8, 10, 10, obstacle=STALLED) == STALLED
    assert check_convergence(1.0, 1e-8, 10, 10) == MAX_ITER


def test_an_unknown_gap_is_no_convergence():
    assert check_convergence(math.nan, math.inf) == ""

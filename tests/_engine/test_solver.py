"""One function decides when a fit stops, whatever kind of model it is."""

from __future__ import annotations

import math
from dataclasses import dataclass

import pytest

from dask_dml._engine.solver import CONVERGED, MAX_ITER, STALLED, check_convergence
from dask_dml._utils.serialization import encode
from dask_dml.core import Solver, State


def test_a_fit_continues_while_there_is_more_to_gain_than_the_tolerance():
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


@dataclass(frozen=True)
class Best:
    point: complex


@dataclass(frozen=True, kw_only=True)
class SearchState(State):
    best: Best | None = None


def test_a_record_that_appears_after_the_first_round_is_restored():
    class Search(Solver):
        def start(self):
            return SearchState()

    assert Search().restore(encode(SearchState(best=Best(1 + 2j)))).best == Best(1 + 2j)

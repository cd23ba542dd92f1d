"""Metrics of rows that parties hold. Each block is predicted and summed where it is."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray
from sklearn.base import BaseEstimator
from sklearn.exceptions import UndefinedMetricWarning

from dask_dml._call.runtime.party_sums import KEPT, PartySums, open_party_sums
from dask_dml._data.collections.conversion import refuse_missing
from dask_dml._data.inputs.raw_input import match_dataset
from dask_dml._data.inputs.rows import Rows
from dask_dml._engine.query import Block
from dask_dml._math.matrix.statistics import Moments
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml.errors import DataError
from dask_dml.metrics._blockwise import as_model_input, get_expected_names
from dask_dml.metrics._nested_models import copy_for_blocks, split_model
from dask_dml.metrics._outputs import Outputs
from dask_dml.metrics._plan import Plan, ScoredSamples
from dask_dml.metrics._ranking import ScoreGrid, Tables, compute_areas
from dask_dml.metrics._reductions import Metric
from dask_dml.metrics._summary import Totals, sum_block, tabulate_binary

T = TypeVar("T")
# Gives the samples of a model, features and a target, without weights.
Score = Callable[[BaseEstimator, Any, NDArray[Any]], ScoredSamples]


@dataclass(frozen=True)
class PartyScores:
    """A model's outputs for the rows of parties, of which only sums can be had."""

    sums: PartySums  # Its blocks keep their `ScoredSamples`, or None if they have none.

    def by_party(self, function: Callable[[ScoredSamples], T]) -> dict[str, T]:
        """Return the sum of a function over the blocks of each party that has samples."""
        totals = self.sums.by_party(partial(_sum_predictions, function))
        return {party: total["sum"] for party, total in totals.items() if total}

    def total(self, function: Callable[[ScoredSamples], T]) -> T:
        """Return the sum of a function over all blocks."""
        return self.sums.total(partial(_sum_predictions, function))["sum"]

    def sum_metrics(self, outputs: Outputs) -> Totals:
        """Return the totals for `finish_metrics`, without the areas under curves."""
        return self.total(partial(_sum_block, outputs=outputs))

    def add_areas(self, totals: Totals, outputs: Outputs) -> Totals:
        """Add a binary classifier's areas, and the "grid" on which its scores were counted."""
        grid = ScoreGrid.around(totals["scores"])
        tables = self.total(partial(_count_scores, outputs=outputs, grid=grid))
        return {**totals, **compute_areas(Plan(), [tables]), "grid": grid}

    def sum_metrics_by_party(self, outputs: Outputs, grid: ScoreGrid | None) -> dict[str, Totals]:
        """Return each party's totals, with the areas if there is a grid."""
        by_party = self.by_party(partial(_sum_block, outputs=outputs))
        if grid is not None:
            tables = self.by_party(partial(_count_scores, outputs=outputs, grid=grid))
            for party, table in tables.items():
                by_party[party] |= compute_areas(Plan(), [table])
        return by_party


def _sum_predictions(function: Callable[[ScoredSamples], T], block: Block) -> dict[str, T]:
    scored = block.kept[KEPT]
    return {} if scored is None else {"sum": function(scored)}


def _sum_block(scored: ScoredSamples, *, outputs: Outputs) -> Totals:
    oriented = scored._replace(scores=outputs.orient(scored.scores))
    return sum_block(scored, outputs) | {"scores": _average_scores(oriented)}


def _average_scores(scored: ScoredSamples) -> Moments:
    return Moments(len(scored.y), float(np.mean(scored.scores)))


def _count_scores(scored: ScoredSamples, *, outputs: Outputs, grid: ScoreGrid) -> Tables:
    return grid.coarsen_all(tabulate_binary(scored, outputs))


def open_test_sums(model: BaseEstimator, rows: Rows) -> AbstractContextManager[PartySums]:
    """Load a test set at its parties."""
    y, _ = rows.target_and_weight(model)
    return open_party_sums(replace(rows, y=y).source(), split_model(model).predictor)


@contextmanager
def open_party_scores(model: BaseEstimator, rows: Rows, score: Score) -> Iterator[PartyScores]:
    """Load a test set at its parties, which will apply the model to it by calling ``score``."""
    rows = replace(rows, X=match_dataset(model, rows.X))
    names = get_expected_names(model, rows)
    with open_test_sums(model, rows) as sums:
        sums.keep(partial(_score_block, score, copy_for_blocks(model), names))
        yield PartyScores(replace(sums, reads=frozenset({"kept"})))


def _score_block(
    score: Score, model: BaseEstimator, names: list[str] | None, block: Block
) -> ScoredSamples:
    try:
        scored = score(model, as_model_input(block.X, model, names), refuse_missing(block.y, "y"))
    except ValueError as error:  # Those of scikit-learn's transformers would not name the party.
        raise DataError(str(error)) from error
    return scored._replace(sample_weight=refuse_missing(block.sample_weight, "sample_weight"))


def score_at_parties(metric: Metric, model: BaseEstimator, rows: Rows, score: Score) -> float:
    """Compute a metric that discloses no rows, of the outputs that ``score`` takes from a model."""
    has_bins = metric.discloses == "bins"
    if has_bins:
        rows.disclose_bins(metric.__name__)
    with open_party_scores(model, rows, score) as scores:
        grid = ScoreGrid.around(scores.total(_average_scores)) if has_bins else ScoreGrid()
        total = scores.total(partial(metric.summarize_at_party, grid=grid))
    value = float(metric.from_summaries(total))
    if metric.needs_classes and np.isnan(value):
        warn_at_call_site(
            f"{metric.__name__} is undefined, because the test rows of {rows.parties} lack a "
            "class: use scoring='neg_log_loss', or a number of folds as cv",
            UndefinedMetricWarning,
        )
    return value

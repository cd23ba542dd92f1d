"""Metrics of rows that parties hold. Each block is predicted and summed where it is."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray
from sklearn.base import BaseEstimator, is_classifier
from sklearn.exceptions import UndefinedMetricWarning

from dask_dml._compat.sklearn import get_sign
from dask_dml._engine.query import Block
from dask_dml._engine.sums import add_all
from dask_dml._inputs.rows import Rows, open_rows
from dask_dml._numerics.matrix.statistics import Moments
from dask_dml._partitions.conversion import refuse_missing
from dask_dml._runtime.party_sums import PartySums, open_party_sums
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml.errors import DataError
from dask_dml.metrics._blockwise import as_model_input, get_expected_names
from dask_dml.metrics._nested_models import copy_for_blocks, split_model
from dask_dml.metrics._outputs import Outputs
from dask_dml.metrics._plan import Plan, ScoredSamples
from dask_dml.metrics._ranking import ScoreGrid, Tables, compute_areas
from dask_dml.metrics._reductions import (
    Metric,
    SinglePass,
    capture_samples,
    make_examples,
    scoring_error,
)
from dask_dml.metrics._summary import (
    is_known_class,
    sum_block,
    tabulate_binary,
    unknown_classes_error,
)

T = TypeVar("T")
Totals = dict[str, Any]  # see `sum_metrics`
# Gives the samples of a model, features and a target, without weights.
Score = Callable[[BaseEstimator, Any, NDArray[Any]], ScoredSamples]


@dataclass(frozen=True)
class PartyScores:
    """A model's outputs for the rows of parties, of which only sums can be had."""

    sums: PartySums
    score_block: Callable[[Block], ScoredSamples | None]

    def by_party(self, function: Callable[[ScoredSamples], T]) -> dict[str, T]:
        """Return the sum of a function over the blocks of each party that has samples."""
        totals = self.sums.by_party(partial(_summarize, function, self.score_block))
        return {party: total["sum"] for party, total in totals.items() if total}

    def total(self, function: Callable[[ScoredSamples], T]) -> T:
        """Return the sum of a function over all blocks."""
        total: T = add_all(*self.by_party(function).values())
        return total

    def choose_grid(self, outputs: Outputs) -> ScoreGrid:
        """Return the bins for the scores of the positive class."""
        scores = self.total(_average_scores)
        return ScoreGrid.around(replace(scores, mean=outputs.orient(scores.mean)))

    def sum_metrics(self, outputs: Outputs) -> tuple[Totals, dict[str, Totals]]:
        """Return the totals for `finish_metrics`: of all rows, and of each party's."""
        by_party = self.by_party(partial(sum_block, outputs=outputs))
        total = add_all(*by_party.values())
        if outputs.pos_label is not None:
            grid = self.choose_grid(outputs)
            tables = self.by_party(partial(_count_scores, outputs=outputs, grid=grid))
            total |= compute_areas(Plan(), list(tables.values()))
            for party, table in tables.items():
                by_party[party] |= compute_areas(Plan(), [table])
        return total, by_party


def _summarize(
    function: Callable[[ScoredSamples], T],
    score_block: Callable[[Block], ScoredSamples | None],
    block: Block,
) -> dict[str, T]:
    scored = score_block(block)
    return {} if scored is None else {"sum": function(scored)}


def _average_scores(scored: ScoredSamples) -> Moments:
    return Moments(len(scored.y), float(np.mean(scored.scores)))


def _count_scores(scored: ScoredSamples, *, outputs: Outputs, grid: ScoreGrid) -> Tables:
    return {key: grid.coarsen(table) for key, table in tabulate_binary(scored, outputs).items()}


def open_test_sums(model: BaseEstimator, rows: Rows) -> AbstractContextManager[PartySums]:
    """Load a test set at its parties."""
    y, _ = rows.target_and_weight(model)
    return open_party_sums(replace(rows, y=y).source(), split_model(model).predictor)


@contextmanager
def open_party_scores(model: BaseEstimator, rows: Rows, score: Score) -> Iterator[PartyScores]:
    """Load a test set at its parties, which will apply the model to it by calling ``score``."""
    names = get_expected_names(model, rows)
    with open_test_sums(model, rows) as sums:
        yield PartyScores(sums, partial(_score_block, score, copy_for_blocks(model), names))


def _score_block(
    score: Score, model: BaseEstimator, names: list[str] | None, block: Block
) -> ScoredSamples:
    try:
        scored = score(model, as_model_input(block.X, model, names), refuse_missing(block.y, "y"))
    except ValueError as error:  # Those of scikit-learn's transformers would not name the party.
        raise DataError(str(error)) from error
    return scored._replace(sample_weight=refuse_missing(block.sample_weight, "sample_weight"))


def score_at_parties(
    scorer: object, model: BaseEstimator, X: object, y: object, sample_weight: object = None
) -> float:
    """Apply a built-in scorer. As for any dataset, it uses only the weights that it is given."""
    rows = open_rows(replace(open_rows(X).X, sample_weight=None), y, sample_weight)
    metric = Metric.of_scorer(scorer)
    classes = model.classes_ if is_classifier(model) else None
    reduction = SinglePass.of(metric, make_examples(metric, classes))
    if reduction is None:
        raise scoring_error(scorer, rows.parties)
    if reduction.ranks_samples:
        rows.warn_of_bins(metric.name)
    with open_party_scores(model, rows, partial(capture_samples, scorer)) as scores:
        if reduction.ranks_samples:
            reduction = replace(reduction, grid=scores.choose_grid(Outputs()))
        total = scores.total(partial(_summarize_known, reduction))
    score = get_sign(scorer) * reduction.finish(total)
    if np.isnan(score) and metric.takes_class_scores:
        warn_at_call_site(
            f"{metric.name} is undefined, because the test rows of {rows.parties} lack a class: "
            "use scoring='neg_log_loss', or a number of folds as cv",
            UndefinedMetricWarning,
        )
    return score


def _summarize_known(reduction: SinglePass, scored: ScoredSamples) -> Totals:
    """Summarize a block, unless the metric would need the score of a class that has none."""
    classes = reduction.examples.y
    if reduction.metric.takes_class_scores:
        is_known = is_known_class(classes, scored.y.ravel())
        if not is_known.all():
            raise unknown_classes_error(classes, scored.y.ravel()[~is_known])
    return reduction.summarize(scored)

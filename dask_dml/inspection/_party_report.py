"""The results of a report on rows that parties hold, from sums and counts in bins.

A report is passed around, so each of its bars and steps stands for at least `MIN_GROUP_ROWS` rows.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from scipy.special import expit
from sklearn.base import BaseEstimator

from dask_dml._call.runtime.study import refuse_in_study
from dask_dml._data.blocks.parties.access import MIN_GROUP_ROWS
from dask_dml._data.collections.indexing import count_samples
from dask_dml._data.inputs.rows import Rows
from dask_dml._engine.query import Block
from dask_dml._utils.typing import Array
from dask_dml.inspection._error_analysis import (
    METRIC_TEXTS,
    N_RESIDUAL_BINS,
    Constant,
    add_plots,
    choose_constant,
    choose_shown_classes,
    complete_totals,
    count_confusions,
    describe_metrics,
    has_one_target,
    merge_bins,
    predict_constant,
)
from dask_dml.inspection._evaluation_pass import (
    FittedSteps,
    GroupSums,
    get_column_names,
    no_targets_error,
    score_part,
    sum_by_columns,
    to_table,
    unwrap_tables,
)
from dask_dml.inspection._group_errors import compute_terms
from dask_dml.metrics._at_parties import PartyScores, open_test_sums
from dask_dml.metrics._blockwise import as_model_input, get_expected_names
from dask_dml.metrics._labels import Label
from dask_dml.metrics._outputs import Outputs
from dask_dml.metrics._plan import Plan, ScoredSamples
from dask_dml.metrics._ranking import (
    ScoreGrid,
    Table,
    Tables,
    compute_exact_quantiles,
    tabulate,
    tabulate_columns,
)
from dask_dml.metrics._summary import Totals, finish_metrics, sum_block

_N_THRESHOLDS = 200
_N_CALIBRATION_POINTS = 10
_HIDDEN_TAIL = 0.005


def analyze_at_parties(
    model: BaseEstimator, rows: Rows, target: str, pos_label: Label | None
) -> dict[str, Any]:
    """Return what `analyze_predictions` does, and the metrics of each party."""
    refuse_in_study("write_report", "use evaluate, or write it from the saved model and own rows")
    rows.disclose_bins("write_report")
    steps = FittedSteps(model, pos_label)
    outputs = steps.outputs
    tester = _BlockTester(steps, get_column_names(rows), get_expected_names(model, rows))
    with open_test_sums(model, rows) as sums:
        summary = sums.total(tester.sum_by_groups)
        if summary["missing"] + summary["unknown"].total() == count_samples(rows.X):
            raise no_targets_error(summary, outputs)
        sums.keep(tester.score)
        scores = PartyScores(sums)
        totals = scores.sum_metrics(outputs)
        if outputs.pos_label is not None:
            totals = scores.add_areas(totals, outputs)
        by_party = scores.sum_metrics_by_party(outputs, totals.get("grid"))
        totals = complete_totals(totals, outputs)
        constant = (
            None if outputs.classes is not None else _evaluate_constant(scores, totals, outputs)
        )
        overview = unwrap_tables(summary)
        results = describe_metrics(totals, constant, overview, outputs, target)
        with_plots = partial(add_plots, results, overview=overview, outputs=outputs)
        if outputs.pos_label is not None:
            results = with_plots(totals, *_count_thresholds(scores, outputs, totals["grid"]), None)
        elif outputs.classes is not None:
            results = with_plots(*_count_classes(scores, totals, outputs), None, None)
        elif len(totals["r2"].squares) == 1:
            results = with_plots(totals, *_count_residuals(scores))
    _, weight = rows.target_and_weight(model)
    return results | {
        "is_weighted": weight is not None,
        "parties": _tabulate_parties(by_party, outputs),
    }


@dataclass(frozen=True)
class _BlockTester:
    steps: FittedSteps
    names: Sequence[str]
    expected_names: list[str] | None

    def _test(self, block: Block) -> tuple[Any, ScoredSamples | None, dict[str, Any]]:
        first_step = [*self.steps.transformers, self.steps.last][0]
        X = as_model_input(block.X, first_step, self.expected_names)
        return score_part(X, block.y, block.sample_weight, steps=self.steps, names=self.names)

    def score(self, block: Block) -> ScoredSamples | None:
        return self._test(block)[1]

    def sum_by_groups(self, block: Block) -> dict[str, Any]:
        """Count the excluded rows, and sum the others by categories and by columns of 0 and 1."""
        X, scored, summary = self._test(block)
        if scored is None or not has_one_target(scored, self.steps.outputs):
            return summary
        if (table := to_table(X, self.names)) is None:
            return summary
        # The groups of any other column would be named after its values.
        grouped = [
            name
            for name, column in table.items()
            if isinstance(column.dtype, pd.CategoricalDtype) or column.dropna().isin([0, 1]).all()
        ]
        terms = compute_terms(scored, self.steps.outputs)
        groups = sum_by_columns(self.steps, table[grouped], terms)["groups"]
        return summary | {"groups": dict.fromkeys(table.columns, GroupSums(None)) | groups}


def _tabulate_parties(by_party: Mapping[str, Totals], outputs: Outputs) -> dict[str, Any]:
    metrics = {
        party: finish_metrics(totals, outputs)
        for party, totals in by_party.items()
        if totals["n_rows"] >= MIN_GROUP_ROWS and totals["weight"] > 0.0
    }
    keys = [
        key
        for key in METRIC_TEXTS
        if any(np.isfinite(own.get(key, np.nan)) for own in metrics.values())
    ]
    return {
        "titles": [METRIC_TEXTS[key][0] for key in keys],
        "rows": [[party, own["n_rows"], *map(own.get, keys)] for party, own in metrics.items()],
    }


def _count_thresholds(
    scores: PartyScores, outputs: Outputs, grid: ScoreGrid
) -> tuple[dict[str, Array], dict[str, Array]]:
    """Return the bins and the counts of a binary classifier, for `add_plots`."""
    table = scores.total(partial(_tabulate_outcomes, outputs=outputs, grid=grid))
    predicted = -table.values[::-1]
    if outputs.has_probabilities:
        predicted = expit(predicted)
    n_rows, n_positive, weight, positive_weight = table.weights[::-1].T
    starts = np.array(merge_bins(n_rows, MIN_GROUP_ROWS, _N_THRESHOLDS))
    by_threshold = np.add.reduceat([weight, positive_weight], starts, axis=1)
    # The first threshold flags all rows, and the others lie between two groups.
    between = (predicted[starts[1:] - 1] + predicted[starts[1:]]) / 2
    deciles = merge_bins(n_rows, MIN_GROUP_ROWS, _N_CALIBRATION_POINTS)
    by_decile = np.add.reduceat([n_rows, n_rows * predicted, n_positive], deciles, axis=1)
    counts = {"by_threshold": np.pad(by_threshold, [(0, 0), (1, 0)]), "by_decile": by_decile}
    return {"thresholds": np.append(np.floor(predicted[0]), between)}, counts


def _tabulate_outcomes(scored: ScoredSamples, *, outputs: Outputs, grid: ScoreGrid) -> Table:
    """By negated score: the number of all rows and of the positive ones, and their weights."""
    counts = np.column_stack([np.ones(len(scored.y)), scored.y == outputs.pos_label])
    weights = np.hstack([counts, counts * scored.weight[:, None]])
    return grid.coarsen(tabulate(-outputs.orient(scored.scores), weights))


def _count_classes(
    scores: PartyScores, totals: Totals, outputs: Outputs
) -> tuple[Totals, dict[str, NDArray[Any]]]:
    """Return the totals and the bins for `add_plots`, without small classes and cells."""
    counts = complete_totals(scores.total(partial(_sum_without_weights, outputs)), outputs)
    _, class_rows, _ = counts["by_class"]
    totals = totals | {"by_class": np.where(class_rows >= MIN_GROUP_ROWS, totals["by_class"], 0.0)}
    kept = choose_shown_classes(totals)
    is_shown = count_confusions(counts, kept) >= MIN_GROUP_ROWS
    confusion = np.where(is_shown, count_confusions(totals, kept), np.nan)
    return totals, {"kept": kept, "confusion": confusion}


def _sum_without_weights(outputs: Outputs, scored: ScoredSamples) -> Totals:
    return sum_block(scored._replace(sample_weight=None), outputs)


def _count_residuals(scores: PartyScores) -> tuple[dict[str, Array], dict[str, Array], Any]:
    """Return the bins, the counts and the quantiles of the errors, for `add_plots`."""
    table = scores.total(_tabulate_residuals)
    errors = tabulate(np.abs(table.values), table.weights)
    n_rows = table.weights.sum()
    tail = min(max(_HIDDEN_TAIL, MIN_GROUP_ROWS / n_rows), 0.5)  # An extreme is one row's value.
    low, high = compute_exact_quantiles(Plan(), [{0: table}], [tail, 1.0 - tail])[0]
    n_bins = min(N_RESIDUAL_BINS, int(np.sqrt(n_rows)))
    counts, edges = np.histogram(table.values, n_bins, (low, high), weights=table.weights[:, 0])
    shown = np.where(counts >= MIN_GROUP_ROWS, counts, 0.0)
    within = compute_exact_quantiles(Plan(), [{0: errors}], [0.5, 0.9])
    return {"edges": edges}, {"residuals": shown}, within


def _tabulate_residuals(scored: ScoredSamples) -> Table:
    residuals = scored.y.ravel() - scored.scores.ravel()
    return ScoreGrid().coarsen(tabulate(residuals, np.ones((len(residuals), 1))))


def _evaluate_constant(scores: PartyScores, totals: Totals, outputs: Outputs) -> Constant:
    values = choose_constant(totals, quantiles=None)
    if outputs.quantile is not None:
        tables = scores.total(partial(_count_deviations, values))
        deviations = compute_exact_quantiles(Plan(), [tables], [outputs.quantile])
        values = values + choose_constant(totals, deviations)
    return Constant(values, scores.total(partial(_sum_constant, values, outputs)))


def _count_deviations(means: Array, scored: ScoredSamples) -> Tables:
    tables = tabulate_columns(scored.y - means, scored.weight)
    return ScoreGrid().coarsen_all(tables)


def _sum_constant(values: Array, outputs: Outputs, scored: ScoredSamples) -> Totals:
    return sum_block(predict_constant(scored, values), outputs)

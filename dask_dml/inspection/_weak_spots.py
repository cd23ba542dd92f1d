"""The search for the groups of rows in which a model does worse than in the others.

It takes the group with the strongest evidence, sets its rows aside, and starts again. A group that
merely overlaps with a weak spot has nothing left to show by then.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from operator import attrgetter
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from scipy.special import ndtri

from dask_dml._data.values.parse_warnings import MIN_NAMED_ROWS
from dask_dml._utils.typing import Array
from dask_dml.inspection._error_checks import Check, iter_checks, name_measure, orthonormalize
from dask_dml.inspection._group_errors import (
    ROUNDING_ERROR,
    Mask,
    average_terms,
    compare_transformed,
    iter_biased_categories,
    limit_p_value,
)
from dask_dml.inspection._groupings import Grouping
from dask_dml.metrics._outputs import Outputs
from dask_dml.metrics._plan import ScoredSamples

_MAX_SPOTS = 8
# A weak spot in the training set distorts the model elsewhere too, but much less. So a group is
# listed only if it has these fractions of the evidence and of the mean error of those before it.
_MIN_EVIDENCE = 0.05
_MIN_ERROR = 0.1
# In more than this fraction of the rows, a larger spread is the rule. And a second bias in so many
# of the other rows is the counterpart of the first.
_MAX_FRACTION = 2 / 3
# Where another test decides, the z-score must reach only this fraction of its limit.
_SCREENING = 0.7
# The dispersion of rates is shrunk toward 1, as if by this many more events.
_PRIOR_EVENTS = 10.0


class SearchedRows(NamedTuple):
    """A random sample of the test set, or all of it. Columns of floats are grouped by ranges."""

    table: pd.DataFrame
    scored: ScoredSamples
    n_drawn_from: int


class _Spot(NamedTuple):
    """A row of the report's table of groups."""

    name: str
    n_rows: int
    expected: float
    actual: float
    measure: str


class _Candidate(NamedTuple):
    """The group of a column in which a check gives the strongest evidence."""

    evidence: float
    check: Check
    grouping: Grouping
    group: int
    excess: float  # the mean residual, beyond the trends
    max_p_value: float

    def is_weak(self, weight: Array) -> bool:
        """Whether the group is weak as a whole, and also without the rows that were set aside."""
        rows = self.grouping.select(self.group)
        weights = (weight, weight * (self.check.weight > 0.0))
        is_confirmed = self.check.confirms(rows, self.excess, self.max_p_value)
        return is_confirmed and all(self.check.matters(rows, self.excess, each) for each in weights)


def list_weak_spots(
    groups: dict[str, pd.DataFrame], searched: SearchedRows | None, outputs: Outputs
) -> dict[str, Any]:
    """Return the report's section on groups, with the "worst" ones in the order of their evidence.

    ``groups`` maps columns to the sums of `compute_terms` by category, over the whole test set.
    Parties have only those, and no rows that could be ``searched``.
    """
    groups = {column: sums for column, sums in groups.items() if len(sums) > 1}
    columns = list(groups)
    n_sampled = None
    if searched is None:
        spots = _test_categories(groups, outputs)
    else:
        groupings = [Grouping.of(column) for _, column in searched.table.items()]
        groupings = [grouping for grouping in groupings if np.ptp(grouping.bins)]
        columns = [grouping.column for grouping in groupings]
        spots = list(islice(_search(searched, groupings, outputs), _MAX_SPOTS + 1))
        is_sample = len(searched.table) < searched.n_drawn_from
        # A category may have too few rows or events to stand out in the sample. But without
        # probabilities, any category of a classifier is biased toward its most frequent class.
        is_testable = outputs.classes is None or outputs.has_probabilities
        if is_sample and is_testable and not spots:
            spots = _test_categories(groups, outputs)
        elif is_sample:
            n_sampled = len(searched.table)
    return {
        "columns": columns,
        "worst": spots[:_MAX_SPOTS],
        "has_more": len(spots) > _MAX_SPOTS,
        "sampled": n_sampled,  # the number of rows from which the figures are estimated
    }


def _test_categories(groups: dict[str, pd.DataFrame], outputs: Outputs) -> list[_Spot]:
    """List the biased categories from their sums alone, which do not tell how columns overlap."""
    max_p_value = limit_p_value(2 * sum(map(len, groups.values())))
    scored_spots = []
    for column, sums in groups.items():
        for z_score, category in iter_biased_categories(sums, outputs, max_p_value):
            ((expected, actual),) = average_terms(sums.loc[[category]], outputs).to_numpy()
            n_rows = int(sums["rows"][category])
            spot = _Spot(f"{column} = {category}", n_rows, expected, actual, name_measure(outputs))
            scored_spots.append((z_score, spot))
    return [spot for _, spot in sorted(scored_spots, reverse=True)]


def _search(searched: SearchedRows, groupings: list[Grouping], outputs: Outputs) -> Iterator[_Spot]:
    """Yield one weak spot after another."""
    predicted, actual, is_defined = compare_transformed(searched.scored, outputs)
    errors = np.abs(actual - predicted)
    rounding_error = 10 * ROUNDING_ERROR * np.abs(actual).mean()
    weight = np.where(is_defined, searched.scored.weight, 0.0)
    is_left = weight > 0.0
    is_unlisted = is_defined.copy()
    tilts: tuple[Array, ...] = ()
    min_evidence = -np.inf
    min_error = 0.0
    max_fraction = 1.0
    while is_left.sum() > MIN_NAMED_ROWS and errors[is_left].mean() > rounding_error:
        # 1. Each check proposes a group of each column, and the best one that is weak wins.
        candidates: list[_Candidate] = []
        for check in iter_checks(searched.scored, outputs, weight * is_left):
            candidates += _scan(check, groupings, tilts, n_columns=len(groupings))
        candidates.sort(key=attrgetter("evidence"), reverse=True)
        best = next((each for each in candidates if each.is_weak(weight)), None)
        if best is None:
            return
        is_inside = best.grouping.select(best.group)[is_left]
        error = errors[is_left][is_inside].mean()
        if best.evidence < min_evidence or error < min_error or is_inside.mean() > max_fraction:
            return
        max_fraction = _MAX_FRACTION
        min_evidence = max(min_evidence, _MIN_EVIDENCE * best.evidence)
        min_error = max(min_error, _MIN_ERROR * error)

        # 2. A linear model that was fitted with this weak spot has tilted toward it, and so is
        # wrong next to it as well. The spot is the step that remains without that slope.
        grouping = best.grouping
        if grouping.numbers is not None and not best.check.is_spread:
            tilts += (_fill_blanks(grouping.numbers),)
            for step in _scan(best.check, [grouping], tilts, n_columns=len(groupings)):
                if step.evidence > best.evidence and step.is_weak(weight):
                    best = step

        # 3. Describe it, and set its rows aside.
        rows = grouping.select(best.group) & is_unlisted
        n_rows = round(rows.mean() * searched.n_drawn_from)
        expected, observed = best.check.compare(rows, weight)
        yield _Spot(grouping.describe(best.group), n_rows, expected, observed, best.check.measure)
        is_unlisted &= ~rows
        is_left &= ~grouping.select(best.group, with_margin=True)
        groupings = [each.without(best.group) if each is grouping else each for each in groupings]


def _fill_blanks(numbers: Array) -> Array:
    is_finite = np.isfinite(numbers)
    return np.where(is_finite, numbers, numbers[is_finite].mean() if is_finite.any() else 0.0)


def _scan(
    check: Check, groupings: list[Grouping], tilts: tuple[Array, ...], *, n_columns: int
) -> Iterator[_Candidate]:
    """Yield the best group of each column, if it differs significantly from the other rows.

    This is the score test for adding the group to a regression of the residuals on the trends.
    """
    terms = _compute_score_terms(check, tilts)
    totals = _Scores.of(terms.sum(axis=0))
    for grouping in groupings:
        own = _Scores.of(grouping.sum(terms))
        max_p_values = limit_p_value(2 * n_columns * grouping.n_tests)
        with np.errstate(divide="ignore", invalid="ignore"):
            is_weak = _mark_outstanding(check, own, totals, min_z_scores=-ndtri(max_p_values))
            evidence = _weigh_evidence(check, own, totals) - np.log(grouping.n_tests)
        if is_weak.any():
            best = int(np.where(is_weak, evidence, -np.inf).argmax())
            excess = own.excess[best] / (own.information[best] * own.unabsorbed[best])
            yield _Candidate(evidence[best], check, grouping, best, excess, max_p_values[best])


class _Scores(NamedTuple):
    """The sums of `_compute_score_terms`, for each group or for all rows."""

    n_rows: Array
    weight: Array
    residual: Array
    excess: Array  # of the residuals over the trends
    information: Array  # the factor by which a shift of the predictions changes the residuals
    variance: Array  # of the residuals
    unabsorbed: Array  # the fraction of such a shift that the trends cannot imitate

    @classmethod
    def of(cls, sums: Array) -> _Scores:
        n_rows, weight, residual, excess, information, variance, *projections = sums
        absorbed = np.square(projections).sum(axis=0) / np.where(information, information, 1.0)
        return cls(n_rows, weight, residual, excess, information, variance, 1.0 - absorbed)


def _compute_score_terms(check: Check, tilts: tuple[Array, ...]) -> Array:
    """Return the values that `_Scores` sums, of shape (n_rows, n_terms)."""
    weight = check.weight / check.weight.max()
    information = weight * check.variance
    basis = orthonormalize(check.trends + tilts, information)
    residuals = weight * check.residuals
    excess = residuals - information * (basis @ (residuals @ basis))
    variance = weight * information
    dispersion = excess @ excess / variance.sum()
    if check.is_binomial:
        prior = _PRIOR_EVENTS * (weight @ weight / weight.sum()) ** 2
        dispersion = max((excess @ excess + prior) / (variance.sum() + prior), 1.0)
    projections = information[:, None] * basis
    return np.column_stack(
        [weight > 0.0, weight, residuals, excess, information, dispersion * variance, projections]
    )


def _mark_outstanding(check: Check, own: _Scores, totals: _Scores, min_z_scores: Array) -> Mask:
    """Return which groups are significantly worse than the other rows."""
    other_residual = totals.residual - own.residual
    if check.has_events:
        # If the other rows agree with the model, the exact test against the model decides.
        others_agree = other_residual**2 < 4.0 * (totals.variance - own.variance)
        min_z_scores = np.where(others_agree, _SCREENING * min_z_scores, min_z_scores)
    is_testable = (own.n_rows >= MIN_NAMED_ROWS) & (own.unabsorbed > 1e-6)
    is_significant = own.excess**2 > min_z_scores**2 * own.variance * own.unabsorbed
    if check.is_spread:
        is_worse = (own.excess > 0.0) & (own.n_rows <= _MAX_FRACTION * totals.n_rows)
    else:
        # A group differs from its complement as much as that differs from the group.
        other_bias = other_residual / (totals.information - own.information)
        is_worse = np.sign(own.excess) * own.residual / own.information >= np.abs(other_bias)
    return np.asarray(is_testable & is_significant & is_worse)


def _weigh_evidence(check: Check, own: _Scores, totals: _Scores) -> Array:
    """Return the log-likelihood ratio of each group's excess."""
    z_squared = own.excess**2 / (own.variance * own.unabsorbed)
    if not check.has_events:
        return np.asarray(z_squared / 2.0)
    # The evidence must not rest on the rows of which a model is surest, so their variance is moved
    # halfway to that of all rows. And only a Poisson likelihood does not overrate a few events.
    inflation = 0.5 + 0.5 * (own.weight / own.information) / (totals.weight / totals.information)
    shift = np.abs(own.excess) / (inflation * own.information * own.unabsorbed)
    return np.asarray(z_squared / inflation * ((1.0 + shift) * np.log1p(shift) - shift) / shift**2)

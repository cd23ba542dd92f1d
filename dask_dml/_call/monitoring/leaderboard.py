"""The candidates of a search, in the order in which the search itself ranks them."""

from __future__ import annotations

import heapq
import math
import re
import reprlib
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from dask_dml._utils.display import plain_json

# The page lists this many of the best candidates, and as many of the failed ones behind them.
_MAX_ROWS = 10
_BRIEF_CHARS = 60
_FULL_CHARS = 300
# The key of a score that has no name. If a scorer names its metrics only when it is called, a
# failed fit has one such score for all of them.
_UNNAMED = ""
# The name of the exception is the first word after the indented frames of a traceback.
_ERROR_TYPE = re.compile(r"^Traceback .*\n(?: .*\n)*([\w.]+)", re.MULTILINE)


@dataclass(frozen=True)
class _Row:
    """A row of ``cv_results_``. It is immutable, since the dashboard's thread reads it."""

    index: int
    brief_name: str
    full_name: str
    n_folds: int
    step: int  # of successive halving
    n_resources: int | None
    previous_index: int | None  # of the same candidate's row in the step before
    n_finished: int = 0  # folds
    means: Mapping[str, float] = field(default_factory=dict)  # by metric
    errors: tuple[str, ...] = ()  # the type of error of each fold that has failed


class _FoldScores:
    """A row's scores in the order of the folds, so that their mean is exactly the search's."""

    def __init__(self, n_folds: int) -> None:
        self._is_finished = np.zeros(n_folds, bool)
        self._by_metric = {_UNNAMED: np.full(n_folds, np.nan)}

    def add(self, fold: int, scores: Mapping[str, float]) -> dict[str, float]:
        """Store a fold's scores, and return each metric's mean over the finished folds."""
        self._is_finished[fold] = True
        for metric in scores.keys() - self._by_metric.keys():
            self._by_metric[metric] = self._by_metric[_UNNAMED].copy()
        means = {}
        for metric, by_fold in self._by_metric.items():
            by_fold[fold] = _get_score(scores, metric)
            with np.errstate(invalid="ignore"):  # Infinite scores may have both signs.
                means[metric] = float(by_fold[self._is_finished].mean())
        return means


class Leaderboard:
    """Collects the scores of a search, and ranks its candidates while it runs.

    ``metric`` is what to call a single metric, and ``refit`` is the search's parameter.
    """

    def __init__(self, metric: str, refit: object) -> None:
        self._single_metric = metric
        self._refit_metric = refit if isinstance(refit, str) else None
        self._is_chosen_by_function = callable(refit)
        self._metrics: list[str] = []  # stays empty if there is only one
        self._rows: list[_Row] = []
        self._fold_scores: list[_FoldScores] = []  # of each row
        self._full_names: defaultdict[str, set[str]] = defaultdict(set)  # by brief name
        self._step = 0
        self._resource = ""
        self._n_resources: int | None = None
        # The rows of the current and of the previous step, by the identity of their parameters.
        self._current: defaultdict[object, list[int]] = defaultdict(list)
        self._previous: dict[object, list[int]] = {}
        self._best_index: int | None = None
        self._is_final = False

    def begin_step(self, step: int, resource: str, n_resources: int) -> None:
        """Note the budget of the next candidates. Unless ``step`` grows, they are new ones."""
        self._previous = self._current if step > self._step else {}
        self._current = defaultdict(list)
        self._step = step
        self._resource = resource
        self._n_resources = n_resources

    def add(self, parameters: Mapping[str, object], n_folds: int) -> None:
        """Add the next row of ``cv_results_``."""
        searched = {name: value for name, value in parameters.items() if name != self._resource}
        identity = tuple((name, id(value)) for name, value in searched.items())
        previous_indices = self._previous.get(identity)
        row = _Row(
            index=len(self._rows),
            brief_name=_format_parameters(searched, is_brief=True),
            full_name=_format_parameters(searched, is_brief=False),
            n_folds=n_folds,
            step=self._step,
            n_resources=self._n_resources,
            previous_index=previous_indices.pop() if previous_indices else None,
        )
        self._current[identity].append(row.index)
        self._full_names[row.brief_name].add(row.full_name)
        self._fold_scores.append(_FoldScores(n_folds))
        self._rows.append(row)

    @property
    def last_index(self) -> int:
        """The index of the row that was added last."""
        return len(self._rows) - 1

    def record(self, index: int, fold: int, scores: Any, traceback: str | None) -> None:
        """Record a row's score or dict of scores on one fold, and the fit's error if it failed."""
        if isinstance(scores, dict):
            self._metrics = self._metrics or list(scores)
        else:
            scores = {_UNNAMED: scores}
        row = self._rows[index]
        means = self._fold_scores[index].add(fold, scores)
        errors = (*row.errors, _name_error(traceback)) if traceback else row.errors
        self._rows[index] = replace(row, n_finished=row.n_finished + 1, means=means, errors=errors)

    def finish(self, best_index: int | None) -> None:
        """Note that the search is complete, and which row it has chosen, if any."""
        self._best_index = best_index
        self._is_final = True

    def label(self, index: int) -> str:
        """Return a text that tells a row from all others, to name its curve."""
        row = self._rows[index]
        budget = f", {self._resource}={row.n_resources}" if self._resource else ""
        return f"#{index}: {self._name(row)}{budget}"

    def describe(self) -> dict[str, Any]:
        """Return a JSON-serializable snapshot of the ranking, for `fit.html` to render."""
        is_final = self._is_final
        best_index = self._best_index
        rows = list(self._rows)
        metrics = sorted(self._metrics, key=lambda metric: metric != self._refit_metric)
        metric, *other_metrics = metrics or [_UNNAMED]

        # A candidate is listed once: with the last budget at which it has a score, unless a
        # function has chosen another of its rows.
        replaced = {row.previous_index for row in rows if row.n_finished} - {best_index}
        scored = [row for row in rows if row.n_finished and row.index not in replaced]
        n_waiting = sum(not row.n_finished and row.previous_index is None for row in rows)

        def rank(row: _Row) -> tuple[float, ...]:
            score = _get_score(row.means, metric)
            has_no_score = math.isnan(score)
            is_partial = row.n_finished < row.n_folds
            loss = 0.0 if has_no_score else -score
            return row.index != best_index, has_no_score, -row.step, is_partial, loss, row.index

        failed = [row for row in scored if row.errors or math.isnan(_get_score(row.means, metric))]
        best = heapq.nsmallest(_MAX_ROWS, scored, key=rank)
        behind = (row for row in failed if rank(row) > rank(best[-1]))
        shown = best + heapq.nsmallest(_MAX_ROWS, behind, key=rank)
        description = {
            "metric": metric or self._single_metric,
            "resource": self._resource,
            "is_final": is_final,
            "has_best": best_index is not None,
            "is_chosen_by_function": self._is_chosen_by_function,
            "n_candidates": sum(row.previous_index is None for row in rows),
            "n_waiting": n_waiting,
            "n_failed": len(failed),
            "rows": [self._describe_row(row, metric, other_metrics) for row in shown],
        }
        return dict(plain_json(description))

    def _describe_row(self, row: _Row, metric: str, other_metrics: list[str]) -> dict[str, Any]:
        return {
            "index": row.index,
            "name": self._name(row),
            "n_resources": row.n_resources,
            "n_folds": row.n_folds,
            "n_finished": row.n_finished,
            "errors": row.errors,
            "score": _get_score(row.means, metric),
            "other_scores": {other: _get_score(row.means, other) for other in other_metrics},
        }

    def _name(self, row: _Row) -> str:
        is_ambiguous = len(self._full_names[row.brief_name]) > 1
        return row.full_name if is_ambiguous else row.brief_name


def _get_score(scores: Mapping[str, float], metric: str) -> float:
    return scores.get(metric, scores.get(_UNNAMED, math.nan))


def _name_error(traceback: str) -> str:
    """Return the type of a traceback's last error, without the message, which may quote data."""
    names = _ERROR_TYPE.findall(traceback)
    return str(names[-1].rpartition(".")[2]) if names else "an error"


def _format_parameters(parameters: Mapping[str, object], is_brief: bool) -> str:
    """Return a text such as "C=0.1, penalty='l2'"."""
    shortener = reprlib.Repr()
    shortener.maxstring = shortener.maxother = _BRIEF_CHARS if is_brief else _FULL_CHARS
    if not is_brief:
        shortener.maxlist = shortener.maxtuple = shortener.maxdict = _BRIEF_CHARS
    settings = []
    for name, given in parameters.items():
        value = given.item() if isinstance(given, np.generic) else given
        if is_brief and isinstance(value, float):
            value = float(f"{value:.4g}")
        settings.append(f"{name}={shortener.repr(value)}")
    return ", ".join(settings) or "no parameters"

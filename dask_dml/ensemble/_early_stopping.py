"""Early stopping for gradient boosting: the scores after each iteration, and which one was best.

A *curve* has one row for the baseline and one for each iteration. Its columns are the mean loss on
the training set and on the validation set, followed by the score on each. Higher scores are better,
and NaN stands for a value that is not available.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray
from sklearn.base import BaseEstimator, ClassifierMixin, RegressorMixin

from dask_dml._data.collections.base_dataset import Parties
from dask_dml._math import kernels
from dask_dml._math.loss.losses import Loss
from dask_dml._math.matrix.sampling import is_sampled
from dask_dml._utils.arrays import squeeze_outputs, take_optional
from dask_dml._utils.compat.sklearn import get_sign
from dask_dml._utils.typing import Array
from dask_dml.ensemble._block_state import BlockSamples
from dask_dml.ensemble._predictor import Trees
from dask_dml.metrics._plan import record_warnings
from dask_dml.metrics._ranking import ScoreGrid
from dask_dml.metrics._reductions import Metric
from dask_dml.metrics._scorer import (
    capture_samples,
    check_disclosure,
    get_scorer_metric,
    is_standard_scorer,
)

# As in scikit-learn, the training set is scored on a subsample of about this many samples.
_SCORED_TRAINING_ROWS = 10_000
_SUBSAMPLE_SEED = 7
# The columns of a curve.
LOSSES = slice(0, 2)
SCORES = slice(2, 4)

logger = logging.getLogger(__name__)


class _PrintUnlessConfigured(logging.Handler):
    """Writes records to stderr if the application has not configured logging."""

    def emit(self, record: logging.LogRecord) -> None:
        is_configured = logger.parent is not None and logger.parent.hasHandlers()
        if logging.lastResort and not is_configured:
            logging.lastResort.handle(record)


# This logger is used only with `verbose`, so its records are always wanted.
logger.setLevel(logging.INFO)
logger.addHandler(_PrintUnlessConfigured())


def select_scored_rows(samples: BlockSamples) -> tuple[NDArray[np.intp], NDArray[np.intp]]:
    """Return the indices of the samples for the training score and for the validation score."""
    fraction = _SCORED_TRAINING_ROWS / samples.n_total
    is_drawn = is_sampled(samples.first, len(samples.target), fraction, _SUBSAMPLE_SEED)
    return np.flatnonzero(is_drawn & samples.is_training), np.flatnonzero(samples.is_validation)


class _RawRegressor(RegressorMixin, BaseEstimator):
    """Stands in for the model when a scorer is called, and takes raw predictions for features."""

    def __init__(self, loss: Loss) -> None:
        self.loss = loss

    def predict(self, raw_predictions: Array) -> Array:
        return self.loss.inverse_link(raw_predictions)


class _RawClassifier(ClassifierMixin, BaseEstimator):
    """Like `_RawRegressor`, for a classifier."""

    def __init__(self, loss: Loss, classes: NDArray[Any]) -> None:
        self.loss = loss
        self.classes = classes
        self.classes_ = classes

    def decision_function(self, raw_predictions: Array) -> Array:
        return squeeze_outputs(raw_predictions)

    def predict_proba(self, raw_predictions: Array) -> Array:
        return self.loss.inverse_link(raw_predictions)

    def predict(self, raw_predictions: Array) -> NDArray[Any]:
        return np.asarray(self.classes_[self.predict_proba(raw_predictions).argmax(axis=1)])


@dataclass(frozen=True)
class BlockScorer:
    """Evaluates a scorer from `make_scorer` on the raw predictions that the blocks keep."""

    scorer: Any
    model: _RawRegressor | _RawClassifier
    metric: Metric
    grid: ScoreGrid | None = None  # If there is one, the summaries hold no single rows.

    @classmethod
    def create(cls, scorer: Any, loss: Loss, classes: NDArray[Any] | None) -> Self:
        """Wrap a scorer for a classifier of ``classes``, or for a regressor if they are None.

        The scorer is tried on a few made-up samples, which raises if it does not suit the model.
        """
        if classes is None:
            model: _RawRegressor | _RawClassifier = _RawRegressor(loss)
            y = np.array([0.5, 1.5, 2.5])
            raw_predictions = np.array([[0.6], [1.4], [2.1]])
        else:
            model = _RawClassifier(loss, classes)
            y = classes
            # One sample per class, predicted correctly. Two classes have a single output, which is
            # that of the second class.
            raw_predictions = np.eye(len(classes))[:, -loss.n_outputs :] - 0.5
        examples = capture_samples(scorer, model, raw_predictions, y)
        metric = get_scorer_metric(scorer)
        if is_standard_scorer(scorer):
            record_warnings(metric.from_rows, examples)
        return cls(scorer, model, metric.for_model(classes))

    def for_data(self, n_validation_rows: float, parties: Parties | None) -> Self:
        """Return a scorer whose summaries hold no rows, if these are many or belong to parties."""
        if parties is not None:
            check_disclosure(self.metric, self.scorer, parties)
            return replace(self, grid=ScoreGrid())
        if self.metric.discloses == "bins":
            grid = ScoreGrid.for_size(n_validation_rows, n_tables=self.model.loss.n_outputs)
            return replace(self, grid=grid)
        return self

    def summarize(self, samples: BlockSamples, raw_predictions: Array) -> dict[int, Any]:
        """Summarize a block's samples, under the keys `TRAINING` and `VALIDATION`.

        A set that has no samples here has no entry.
        """
        summaries: dict[int, Any] = {}
        for part, indices in zip(
            (kernels.TRAINING, kernels.VALIDATION), select_scored_rows(samples), strict=True
        ):
            if len(indices):
                summaries[part] = self._summarize_rows(samples, raw_predictions, indices)
        return summaries

    def _summarize_rows(
        self, samples: BlockSamples, raw_predictions: Array, indices: NDArray[np.intp]
    ) -> Any:
        """Return the summary of the samples at ``indices``."""
        y = samples.target[indices]
        raw = raw_predictions[:, indices].T
        if isinstance(self.model, _RawClassifier):
            y = self.model.classes_[y]
        weight = take_optional(samples.weight, indices)
        # Let the scorer turn raw predictions into its metric's input, such as labels.
        rows = capture_samples(self.scorer, self.model, raw, y)._replace(sample_weight=weight)
        if self.grid is not None:
            return self.metric.summarize_at_party(rows, self.grid)
        return self.metric.summarize(rows)

    def finish(self, summary: Any) -> float:
        """Return the score of the training or the validation set, from the sum of its summaries.

        The score is NaN if the set is empty, in which case ``summary`` is None.
        """
        if summary is None:
            return math.nan
        return get_sign(self.scorer) * float(self.metric.from_summaries(summary))


@dataclass(frozen=True)
class EarlyStopping:
    """Builds the curve of a fit, and decides when to stop and how many iterations to keep."""

    patience: int  # iterations without improvement before stopping; 0 disables early stopping
    tol: float
    is_tol_relative: bool
    # The rows of the curve for the iterations of an earlier fit, if this one is a warm start. They
    # may belong to other data, so they take no part in the decisions.
    initial_curve: Array
    has_validation_set: bool  # if not, the score of the training set is monitored
    verbose: int = 0
    score_name: str = ""  # empty if the score is the negative loss
    block_scorer: BlockScorer | None = None
    # For a scorer that needs the model itself, a function of its trees and baseline that returns
    # the two scores.
    score_model: Callable[[Trees, Array], tuple[float, ...]] | None = None

    def evaluate(self, losses: Array, summaries: Any, trees: Trees, baseline: Array) -> Array:
        """Return the next row of the curve: the training and validation losses, then the scores.

        Without a scorer, the scores are the negative losses. ``summaries`` is the sum of
        `BlockScorer.summarize` over the blocks.
        """
        scores: Any = -losses
        if self.block_scorer is not None:
            scores = [
                self.block_scorer.finish(summaries.get(n))
                for n in (kernels.TRAINING, kernels.VALIDATION)
            ]
        elif self.score_model is not None:
            scores = self.score_model(trees, baseline)
        return np.concatenate([losses, scores])

    def _get_monitored(self, curve: Array) -> Array:
        """Return the scores that guide stopping, from the start of this fit; NaN becomes -inf."""
        part = kernels.VALIDATION if self.has_validation_set else kernels.TRAINING
        scores = curve[len(self.initial_curve) :, SCORES][:, part]
        return np.asarray(np.where(np.isnan(scores), -np.inf, scores))

    def measure_progress(self, curve: Array) -> float:
        """Return by how much the last ``patience`` iterations improved on the score before them.

        The result is infinite if early stopping is off, or if there are too few iterations to tell.
        """
        n_scores = len(curve) - len(self.initial_curve)
        if not self.patience or n_scores <= self.patience:
            return math.inf
        before, *recent = self._get_monitored(curve)[-self.patience - 1 :].tolist()
        unit = abs(before) if self.is_tol_relative and 0.0 < abs(before) < math.inf else 1.0
        return float(max(recent) - before) / unit

    def find_best_iteration(self, curve: Array) -> int:
        """Return the number of iterations to keep, which is at least one.

        All are kept if early stopping is off, or if every score is NaN.
        """
        n_initial = len(self.initial_curve)
        scores = self._get_monitored(curve)
        n_skipped = 0 if n_initial else 1  # Without a warm start, the first row has no trees.
        candidates = scores[n_skipped:]
        if not self.patience or np.isneginf(candidates).all():
            return len(curve) - 1
        return n_initial + n_skipped + int(candidates.argmax())

    def describe_problem(self, curve: Array) -> str:
        """Say why the scores could not guide early stopping, or return "" if they could.

        The text continues a sentence that begins with "the score".
        """
        scores = self._get_monitored(curve)
        if self.patience and np.isneginf(scores).all():
            return (
                "is NaN in every iteration, so all trees are kept: check the scorer, and that the "
                "validation set has samples of each class"
            )
        could_stop = 0 < self.patience < len(scores)
        if could_stop and self.score_name and (scores == scores[0]).all():
            return (
                f"stayed at {scores[0]:.4g} for {len(scores) - 1} iterations, so the fit stopped "
                "at its start: raise n_iter_no_change, or use scoring='loss'"
            )
        return ""

    def log(self, curve: Array, max_iter: int) -> None:
        """Log the last row of the curve, if it is due."""
        n_iter = len(curve) - 1
        if self.verbose <= 0 or n_iter % self.verbose:
            return
        measures = ["loss", self.score_name] if self.score_name else ["loss"]
        names = [f"{part} {name}" for name in measures for part in ("training", "validation")]
        pairs = zip(names, curve[-1].tolist(), strict=False)
        values = [f"{name} {value:.6g}" for name, value in pairs if not math.isnan(value)]
        text = ", ".join(values) if values else "a custom loss has no value"
        logger.info("[%d/%d] %s", n_iter, max_iter, text)

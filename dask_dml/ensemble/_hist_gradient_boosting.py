"""Histogram-based gradient boosting, with the same parameters as scikit-learn's estimators."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import field, replace
from functools import partial, reduce
from itertools import combinations
from operator import add
from typing import Any, Literal, Self

import numpy as np
from numpy.typing import NDArray
from sklearn.utils.validation import check_is_fitted

from dask_dml._data.inputs import Rows, open_rows
from dask_dml._engine.data_summary import DataSummary, DataSummaryQuery, EncodeTarget
from dask_dml._engine.query import Block
from dask_dml._loss.losses import (
    DevianceLoss,
    Loss,
    RegressionLossName,
    make_log_loss,
    make_regression_loss,
)
from dask_dml._matrix.sampling import rank_rows
from dask_dml._utils.param_validation import (
    Count,
    NotNegative,
    OpenFraction,
    Positive,
    PositiveFraction,
    check_choice,
    with_parameters,
    wrong_argument,
)
from dask_dml._utils.threads import HelperThreads
from dask_dml._utils.typing import Array
from dask_dml.ensemble._base import TreeClassifier, TreeEstimator, TreeRegressor, round_mantissa
from dask_dml.ensemble._binning import Binner, bin_source
from dask_dml.ensemble._block_state import InitBlockState, Objective, TreeBlockState
from dask_dml.ensemble._booster import EnsembleSolver
from dask_dml.ensemble._predictor import Ensemble
from dask_dml.errors import DataError, IncompatibleError

# As in scikit-learn, `early_stopping="auto"` enables early stopping above this many samples.
_AUTO_EARLY_STOPPING_ROWS = 10_000
# For datasets of up to this many samples, the validation set has exactly the requested size. For
# larger ones, its size is approximate.
_MAX_EXACT_SPLIT_ROWS = 100_000
# Blocks keep a second, column-major copy of the binned data only if it is at most this large.
_MAX_COPY_BYTES = 2**28
# One tree may change a log or log-odds prediction by at most this much. The hessian of a rare class
# is so small that a full Newton step would overshoot, and the following steps would diverge.
_MAX_STEP = 2.0


@with_parameters
class BaseHistGradientBoosting(TreeEstimator):
    """Base class of the gradient boosting estimators.

    Parameters
    ----------
    learning_rate : float
        Shrinkage factor applied to the leaf values. Unlike in scikit-learn, one tree changes a
        log-odds or log prediction by at most 2, which keeps fits with rare classes from diverging.
    max_iter : int
        Maximum number of boosting iterations. Each adds one tree, or one tree per class in
        multiclass classification.
    l2_regularization : float
        L2 penalty on the leaf values.
    interaction_cst : {"pairwise", "no_interactions"}, sequence of sets of int, or None
        Interaction constraints: sets of feature indices that are allowed to interact in a tree.
        Features that are not listed form one additional set.
    subsample : float
        Fraction of the samples that is drawn for each iteration.
    early_stopping : "auto" or bool
        Whether to stop when the validation loss no longer improves. "auto" enables early stopping
        if there are more than 10,000 samples.
    scoring : "loss"
        Metric used for early stopping.
    validation_fraction : float, int or None
        Fraction or number of the samples to set aside as a validation set, unless ``X_val`` is
        passed to `fit`. If None, early stopping uses the training loss.
    n_iter_no_change : int
        Stop early if none of the last ``n_iter_no_change`` iterations has improved on the loss that
        was reached just before them.
    tol : float
        Minimum decrease in the loss that counts as an improvement.

    Attributes
    ----------
    n_trees_per_iteration_ : int
        1, or the number of classes if there are more than two.
    do_early_stopping_ : bool
    train_score_, validation_score_ : ndarray of shape (iterations + 1,)
        Negative mean loss on the training and validation sets, before the first iteration and after
        each one. Both are empty without early stopping. ``validation_score_`` is also empty if
        there is no validation set.
    """

    learning_rate: Positive = 0.1
    max_iter: Count = 100
    l2_regularization: NotNegative = 0.0
    interaction_cst: Any = None
    subsample: PositiveFraction = 1.0
    early_stopping: Literal["auto", True, False] = "auto"
    scoring: Literal["loss"] = "loss"
    validation_fraction: Positive | None = 0.1
    n_iter_no_change: Count = 10
    tol: NotNegative = 1e-7

    _fitted = ("train_score", "validation_score")
    _fitted_numbers = ("n_iter", "n_passes", "n_trees_per_iteration", "do_early_stopping")

    def fit(
        self,
        X: Any,
        y: Any = None,
        sample_weight: Any = None,
        *,
        X_val: Any = None,
        y_val: Any = None,
        sample_weight_val: Any = None,
    ) -> Self:
        """Fit the gradient boosting model.

        Parameters
        ----------
        X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
            Training data of shape (n, p). Missing values (NaN) are supported.
        y : array-like, dask array or Series of shape (n,); omit if X is a dataset
        sample_weight : array-like, dask array or Series of shape (n,), optional
        X_val, y_val, sample_weight_val : like X, y and sample_weight, optional
            Validation set for early stopping. It is binned and kept in the memory of this process,
            at one byte per value. A `Pipeline` does not apply its transformers to ``X_val`` unless
            it was created with ``transform_input=["X_val"]``.

        Returns
        -------
        self

        Raises
        ------
        DataError
            If the target has missing values, or values that are invalid for the loss.
        IncompatibleError
            If the arguments are incompatible with each other.
        """
        validation = None
        if X_val is not None or y_val is not None:
            if X_val is None:
                raise IncompatibleError("y_val is provided, but X_val was not provided")
            if not self.early_stopping:
                raise IncompatibleError(
                    "X_val and y_val are passed to fit while at the same time early_stopping is "
                    "False: set it to True or 'auto'"
                )
            validation = open_rows(X_val, y_val, sample_weight_val, argument="X_val")
            if y_val is None and validation.dataset is None:
                raise IncompatibleError("X_val is provided, but y_val was not provided")
        make_solver = partial(self._make_solver, validation)
        state, _ = self._grow(X, y, sample_weight, make_solver)
        self.n_trees_per_iteration_, self._curve = len(state.baseline), state.curve
        curve = -state.curve if self.do_early_stopping_ else np.empty((0, 2))
        self.train_score_, self.validation_score_ = curve[:, 0], curve[:, 1]
        if np.isnan(self.validation_score_).all():
            self.validation_score_ = np.empty(0)
        return self

    def _make_solver(
        self,
        validation: Rows | None,
        summary: DataSummary,
        initial: Ensemble,
        seed: int,
        helpers: HelperThreads,
    ) -> EnsembleSolver:
        encoder, mean = self._encode(summary)
        binner, loss, n_rows, fraction = initial.binner, self._get_loss(), summary.n_rows, 0.0
        stops: Any = self.early_stopping
        stops = self.do_early_stopping_ = (
            n_rows > _AUTO_EARLY_STOPPING_ROWS if stops == "auto" else bool(stops)
        )
        if stops and validation is None and self.validation_fraction is not None:
            fraction = _compute_exact_fraction(n_rows, self.validation_fraction, seed)
        blocks = tuple[Block, ...]()
        if stops and validation is not None:
            blocks = self._load_validation_set(validation, binner, encoder, summary)
        objective = Objective(
            loss,
            initial.baseline if len(initial.trees) else round_mantissa(loss.best_constant(mean)),
            binner.n_narrow,
            self.subsample,
            seed,
            has_column_major_copy=n_rows * binner.width <= _MAX_COPY_BYTES,
        )
        max_step = math.inf if loss.link == "identity" else _MAX_STEP
        parameters = self._tree_parameters(
            binner,
            loss.n_outputs,
            min_hessian_to_split=1e-3,
            l2_regularization=self.l2_regularization,
            learning_rate=self.learning_rate,
            max_leaf_value=max_step / self.learning_rate,
            feature_fraction=self.max_features,
            interaction_groups=self._get_interaction_groups(binner),
        )
        return EnsembleSolver(
            objective,
            parameters,
            encoder,
            InitBlockState(TreeBlockState, summary.row_chunks, fraction, seed),
            helpers,
            self.max_iter,
            initial.trees,
            getattr(self, "_curve", np.empty((0, 2))),  # A model loaded from disk has no curve.
            patience=self.n_iter_no_change if stops else 0,
            tol=self.tol,
            validation_blocks=blocks,
        )

    def _load_validation_set(
        self, rows: Rows, binner: Binner, encoder: EncodeTarget, summary: DataSummary
    ) -> tuple[Block, ...]:
        """Load and check the validation set, keeping only the binned form of its features."""
        rows.refuse_pinned("X_val")
        try:
            rows = self._open_rows(rows.X, rows.y, rows.sample_weight)
            raw = rows.source(self)
            self._check_width(len(raw.feature_names))
        except DataError as error:
            remedy = "Pipeline(transform_input=['X_val']) does this for X_val"
            raise DataError(f"X_val does not match X: {error}. {remedy}") from error
        source = bin_source(raw, binner)
        blocks = [Block(number, *load()) for number, load in enumerate(source.loaders())]
        val_summary = reduce(
            add, map(DataSummaryQuery(self._target_kind, source.feature_names), blocks)
        )
        if val_summary.weight <= 0.0:
            raise DataError("sample_weight_val is zero in every row: give some a positive weight")
        if unknown := sorted({*val_summary.classes.tolist()} - {*summary.classes.tolist()}):
            raise DataError(
                f"y_val has the classes {unknown}, which do not occur in y: add samples of these "
                "classes to X and y, or remove them from X_val and y_val"
            )
        self._check_target(val_summary)
        # As in scikit-learn, class weights are not applied to the validation set.
        encoder = replace(encoder, class_weight=None)
        init_step = InitBlockState(TreeBlockState, source.row_chunks, 1.0, 0)
        return tuple(block.after([encoder, init_step]) for block in blocks)

    def _get_interaction_groups(self, binner: Binner) -> tuple[frozenset[int], ...]:
        """Return `interaction_cst` as sets of feature indices, numbered as in the binned data."""
        given, n_columns = self.interaction_cst, len(binner.columns)
        if given is None:
            return ()
        if isinstance(given, str):
            given = combinations(range(n_columns), 2 if given == "pairwise" else 1)
        positions = {int(column): position for position, column in enumerate(binner.columns)}
        try:
            groups = [frozenset(positions[column] for column in group) for group in given]
        except (LookupError, TypeError):
            wanted = f"a list of groups of feature indices from 0 to {n_columns - 1}"
            raise wrong_argument(self, "interaction_cst", wanted) from None
        rest = frozenset(positions.values()).difference(*groups)
        return (*groups, rest) if rest else tuple(groups)

    def _check_arguments(self) -> None:
        super()._check_arguments()
        if isinstance(self.interaction_cst, str):
            check_choice(self, "interaction_cst", "pairwise", "no_interactions")

    def staged_predict(self, X: Any) -> Iterator[Any]:
        """Yield the predictions after each iteration, as arrays of shape (n,)."""
        check_is_fitted(self)
        yield from self._map_stages(X, *self._prediction())

    def _map_stages(
        self, X: Any, function: Callable[[Array], Any], dtype: Any, width: int = 0
    ) -> Iterator[Any]:
        """For each boosting iteration, yield ``function`` applied to the raw predictions so far.

        All iterations are computed together, in one pass over X.
        """
        apply = partial(_apply_to_stages, function, self._ensemble)
        stages = self._map_rows(apply, X, dtype, self.n_iter_ * max(width, 1))
        for i in range(self.n_iter_):
            yield stages[:, i * width : (i + 1) * width] if width else stages[:, i]


def _compute_exact_fraction(n_rows: int, wanted: float, seed: int) -> float:
    """Return a sampling fraction that makes the validation set come out at the requested size.

    `count_draws` selects a row if its hash, scaled to [0, 1), is below the fraction. We therefore
    pick a fraction that lies between two of the sorted hashes. ``wanted`` is either a fraction or a
    number of samples.
    """
    fraction = wanted if wanted < 1.0 else wanted / n_rows
    n_ranked = min(n_rows, _MAX_EXACT_SPLIT_ROWS)
    n_drawn = math.ceil(fraction * n_ranked)
    if n_drawn >= n_ranked:
        raise DataError(
            f"validation_fraction={wanted:g} leaves no rows for training, as there are only "
            f"{n_rows}: use more rows or a smaller fraction, or set early_stopping=False"
        )
    ranks = np.sort(rank_rows(np.arange(n_ranked), seed)).astype(np.float64)
    return float(ranks[n_drawn - 1 : n_drawn + 1].mean() / 2.0**64)


def _apply_to_stages(function: Callable[[Array], Any], ensemble: Ensemble, X: Any) -> NDArray[Any]:
    """Apply ``function`` to the raw predictions after each boosting iteration.

    The results are stacked side by side, so that there is one row per sample.
    """
    bins, n_outputs = ensemble.binner(X), len(ensemble.baseline)
    raw_predictions, stages = np.repeat(ensemble.baseline[:, None], len(bins), axis=1), []
    for first in range(0, len(ensemble.trees), n_outputs):
        stage_trees = ensemble.trees.take(first, first + n_outputs)
        stage_trees.add_predictions(bins, ensemble.binner.n_narrow, raw_predictions)
        stages.append(np.array(function(raw_predictions.T)).reshape(len(bins), -1))
    return np.hstack(stages)


@with_parameters
class HistGradientBoostingClassifier(BaseHistGradientBoosting, TreeClassifier):
    """Histogram-based gradient boosting for classification.

    Each tree reduces the log loss of the trees before it. Training is deterministic: the same data,
    parameters and seed give the same trees on any number of workers.

    Parameters
    ----------
    loss : "log_loss"

    Examples
    --------
    >>> from dask_dml.ensemble import HistGradientBoostingClassifier
    >>> X = [[x] for x in range(100)]
    >>> y = [x > 50 for x in range(100)]
    >>> model = HistGradientBoostingClassifier(max_iter=20).fit(X, y)
    >>> model.predict([[10], [90]]).tolist()
    [False, True]
    """

    loss: Literal["log_loss"] = field(default="log_loss", kw_only=False)

    _has_log_odds = True

    def _get_loss(self) -> Loss:
        return make_log_loss(len(self.classes_))

    def decision_function(self, X: Any) -> Any:
        """Return the raw predictions, of shape (n,), or (n, K) for K > 2 classes."""
        check_is_fitted(self)
        return self._map_raw_predictions(X, *self._decisions())

    def _decisions(self) -> tuple[Callable[[Array], Any], Any, int]:
        if len(self.classes_) <= 2:
            return partial(np.squeeze, axis=1), np.float64, 0
        return np.asarray, np.float64, len(self.classes_)

    def staged_decision_function(self, X: Any) -> Iterator[Any]:
        """Yield the result of `decision_function` after each iteration."""
        check_is_fitted(self)
        yield from self._map_stages(X, *self._decisions())

    def staged_predict_proba(self, X: Any) -> Iterator[Any]:
        """Yield the result of `predict_proba` after each iteration."""
        check_is_fitted(self)
        yield from self._map_stages(X, *self._probabilities())


@with_parameters
class HistGradientBoostingRegressor(BaseHistGradientBoosting, TreeRegressor):
    """Histogram-based gradient boosting for regression.

    Each tree reduces the loss of the trees before it. Training is deterministic: the same data,
    parameters and seed give the same trees on any number of workers.

    Parameters
    ----------
    loss : {"squared_error", "absolute_error", "poisson", "gamma", "quantile"}
        "poisson" and "gamma" are half the deviance of those distributions. They use a log link, so
        the prediction is the exponential of the sum of the trees.
    quantile : float or None
        Quantile to predict if ``loss="quantile"``, between 0 and 1. Other losses ignore it.

    Examples
    --------
    >>> from dask_dml.ensemble import HistGradientBoostingRegressor
    >>> X = [[x] for x in range(100)]
    >>> y = [1.0 if x < 50 else 3.0 for x in range(100)]
    >>> model = HistGradientBoostingRegressor(max_iter=20, learning_rate=0.5).fit(X, y)
    >>> model.predict([[10], [90]]).round(2).tolist()
    [1.0, 3.0]
    """

    loss: RegressionLossName = field(default="squared_error", kw_only=False)
    quantile: OpenFraction | None = None

    def _check_arguments(self) -> None:
        super()._check_arguments()
        if self.loss == "quantile" and self.quantile is None:
            raise IncompatibleError(
                f"{type(self).__name__}(loss='quantile') needs a quantile between 0 and 1, but "
                "quantile is None: set quantile=0.5 for the median"
            )

    def _get_loss(self) -> Loss:
        return make_regression_loss(self.loss, float(self.quantile or 0.0))

    def _check_target(self, summary: DataSummary) -> None:
        super()._check_target(summary)
        loss = self._get_loss()
        if isinstance(loss, DevianceLoss) and loss.is_log:
            summary.check_mean_target(f"{type(self).__name__}(loss={self.loss!r})", loss.power)

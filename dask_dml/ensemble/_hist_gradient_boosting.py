"""Gradient boosting of trees on binned columns, with the parameters of scikit-learn's."""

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
from dask_dml._engine.data_summary import Survey, SurveyQuery, TargetEncoder
from dask_dml._engine.query import Block
from dask_dml._loss.losses import (
    DevianceLoss,
    GammaLoss,
    LogisticLoss,
    MultinomialLoss,
    PinballLoss,
    PoissonLoss,
    SquaredLoss,
)
from dask_dml._matrix.sampling import rank_rows
from dask_dml._utils.param_validation import (
    Count,
    InnerShare,
    NotNegative,
    Positive,
    SomeShare,
    check_choice,
    with_parameters,
    wrong_argument,
)
from dask_dml._utils.threads import HelperThreads
from dask_dml._utils.typing import Array
from dask_dml.ensemble._base import TreeClassifier, TreeEstimator, TreeRegressor, round_off
from dask_dml.ensemble._binning import Binner, bin_source
from dask_dml.ensemble._block_state import GrowingRows, KeepRows, Objective
from dask_dml.ensemble._booster import EnsembleSolver
from dask_dml.ensemble._predictor import Ensemble, Link
from dask_dml.errors import DataError, IncompatibleError

_EARLY_ROWS = 10_000  # from which `early_stopping="auto"` holds rows out, as in scikit-learn
_RANKED_ROWS = 100_000  # up to which exactly the wanted number of rows is held out
# Largest table of bins of which blocks keep a second copy, by columns.
_COPIED_BYTES = 2**28
# Most that one tree adds to a logarithm or to log-odds. The loss of a rare class has so little
# curvature that a full Newton step overshoots, and the following ones diverge.
_LARGEST_STEP = 2.0


@with_parameters
class BaseHistGradientBoosting(TreeEstimator):
    """Base of the boosted trees.

    Parameters
    ----------
    learning_rate : float
        Factor on the values of all leaves. Unlike in scikit-learn, one tree changes log-odds and
        logarithms by at most 2, so that fits of rare classes do not diverge.
    max_iter : int
        Most iterations, each of which adds a tree, or one for each of several classes.
    l2_regularization : float
        Penalty on the squared values of leaves.
    interaction_cst : {"pairwise", "no_interactions"}, sequence of sets of int, or None
        Groups of columns, by number, that may act together in a tree. The columns in no group are
        one more group.
    subsample : float
        Share of the rows that is drawn for each iteration.
    early_stopping : "auto" or bool
        Whether to stop when held-out rows get no better; "auto" does so above 10,000 rows.
    scoring : "loss"
        Measure of progress.
    validation_fraction : float, int or None
        Share or number of the rows that are held out, unless `fit` is given some. With None, the
        loss of the rows from which trees grow decides when to stop.
    n_iter_no_change : int
        Iterations after which to stop if none of them was better than the one before them.
    tol : float
        Smallest fall of the loss that counts as better.

    Attributes
    ----------
    n_trees_per_iteration_ : int
        1, or the number of classes if there are more than two.
    do_early_stopping_ : bool
    train_score_, validation_score_ : ndarray of shape (iterations + 1,)
        Mean loss times -1, before the first iteration and after each one, of the rows from which
        trees grow and of those held out. Empty without early stopping or held-out rows.
    """

    learning_rate: Positive = 0.1
    max_iter: Count = 100
    l2_regularization: NotNegative = 0.0
    interaction_cst: Any = None
    subsample: SomeShare = 1.0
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
        """Grow the trees.

        Parameters
        ----------
        X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
            Rows of shape (n, p). Values may be missing (NaN).
        y : array-like, dask array or Series of shape (n,); left out with a dataset
        sample_weight : array-like, dask array or Series of shape (n,), optional
        X_val, y_val, sample_weight_val : like X, y and sample_weight, optional
            Rows that are held out for early stopping. Each of their values takes a byte of this
            process. A pipeline hands them over as they are, unless it has
            ``transform_input=["X_val"]``.

        Returns
        -------
        self

        Raises
        ------
        DataError
            If the target has missing values, or values that the loss cannot take.
        IncompatibleError
            If arguments do not go together.
        """
        held_out = None
        if X_val is not None or y_val is not None:
            if X_val is None:
                raise IncompatibleError("y_val is provided, but X_val was not provided")
            if not self.early_stopping:
                raise IncompatibleError(
                    "X_val and y_val are passed to fit while at the same time early_stopping is "
                    "False: set it to True or 'auto'"
                )
            held_out = open_rows(X_val, y_val, sample_weight_val, argument="X_val")
            if y_val is None and held_out.dataset is None:
                raise IncompatibleError("X_val is provided, but y_val was not provided")
        make_solver = partial(self._make_solver, held_out)
        state, _ = self._grow(X, y, sample_weight, make_solver)
        self.n_trees_per_iteration_, self._curve = len(state.baseline), state.curve
        curve = -state.curve if self.do_early_stopping_ else np.empty((0, 2))
        self.train_score_, self.validation_score_ = curve[:, 0], curve[:, 1]
        if np.isnan(self.validation_score_).all():
            self.validation_score_ = np.empty(0)
        return self

    def _make_solver(
        self,
        held_out: Rows | None,
        survey: Survey,
        first: Ensemble,
        seed: int,
        helpers: HelperThreads,
    ) -> EnsembleSolver:
        encoder, mean = self._encode(survey)
        binner, loss, n_rows, share = first.binner, self._find_loss(), survey.n_rows, 0.0
        stops: Any = self.early_stopping
        stops = self.do_early_stopping_ = n_rows > _EARLY_ROWS if stops == "auto" else bool(stops)
        if stops and held_out is None and self.validation_fraction is not None:
            share = _exact_share(n_rows, self.validation_fraction, seed)
        blocks = tuple[Block, ...]()
        if stops and held_out is not None:
            blocks = self._open_held_out(held_out, binner, encoder, survey)
        objective = Objective(
            loss,
            first.baseline if len(first.trees) else round_off(loss.best_constant(mean)),
            binner.n_narrow,
            self.subsample,
            seed,
            has_copy=n_rows * binner.width <= _COPIED_BYTES,
        )
        largest_step = math.inf if self._link == "identity" else _LARGEST_STEP
        parameters = self._tree_parameters(
            binner,
            loss.n_outputs,
            min_curvature=1e-3,
            penalty=self.l2_regularization,
            learning_rate=self.learning_rate,
            largest_value=largest_step / self.learning_rate,
            share_of_columns=self.max_features,
            groups=self._find_groups(binner),
        )
        return EnsembleSolver(
            objective,
            parameters,
            encoder,
            KeepRows(GrowingRows, survey.row_chunks, share, seed),
            helpers,
            self.max_iter,
            first.trees,
            getattr(self, "_curve", np.empty((0, 2))),  # a loaded model has none
            patience=self.n_iter_no_change if stops else 0,
            tol=self.tol,
            held_out=blocks,
        )

    def _open_held_out(
        self, rows: Rows, binner: Binner, encoder: TargetEncoder, survey: Survey
    ) -> tuple[Block, ...]:
        """Load the rows beside X, of which only the bins are kept."""
        rows.refuse_pinned("X_val")
        try:
            rows = self._open_rows(rows.X, rows.y, rows.sample_weight)
            raw = rows.source(self)
            self._check_width(len(raw.feature_names))
        except DataError as error:
            remedy = "Pipeline(transform_input=['X_val']) does this for X_val"
            raise DataError(f"X_val does not fit to X: {error}. {remedy}") from error
        source = bin_source(raw, binner)
        blocks = [Block(number, *load()) for number, load in enumerate(source.loaders())]
        found = reduce(add, map(SurveyQuery(self._target_kind, source.feature_names), blocks))
        if found.weight <= 0.0:
            raise DataError("sample_weight_val is zero in every row: give some a positive weight")
        if unknown := sorted({*found.classes.tolist()} - {*survey.classes.tolist()}):
            raise DataError(
                f"y_val has the classes {unknown}, which y does not have: add such rows to X and "
                "y, or leave them out of X_val and y_val"
            )
        self._check_target(found)
        # Held-out rows count without class weights, as in scikit-learn.
        encoder = replace(encoder, class_weight=None)
        keep = KeepRows(GrowingRows, source.row_chunks, 1.0, 0)
        return tuple(block.after([encoder, keep]) for block in blocks)

    def _find_groups(self, binner: Binner) -> tuple[frozenset[int], ...]:
        """Return `interaction_cst` with the places of columns among the bins."""
        given, n_columns = self.interaction_cst, len(binner.columns)
        if given is None:
            return ()
        if isinstance(given, str):
            given = combinations(range(n_columns), 2 if given == "pairwise" else 1)
        places = {int(column): place for place, column in enumerate(binner.columns)}
        try:
            groups = [frozenset(places[column] for column in group) for group in given]
        except (LookupError, TypeError):
            wanted = f"a list of groups of column numbers from 0 to {n_columns - 1}"
            raise wrong_argument(self, "interaction_cst", wanted) from None
        rest = frozenset(places.values()).difference(*groups)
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
        """Yield a function of the scores after each iteration; all are computed together."""
        apply = partial(_apply_to_stages, function, self._ensemble)
        found = self._map_rows(apply, X, dtype, self.n_iter_ * max(width, 1))
        for i in range(self.n_iter_):
            yield found[:, i * width : (i + 1) * width] if width else found[:, i]

    def _find_loss(self) -> Any:
        """Return the loss that trees lower; a classifier has its `classes_` by then."""
        raise NotImplementedError


def _exact_share(n_rows: int, wanted: float, seed: int) -> float:
    """Return the share by which `count_draws` draws a share or number of the rows."""
    share = wanted if wanted < 1.0 else wanted / n_rows
    n_ranked = min(n_rows, _RANKED_ROWS)
    n_drawn = math.ceil(share * n_ranked)
    if n_drawn >= n_ranked:
        raise DataError(
            f"validation_fraction={wanted:g} leaves no rows to grow trees from, as there are "
            f"{n_rows}: give more rows or a smaller fraction, or set early_stopping=False"
        )
    ranks = np.sort(rank_rows(np.arange(n_ranked), seed)).astype(np.float64)
    return float(ranks[n_drawn - 1 : n_drawn + 1].mean() / 2.0**64)


def _apply_to_stages(function: Callable[[Array], Any], ensemble: Ensemble, X: Any) -> NDArray[Any]:
    """Apply a function to the scores after each iteration, shape (n, iterations * width)."""
    bins, n_outputs = ensemble.binner(X), len(ensemble.baseline)
    scores, found = np.repeat(ensemble.baseline[:, None], len(bins), axis=1), []
    for first in range(0, len(ensemble.trees), n_outputs):
        own = ensemble.trees.take(first, first + n_outputs)
        own.add_predictions(bins, ensemble.binner.n_narrow, scores)
        found.append(np.array(function(scores.T)).reshape(len(bins), -1))
    return np.hstack(found)


@with_parameters
class HistGradientBoostingClassifier(BaseHistGradientBoosting, TreeClassifier):
    """Boosted trees that tell classes apart.

    Each tree lowers the log loss of those before it. The same rows, arguments and seed give the
    same trees on any number of workers.

    Parameters
    ----------
    loss : "log_loss"

    Examples
    --------
    >>> from dask_dml.ensemble import HistGradientBoostingClassifier
    >>> X = [[x] for x in range(100)]
    >>> model = HistGradientBoostingClassifier().fit(X, [x[0] > 50 for x in X])
    >>> model.predict([[10], [90]])
    array([False,  True])
    """

    loss: Literal["log_loss"] = field(default="log_loss", kw_only=False)

    _has_log_odds = True

    @property
    def _link(self) -> Link:
        return "logit"

    def _find_loss(self) -> Any:
        n_classes = len(self.classes_)
        return MultinomialLoss(n_classes) if n_classes > 2 else LogisticLoss()

    def decision_function(self, X: Any) -> Any:
        """Return the scores of rows (n,), or (n, K) for K > 2 classes."""
        check_is_fitted(self)
        return self._map_scores(X, *self._decisions())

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
    """Boosted trees that predict numbers.

    Each tree lowers the loss of those before it. The same rows, arguments and seed give the same
    trees on any number of workers.

    Parameters
    ----------
    loss : {"squared_error", "absolute_error", "poisson", "gamma", "quantile"}
        "poisson" and "gamma" are half the deviances of these distributions, and predictions are
        exponentials of the trees' sums.
    quantile : float or None
        Level that ``loss="quantile"`` predicts, between 0 and 1; other losses do not use it.

    Examples
    --------
    >>> from dask_dml.ensemble import HistGradientBoostingRegressor
    >>> X = [[x] for x in range(100)]
    >>> model = HistGradientBoostingRegressor("absolute_error").fit(X, [x[0] > 50 for x in X])
    >>> model.predict([[10], [90]]).round(2)
    array([0., 1.])
    """

    loss: Literal["squared_error", "absolute_error", "poisson", "gamma", "quantile"] = field(
        default="squared_error", kw_only=False
    )
    quantile: InnerShare | None = None

    def _check_arguments(self) -> None:
        super()._check_arguments()
        if self.loss == "quantile" and self.quantile is None:
            raise IncompatibleError(
                f"{type(self).__name__}(loss='quantile') needs a quantile between 0 and 1, and "
                "quantile is None: set quantile=0.5 for the median"
            )

    def _find_loss(self) -> Any:
        if self.loss == "quantile":
            level = float(self.quantile or 0.0)
            return PinballLoss(-level, 1.0 - level)
        return {
            "squared_error": SquaredLoss(),
            "absolute_error": PinballLoss(-1.0, 1.0),
            "poisson": PoissonLoss(),
            "gamma": GammaLoss(),
        }[self.loss]

    def _check_target(self, survey: Survey) -> None:
        super()._check_target(survey)
        loss = self._find_loss()
        if isinstance(loss, DevianceLoss) and loss.is_log:
            survey.check_mean_target(f"{type(self).__name__}(loss={self.loss!r})", loss.power)

    @property
    def _link(self) -> Link:
        return "log" if self.loss in ("poisson", "gamma") else "identity"

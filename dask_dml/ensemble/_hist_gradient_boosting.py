"""Histogram-based gradient boosting, with the same parameters as scikit-learn's estimators."""

from __future__ import annotations

import inspect
import math
from collections.abc import Iterator, Set
from copy import copy
from dataclasses import field, replace
from functools import partial
from itertools import combinations
from numbers import Integral
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Self, cast, get_args

import numpy as np
from sklearn.base import is_classifier
from sklearn.metrics import get_scorer
from sklearn.utils.validation import check_is_fitted

from dask_dml._call.runtime.supervision import supervised
from dask_dml._data.blocks.block_source import ArraySource, Source
from dask_dml._data.collections.conversion import unwrap_array
from dask_dml._data.collections.coordinates import check_same_coordinates
from dask_dml._data.collections.dask_frames import as_predictions
from dask_dml._data.inputs.rows import Rows, open_rows
from dask_dml._data.values.origins import Role
from dask_dml._data.values.targets import check_offset
from dask_dml._engine.data_summary import DataSummary, EncodeTarget
from dask_dml._engine.executor import Executor
from dask_dml._engine.query import Block
from dask_dml._engine.solver import SequentialSolver
from dask_dml._math.loss.losses import (
    CustomLoss,
    DevianceLoss,
    Loss,
    RegressionLossName,
    make_log_loss,
    make_regression_loss,
)
from dask_dml._math.matrix.sampling import rank_rows
from dask_dml._utils.arrays import take_optional
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.compat.sklearn import get_metric, is_passthrough_scorer, safe_indexing
from dask_dml._utils.objects import join_reprs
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
from dask_dml._utils.typing import Array
from dask_dml.core._divergence import has_diverged
from dask_dml.core._estimator import rollback_on_error
from dask_dml.core._validation_set import reading_validation_set, warn_of_first_round
from dask_dml.ensemble._base import (
    OutputTransform,
    TreeClassifier,
    TreeEstimator,
    TreeRegressor,
    bin_rows,
)
from dask_dml.ensemble._baseline import round_mantissa
from dask_dml.ensemble._binning import BinnedSummaryQuery, Binner
from dask_dml.ensemble._block_state import BlockSamples, InitBlockState
from dask_dml.ensemble._booster import (
    BoostingSettings,
    BoostingSolver,
)
from dask_dml.ensemble._early_stopping import (
    LOSSES,
    SCORES,
    BlockScorer,
    EarlyStopping,
    select_scored_rows,
)
from dask_dml.ensemble._foreign_names import (
    constructor_explains_foreign_names,
    explains_foreign_names,
    refuse_foreign_names,
)
from dask_dml.ensemble._gradients import (
    BoostingBlockState,
    BoostingObjective,
    InteractionGroups,
    SplitSettings,
)
from dask_dml.ensemble._holdout import TRAINING, VALIDATION, CountParts, list_unlearned_classes
from dask_dml.ensemble._predictor import Ensemble, Trees
from dask_dml.ensemble._solver import EnsembleState, TrainingSetup
from dask_dml.errors import DataError, DataWarning, FitError, IncompatibleError
from dask_dml.metrics._scorer import (
    check_scorers_at_parties,
    is_standard_scorer,
    list_scorer_names,
    resolve_scoring,
    uses_only_predictions,
)

if TYPE_CHECKING:
    from dask_dml._data.collections.dask_arrays import RowArray

# As in scikit-learn, `early_stopping="auto"` enables early stopping above this many samples.
_AUTO_EARLY_STOPPING_ROWS = 10_000
# For datasets of up to this many samples, the validation set has exactly the requested size. For
# larger ones, its size is approximate.
_MAX_EXACT_SPLIT_ROWS = 100_000
# Beyond this many samples, those of the validation set are not worth a second fit.
_AUTO_REFIT_ROWS = 100_000
# Smaller relative gains cost many trees, and mostly memorize what neighboring samples share.
_AUTO_TOL = 0.002
# A best iteration within so many of the first or the last is no peak.
_PEAK_MARGIN = 5


@with_parameters
class BaseHistGradientBoosting(TreeEstimator):
    """Base class of the gradient boosting estimators.

    Parameters
    ----------
    learning_rate : float
        Shrinkage factor applied to the leaf values. Unlike in scikit-learn, one tree changes a
        log-odds or log prediction by at most 2, which keeps fits with rare classes from diverging.
    max_leaf_nodes : int, "auto" or None
        Maximum number of leaves per tree. The leaves with the highest gain are split first. For n
        samples, "auto" is ``sqrt(n) / 4``, but from 4 to 63.
    max_iter : int
        Maximum number of boosting iterations. Each adds one tree, or one tree per class in
        multiclass classification.
    l1_regularization, l2_regularization : float
        L1 and L2 penalties on the leaf values.
    min_hessian_leaf : float
        Minimum sum of the weighted hessians in a leaf. For the Huber loss, its unit is the mean
        hessian.
    min_gain_to_split : float
        Minimum gain of a split. As in LightGBM, the gain is twice the decrease in the summed loss.
    max_features_per_tree : float
        Fraction of the features that is randomly sampled for each tree. `max_features` then samples
        from these for each split.
    max_thresholds : int or None
        Number of thresholds that are drawn at random for each numeric feature at each split. None
        tries all. A few give smoother predictions, and 1 gives extremely randomized trees.
    interaction_cst : {"pairwise", "no_interactions"}, sequence of sets of int, or None
        Interaction constraints: sets of feature indices that are allowed to interact in a tree.
        Features that are not listed form one additional set.
    subsample : float
        Fraction of the samples that is drawn for each iteration.
    early_stopping : "auto" or bool
        Whether to stop when the validation score no longer improves. As in LightGBM, and unlike in
        scikit-learn, only the trees up to the best iteration are kept. "auto" enables early
        stopping if ``X_val`` is passed to `fit`, or if there are more than 10,000 samples.
    scoring : str, callable or None
        Score for early stopping: "loss", the name of a scikit-learn scorer such as "roc_auc", or
        None for accuracy or R2. These are computed on the workers. A callable
        ``scorer(estimator, X, y)``, such as the result of `make_scorer`, needs the validation set
        in memory. Areas under curves and medians are computed from rounded values if the validation
        set has over a million raw predictions (samples times trees per iteration).
    validation_fraction : float, int or None
        Fraction or number of the samples to set aside as a validation set, unless ``X_val`` is
        passed to `fit`. If None, early stopping uses the training set. Unlike in scikit-learn, each
        sample is drawn on its own, so the size is approximate and the set is not stratified. If
        `TableVectorizer` was told of groups or a time, whole groups or the latest samples are.
    n_iter_no_change : int
        Stop early if none of the last ``n_iter_no_change`` iterations has improved on the score
        that was reached just before them.
    tol : float or "auto"
        Minimum increase in the score that keeps the fit going; "auto" is 0.2 % of the score. It
        plays no part in choosing the best iteration.
    refit : "auto" or bool
        Whether to fit again on all samples after early stopping has set some aside. "auto" does so
        for up to 100,000 samples, and always if the latest ones were set aside. The second fit has
        as many iterations for each sample as the first one ran. That is doubled if the score of a
        forecast has shown no peak, and for groups at most twice the best number. The scores cover
        only the first fit, and the history has the rounds of both.
    verbose : int
        If positive, log the losses and scores every this many iterations. The lines go to stderr,
        unless `logging` has been configured.

    Attributes
    ----------
    n_iter_, best_iteration_ : int
        Number of iterations whose trees are kept. A warm start continues from these.
    n_trees_per_iteration_ : int
        1, or the number of classes if there are more than two.
    do_early_stopping_ : bool
    train_score_, validation_score_ : ndarray of shape (iterations + 1,)
        The score before the first iteration and after each one, including those after the best.
        With ``scoring="loss"``, it is the negative mean loss. Other scores of the training set use
        a subsample of 10,000 samples. Both arrays are empty without early stopping, and
        ``validation_score_`` is also empty if there is no validation set.

    References
    ----------
    Friedman 2001, "Greedy function approximation: a gradient boosting machine"; Ke et al. 2017,
    "LightGBM: a highly efficient gradient boosting decision tree".
    """

    learning_rate: Positive = 0.1
    max_leaf_nodes: Count | Literal["auto"] | None = 31  # type: ignore[assignment]
    max_iter: Count = 100
    l1_regularization: NotNegative = 0.0
    l2_regularization: NotNegative = 0.0
    min_hessian_leaf: NotNegative = 1e-3
    min_gain_to_split: NotNegative = 0.0
    max_features_per_tree: PositiveFraction = 1.0
    max_thresholds: Count | None = None
    interaction_cst: Any = None
    subsample: PositiveFraction = 1.0
    early_stopping: Literal["auto", True, False] = "auto"
    scoring: Any = "loss"
    validation_fraction: Positive | None = 0.1
    n_iter_no_change: Count = 10
    tol: NotNegative | Literal["auto"] = 1e-7
    refit: Literal["auto", True, False] = False

    _loss_names: ClassVar[tuple[str, ...]]
    _fitted = ("train_score", "validation_score")
    _fitted_numbers = ("n_iter", "n_passes", "n_trees_per_iteration", "do_early_stopping")

    @property
    def best_iteration_(self) -> int:
        """Number of iterations whose trees are kept; the same as `n_iter_`."""
        check_is_fitted(self)
        return int(self.n_iter_)

    @explains_foreign_names
    @rollback_on_error
    def fit(
        self,
        X: Any,
        y: Any = None,
        sample_weight: Any = None,
        *,
        X_val: Any = None,
        y_val: Any = None,
        sample_weight_val: Any = None,
        offset: Any = None,
        offset_val: Any = None,
    ) -> Self:
        """Fit the gradient boosting model.

        Parameters
        ----------
        X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
            Training data of shape (n, p). Missing values (NaN) are supported.
        y : array-like, dask array or Series of shape (n,); omit if X is a dataset
        sample_weight : array-like, dask array or Series of shape (n,), optional
        X_val, y_val, sample_weight_val : like X, y and sample_weight, optional
            Validation set for early stopping. It is binned at one byte per value. If it is lazy, it
            stays on the workers. A `Pipeline` does not apply its transformers to ``X_val``: fit
            ``pipeline[:-1]`` first, and pass ``X_val=pipeline[:-1].transform(X_val)``.
        offset, offset_val : array-like, dask array or Series of shape (n,), optional
            A known term that is added to each sample's raw prediction, such as the logarithm of the
            exposure for ``loss="poisson"``. The model then needs an offset for prediction too. Not
            supported for more than two classes.

        Returns
        -------
        self

        Raises
        ------
        DataError
            If the target has missing values, or values that are invalid for the loss, or if the
            offset is not one finite number per sample.
        IncompatibleError
            If the arguments are incompatible with each other, or if a custom loss returns invalid
            gradients or hessians.
        FitError
            If the fit diverges, because `learning_rate` is too high.
        """
        self._check_arguments()
        check_same_coordinates(X=X, X_val=X_val)
        rows = self._open_training(X, y, sample_weight)
        rows = replace(rows, offset=unwrap_array(offset, "offset"))
        validation = self._open_validation_set(X_val, y_val, sample_weight_val, offset_val)
        if validation is not None and (offset is None) != (offset_val is None):
            raise IncompatibleError("with X_val, give both offset and offset_val, or neither")
        if validation is not None and offset_val is not None:
            validation.require_poolable("offset_val")
        self._check_scored_data(rows if validation is None else validation)

        solver, last_state, _, state = self._grow(
            rows,
            partial(self._make_solver, rows, validation),
            has_validation_set=validation is not None,
            offset=offset,
            validation_set=[X_val, y_val, sample_weight_val, offset_val],
        )
        if isinstance(solver, SequentialSolver):
            stopping = cast(BoostingSolver, solver.first_solver).stopping
            self._curve = np.full_like(last_state.curve, np.nan)  # That of the first is of no use.
        else:
            stopping = cast(BoostingSolver, solver).stopping
            self._curve = state.curve
            self.n_iter_ = stopping.find_best_iteration(state.curve)
        self._refuse_divergence(last_state.curve, len(stopping.initial_curve), self.n_iter_)
        self.n_trees_per_iteration_ = len(state.baseline)
        self._ensemble = self._truncate(self.n_iter_)
        # As in scikit-learn, only early stopping records scores. `_make_solver` has decided on it.
        train_score, validation_score = state.curve[:, SCORES].T.copy()
        has_validation_score = self.do_early_stopping_ and stopping.has_validation_set
        self.train_score_ = train_score if self.do_early_stopping_ else np.empty(0)
        self.validation_score_ = validation_score if has_validation_score else np.empty(0)
        if problem := stopping.describe_problem(state.curve):
            message = f"{type(self).__name__}(scoring={self.scoring!r}): the score {problem}"
            warn_at_call_site(message, DataWarning)
        elif has_validation_score and self.n_iter_ == 1 < state.n_iter:  # A refit keeps more.
            warn_of_first_round(self, has_given_set=validation is not None)
        return self

    def _refuse_divergence(self, curve: Array, n_initial: int, n_iter: int) -> None:
        """Raise if the kept trees have a far higher training loss than the start of the fit."""
        losses = curve[:, LOSSES][:, 0]
        # A warm start may have almost no loss, so the baseline counts as a start too.
        start_loss = float(np.fmax(losses[0], losses[n_initial]))
        loss = float(losses[n_iter])
        is_measured = not math.isnan(start_loss)  # A custom loss has no value.
        if is_measured and has_diverged(loss, start_loss):
            raise FitError(
                f"{type(self).__name__} has diverged: its training loss went from "
                f"{start_loss:.4g} to {loss:.4g}. Pass a learning_rate below "
                f"{min(self.learning_rate, 1.0):g}, or raise l2_regularization"
            )

    def _plan_refit(
        self,
        solver: BoostingSolver,
        training_fraction: float,
        roles: Set[Role],
        state: EnsembleState,
    ) -> BoostingSolver:
        """Return the solver for all samples, given the state in which early stopping has ended."""
        n_best = solver.stopping.find_best_iteration(state.curve)
        self._refuse_divergence(state.curve, 0, n_best)
        # A small validation set often peaks early by chance, and too few trees cost the most.
        n_iter = state.n_iter
        if roles == {"holdout"}:  # Far beyond the peak, trees only memorize the groups.
            n_iter = min(n_iter, 2 * n_best)
        elif roles == {"time"} and not _PEAK_MARGIN < n_best < n_iter - _PEAK_MARGIN:
            # What has changed since the training rows has hidden the peak.
            n_iter *= 2
        return solver.for_refit(math.ceil(n_iter / training_fraction), state.reason)

    def _get_validation_fraction(self, n_rows: int) -> float:
        wanted = self.validation_fraction
        if wanted is None or not self._wants_early_stopping(n_rows):
            return 0.0
        is_count = wanted >= 1.0
        return wanted / n_rows if is_count else wanted

    def _wants_early_stopping(self, n_rows: int) -> bool:
        if self.early_stopping == "auto":
            return n_rows > _AUTO_EARLY_STOPPING_ROWS
        return bool(self.early_stopping)

    def _open_validation_set(
        self, X: object, y: object, sample_weight: object, offset: object
    ) -> Rows | None:
        """Open ``X_val`` and the arguments that go with it, or return None if it is not given."""
        given = {"y_val": y, "sample_weight_val": sample_weight, "offset_val": offset}
        if X is None:
            for name, value in given.items():
                if value is not None:
                    raise IncompatibleError(f"{name} is provided, but X_val was not provided")
            return None
        if not self.early_stopping:
            raise IncompatibleError(
                "X_val and y_val are passed to fit while at the same time early_stopping is "
                "False: set it to True or 'auto'"
            )
        rows = open_rows(X, y, sample_weight, argument="X_val")
        if y is None and rows.dataset is None:
            raise IncompatibleError("X_val is provided, but y_val was not provided")
        return replace(rows, offset=unwrap_array(offset, "offset_val"))

    def _check_scored_data(self, rows: Rows) -> None:
        """Raise an error unless `scoring` can be evaluated on the rows of the validation set."""
        scorer = self._get_scorer()
        argument = f"{type(self).__name__}(scoring=<callable>)"
        if scorer is None or not self.early_stopping:
            return
        if rows.parties is not None:
            check_scorers_at_parties(self, scorer, rows.parties)
        if rows.is_lazy and not (uses_only_predictions(scorer) and is_standard_scorer(scorer)):
            raise IncompatibleError(
                f"{argument} needs the validation set in memory, but it is lazy: pass X_val and "
                "y_val in memory, or give scoring the name of a metric, such as 'roc_auc'"
            )
        if rows.offset is not None and not uses_only_predictions(scorer):
            raise IncompatibleError(
                f"{argument} would predict without the offset: use sklearn.metrics.make_scorer"
            )

    def _get_scorer(self) -> Any:
        """Return the scorer for early stopping, or None if the loss is used."""
        scoring = self.scoring
        if scoring is None or is_passthrough_scorer(scoring):
            scoring = "accuracy" if is_classifier(self) else "r2"
        if isinstance(scoring, str) and scoring == "loss":
            return None
        return get_scorer(resolve_scoring(scoring))

    def _make_solver(
        self, rows: Rows, validation: Rows | None, setup: TrainingSetup
    ) -> BoostingSolver | SequentialSolver:
        summary = setup.summary
        initial = setup.initial
        seed = setup.seed
        encoder, target_mean = self._encode(summary)
        binner = initial.binner
        loss = self._get_loss()
        self._check_offset(rows.offset, "fit")

        # The validation set is either given, or set aside from the training data.
        self.do_early_stopping_ = self._decide_early_stopping(
            summary.n_rows, has_validation_set=validation is not None
        )
        validation_fraction = 0.0
        if self.do_early_stopping_ and validation is None and self.validation_fraction is not None:
            validation_fraction = _compute_exact_fraction(
                summary.n_rows, self.validation_fraction, seed
            )
        training_fraction = 1.0 - validation_fraction
        unlearned_classes: tuple[int, ...] = ()
        if setup.has_holdout and validation_fraction:
            n_classes = len(self.classes_) if is_classifier(self) else 1
            counts = setup.run.run_query(CountParts(encoder, n_classes))
            unlearned_classes = list_unlearned_classes(counts)
            training_fraction = counts[TRAINING].sum() / counts.sum()
            validation_fraction = counts[VALIDATION].sum() / counts.sum()
        init_step = InitBlockState(
            BoostingBlockState,
            encoder=encoder,
            layout=binner.layout,
            row_chunks=summary.row_chunks,
            validation_fraction=validation_fraction,
            seed=seed,
            unlearned_classes=unlearned_classes,
        )
        n_validation_rows = validation_fraction * summary.n_rows
        validation_executor = None
        if validation is not None:
            validation_executor = self._load_validation_set(validation, encoder, setup)
            n_validation_rows = sum(validation_executor.source.row_chunks)

        has_weights = self._is_any_weighted(rows, validation, encoder)
        stopping = self._make_early_stopping(
            n_initial=len(initial.trees) // loss.n_outputs,
            has_validation_set=n_validation_rows > 0,
            has_weights=has_weights,
        )
        parties = rows.parties or (None if validation is None else validation.parties)
        if stopping.block_scorer is not None:
            block_scorer = stopping.block_scorer.for_data(n_validation_rows, parties)
            stopping = replace(stopping, block_scorer=block_scorer)
        has_scorer = stopping.score_name != ""  # Only early stopping has one.
        scorer_needs_model = has_scorer and stopping.block_scorer is None
        if scorer_needs_model:
            parts = self._select_scored_parts(
                rows, validation, init_step, setup.run.source, has_weights
            )
            stopping = replace(stopping, score_model=partial(self._score_trees, binner, parts))

        is_warm_start = len(initial.trees) > 0
        baseline = (
            initial.baseline if is_warm_start else round_mantissa(loss.best_constant(target_mean))
        )
        parameters = self._tree_parameters(setup)
        settings = self._make_settings(loss, binner, parameters.min_samples_leaf)
        objective = BoostingObjective(
            loss, baseline, subsample=self.subsample, seed=seed, scorer=stopping.block_scorer
        )
        solver = BoostingSolver(
            setup,
            parameters=parameters,
            init_step=init_step,
            max_iter=self.max_iter,
            objective=objective,
            settings=settings,
            stopping=stopping,
            validation=validation_executor,
        )
        roles = {origin.role for origin in rows.feature_origins if origin.chooses_validation}
        is_worth_it = "time" in roles or summary.n_rows <= _AUTO_REFIT_ROWS
        wants_refit = is_worth_it if self.refit == "auto" else self.refit
        if not (wants_refit and validation_fraction):
            return solver
        return SequentialSolver(solver, partial(self._plan_refit, solver, training_fraction, roles))

    def _is_any_weighted(self, rows: Rows, validation: Rows | None, encoder: EncodeTarget) -> bool:
        """Whether the classes, the training samples or the validation samples have weights."""
        has_weights = encoder.class_weight is not None
        for data in (rows, validation):
            if data is not None:
                _, weight = data.target_and_weight(self)
                has_weights |= weight is not None
        return has_weights

    def _make_settings(self, loss: Loss, binner: Binner, min_samples_leaf: int) -> BoostingSettings:
        splits = SplitSettings(
            l1_regularization=float(self.l1_regularization),
            l2_regularization=float(self.l2_regularization),
            min_samples_leaf=float(min_samples_leaf),
            min_gain=float(self.min_gain_to_split),
            tree_feature_fraction=float(self.max_features_per_tree),
            node_feature_fraction=float(self.max_features),
            max_thresholds=float(self.max_thresholds or math.inf),
            interaction_groups=self._get_interaction_groups(binner),
        )
        has_closed_form_baseline = isinstance(loss, DevianceLoss) or loss.link == "logit"
        return BoostingSettings(
            splits=splits,
            learning_rate=self.learning_rate,
            min_hessian_leaf=float(self.min_hessian_leaf),
            is_baseline_exact=has_closed_form_baseline and not self._has_offset,
        )

    def _count_max_leaves(self, n_rows: int) -> float:
        if self.max_leaf_nodes != "auto":
            return super()._count_max_leaves(n_rows)
        return min(max(math.isqrt(n_rows) // 4, 4), 63)

    def _decide_early_stopping(self, n_rows: int, has_validation_set: bool) -> bool:
        """Return whether to use early stopping. Raise if it is requested but has no score."""
        is_requested = has_validation_set or self.early_stopping not in ("auto", False)
        has_score = self._get_loss().has_value or self._get_scorer() is not None
        if has_score:
            return has_validation_set or self._wants_early_stopping(n_rows)
        if is_requested:
            raise IncompatibleError(
                f"{type(self).__name__}(loss=<function>) gives only gradients and hessians, so "
                "early stopping cannot use scoring='loss': set scoring to a metric, such as "
                "'neg_mean_absolute_error'"
            )
        return False

    def _make_early_stopping(
        self, n_initial: int, has_validation_set: bool, has_weights: bool
    ) -> EarlyStopping:
        """Return the `EarlyStopping` of a fit that starts with ``n_initial`` iterations.

        One is needed even if early stopping is off, because it also records and logs the losses.
        """
        # A model that was loaded from disk has no curve.
        unknown_curve = np.full((n_initial, SCORES.stop), np.nan)
        curve = getattr(self, "_curve", unknown_curve)[:n_initial]
        patience = self.n_iter_no_change if self.do_early_stopping_ else 0
        scorer = self._get_scorer()
        stopping = EarlyStopping(
            patience=patience,
            tol=_AUTO_TOL if self.tol == "auto" else self.tol,
            is_tol_relative=self.tol == "auto",
            initial_curve=curve,
            has_validation_set=has_validation_set,
            verbose=int(self.verbose),
        )
        if scorer is None:
            return stopping
        if self.do_early_stopping_:
            self._check_signature(scorer, has_weights)
        # A scorer that does not suit the model is refused even without early stopping.
        block_scorer = self._make_block_scorer(scorer) if uses_only_predictions(scorer) else None
        if not self.do_early_stopping_:
            return stopping
        name = self.scoring if isinstance(self.scoring, str) else "score"
        return replace(stopping, score_name=name, block_scorer=block_scorer)

    def _make_block_scorer(self, scorer: Any) -> BlockScorer:
        """Wrap a scorer for use on the blocks, or raise if it does not suit the model."""
        try:
            classes = self.classes_ if is_classifier(self) else None
            return BlockScorer.create(scorer, self._get_loss(), classes)
        except (AttributeError, ValueError) as error:
            problem = str(error).replace("_RawRegressor", "a regressor").rstrip(".")
            raise IncompatibleError(
                f"{type(self).__name__}(scoring={self.scoring!r}) cannot score this model: "
                f"{problem}. Choose a metric for this kind of target, or 'loss'"
            ) from error

    def _check_signature(self, scorer: Any, has_weights: bool) -> None:
        """Raise an error unless the scorer, or the metric in it, takes the arguments it gets."""
        metric = get_metric(scorer)
        weights = {"sample_weight": None} if has_weights else {}
        arguments = ["estimator", "X", "y"] if metric is None else ["y_true", "y_pred"]
        try:  # Nothing is called, so the names of the arguments can stand in for their values.
            inspect.signature(metric or scorer).bind_partial(*arguments, **weights)
        except TypeError as error:
            raise IncompatibleError(
                f"{type(self).__name__}(scoring={self.scoring!r}) is called with "
                f"({', '.join([*arguments, *weights])}), and fails: {error}. Wrap a metric in "
                "sklearn.metrics.make_scorer; with sample or class weights, choose one that "
                "takes sample_weight"
            ) from None

    def _select_scored_parts(
        self,
        rows: Rows,
        validation: Rows | None,
        init_step: InitBlockState,
        binned: Source,
        has_weights: bool,
    ) -> list[Rows | None]:
        """Return the training and the validation samples for a scorer that takes the model.

        Either is None if it is not available: no samples are taken from lazy ``rows``.
        """
        parts: list[Rows | None] = [None, validation]
        if rows.is_lazy:
            return parts
        assert isinstance(binned, ArraySource)
        y = np.ravel(rows.target_and_weight(self)[0])
        weight = binned.sample_weight
        # Treating all rows as one block selects the same samples as the blocks of the fit do.
        step = replace(init_step, row_chunks=(sum(init_step.row_chunks),))
        samples: BlockSamples = step(Block(0, X=None, y=y, sample_weight=weight)).samples
        for part, indices in enumerate(select_scored_rows(samples)):
            if len(indices):
                part_weight = take_optional(samples.weight, indices) if has_weights else None
                parts[part] = Rows(safe_indexing(rows.X, indices), y[indices], part_weight)
        return parts

    def _score_trees(
        self, binner: Binner, parts: list[Rows | None], trees: Trees, baseline: Array
    ) -> tuple[float, ...]:
        """Call the user's scorer on a copy of this model that has the trees so far.

        Returns one score for each of the ``parts``, which is NaN for a part that is None.
        """
        model = copy(self)
        model._ensemble = Ensemble(binner, trees, baseline)
        model.n_iter_ = len(trees) // len(baseline)
        scores = []
        for part in parts:
            if part is None:
                scores.append(math.nan)
                continue
            weights = {} if part.sample_weight is None else {"sample_weight": part.sample_weight}
            scores.append(float(self.scoring(model, part.X, part.y, **weights)))
        return tuple(scores)

    def _load_validation_set(
        self, rows: Rows, encoder: EncodeTarget, setup: TrainingSetup
    ) -> Executor:
        """Check the validation set, and return an executor for its binned blocks."""
        rows.disclose_bins("X_val")
        binner = setup.initial.binner
        opened, unbinned = self._open_validation_source(rows, setup)
        source, adapt = bin_rows(opened, unbinned, binner, self._get_loss().n_outputs)
        executor = adapt(setup.run.open_validation(source))
        with reading_validation_set("X_val, y_val, sample_weight_val, offset_val"):
            summary = executor.run_round(
                BinnedSummaryQuery(self._target_kind, source.feature_names)
            )
        self._check_validation_summary(summary.total, setup.summary)
        step = InitBlockState(
            BoostingBlockState,
            # As in scikit-learn, class weights are not applied to the validation set.
            encoder=replace(encoder, class_weight=None),
            layout=binner.layout,
            row_chunks=source.row_chunks,
            validation_fraction=1.0,
        )
        executor.derive(step)
        return executor

    def _open_validation_source(self, rows: Rows, setup: TrainingSetup) -> tuple[Rows, Source]:
        """Encode the validation set like the training data, and check that their features match."""
        with reading_validation_set("X_val, y_val, sample_weight_val, offset_val"):
            opened = self._open_rows(rows.X, rows.y, rows.sample_weight)
            unbinned = replace(opened, offset=rows.offset).source(self)
            self._feature_schema.check_width(len(unbinned.feature_names))
            return opened, setup.run.load_validation(unbinned)

    def _check_validation_summary(
        self, val_summary: DataSummary, training_summary: DataSummary
    ) -> None:
        """Raise an error if the validation set has no weight, or a target that is not valid."""
        if val_summary.weight <= 0.0:
            raise DataError("sample_weight_val is zero in every row: give some a positive weight")
        unknown = sorted(set(val_summary.classes.tolist()) - set(training_summary.classes.tolist()))
        if unknown:
            raise DataError(
                f"y_val has the classes {unknown}, which do not occur in y: add samples of these "
                "classes to X and y, or remove them from X_val and y_val"
            )
        self._check_target(val_summary)

    def _get_interaction_groups(self, binner: Binner) -> InteractionGroups | None:
        """Return `interaction_cst` as sets of feature indices, numbered as in the binned data."""
        if self.interaction_cst is None:
            return None
        groups = _parse_interaction_cst(self.interaction_cst, binner.n_features)

        # The binner reorders the features, and drops those that cannot be split.
        positions = {int(column): position for position, column in enumerate(binner.columns)}
        kept = [[positions[c] for c in group if c in positions] for group in groups]
        return InteractionGroups(
            starts=np.cumsum([0, *map(len, kept)], dtype=np.int64),
            features=np.array([feature for group in kept for feature in group], np.int64),
        )

    def _check_arguments(self) -> None:
        super()._check_arguments()
        if isinstance(self.interaction_cst, str):
            check_choice(self, "interaction_cst", "pairwise", "no_interactions")
        scoring = self.scoring
        loss = getattr(self, "loss")  # noqa: B009 - a field of the subclasses
        is_scoring_name = isinstance(scoring, str) and scoring in ("loss", *list_scorer_names())
        if not (scoring is None or callable(scoring) or is_scoring_name):
            expected = "'loss', a name from sklearn.metrics.get_scorer_names(), a callable or None"
            raise wrong_argument(self, "scoring", expected)
        is_loss_name = isinstance(loss, str) and loss in self._loss_names
        if not (callable(loss) or is_loss_name):
            names = join_reprs(self._loss_names)
            raise wrong_argument(self, "loss", f"{names} or a function", IncompatibleError)
        if self.refit and self.warm_start:
            raise IncompatibleError(
                f"{type(self).__name__}(refit={self.refit!r}) would replace the trees that "
                "warm_start=True keeps: set one of them to False"
            )
        if not isinstance(self.verbose, Integral):
            raise wrong_argument(self, "verbose", "an integer, the number of iterations per line")

    def set_params(self, **params: Any) -> Self:
        """Set parameters, as in scikit-learn."""
        refuse_foreign_names(self, params, ValueError)
        super().set_params(**params)
        return self

    def _truncate(self, n_iter: int) -> Ensemble:
        """Return the ensemble with only the trees of the first ``n_iter`` iterations."""
        ensemble = self._ensemble
        return replace(ensemble, trees=ensemble.trees.take(0, n_iter * len(ensemble.baseline)))

    def predict(self, X: Any, *, offset: Any = None) -> Any:
        """Predict the target.

        Parameters
        ----------
        X, offset : see `fit`

        Returns
        -------
        ndarray, dask Series or dask array of shape (n,)
            The most probable class for a classifier. For a regressor, the expected value, median or
            quantile, depending on the loss, or the raw prediction for a custom loss. A dask
            DataFrame gives a dask Series aligned with it.

        Raises
        ------
        IncompatibleError
            If the model was fitted with an offset, and none is given.
        """
        self._check_whole("predict alone")
        return as_predictions(self._map_raw_predictions(X, self._prediction(), offset), self)

    @supervised
    def score(
        self, X: Any, y: Any = None, sample_weight: Any = None, *, offset: Any = None
    ) -> float:
        """Return the accuracy of a classifier, or the R2 of a regressor; see `fit` for the data."""
        return self._score(X, y, sample_weight, partial(self.predict, offset=offset))

    def staged_predict(self, X: Any, *, offset: Any = None) -> Iterator[Any]:
        """Yield the predictions after each iteration, as arrays of shape (n,)."""
        self._check_whole("predict alone")
        yield from self._map_stages(X, offset, self._prediction())

    def _map_stages(self, X: object, offset: object, output: OutputTransform) -> Iterator[RowArray]:
        """For each iteration, yield the transformed raw predictions of the trees so far."""
        self._check_offset(offset, "predict")
        rows = self._open_rows(X)
        ensemble = self._ensemble
        n_outputs = self.n_trees_per_iteration_
        if rows.is_lazy:  # Each stage is a separate lazy prediction, from the first tree on.
            for n_iter in range(1, self.n_iter_ + 1):
                shorter = copy(self)
                shorter._ensemble = self._truncate(n_iter)
                yield shorter._map_raw_predictions(rows, output, offset)
            return

        # Data in memory is binned once, and each stage adds only its own trees.
        bins = self._map_rows(ensemble.binner, rows, np.uint8)
        n_rows = bins.shape[0]
        row_offsets = np.zeros(n_rows) if offset is None else check_offset(offset, n_rows)
        raw_predictions = ensemble.baseline[:, None] + row_offsets
        for first_tree in range(0, len(ensemble.trees), n_outputs):
            trees = ensemble.trees.take(first_tree, first_tree + n_outputs)
            trees.add_predictions(bins, ensemble.binner.layout, raw_predictions)
            yield np.array(output.function(raw_predictions.T))


def _compute_exact_fraction(n_rows: int, wanted: float, seed: int) -> float:
    """Return a sampling fraction that makes the validation set come out at the requested size.

    `is_sampled` selects a row if its hash, scaled to [0, 1), is below the fraction. We therefore
    pick a fraction that lies between two of the sorted hashes. ``wanted`` is either a fraction or a
    number of samples. Above `_MAX_EXACT_SPLIT_ROWS` rows, the size is only approximate.
    """
    is_count = wanted >= 1.0
    fraction = wanted / n_rows if is_count else wanted
    n_hashed = min(n_rows, _MAX_EXACT_SPLIT_ROWS)
    # Round first, so that a product such as 7.000000000000001 does not become 8.
    n_validation = math.ceil(round(fraction * n_hashed, 6))
    if n_validation >= n_hashed:
        raise DataError(
            f"validation_fraction={wanted:g} leaves no rows for training, as there are only "
            f"{n_rows}: use more rows or a smaller fraction, or set early_stopping=False"
        )
    if n_hashed < n_rows and is_count:  # A small count cannot be scaled down to the hashed rows.
        return fraction
    hashes = np.sort(rank_rows(np.arange(n_hashed), seed)).astype(np.float64)
    around_cutoff = hashes[n_validation - 1 : n_validation + 1]
    return float(around_cutoff.mean() / 2.0**64)


def _parse_interaction_cst(given: Any, n_columns: int) -> list[frozenset[int]]:
    """Validate `interaction_cst`, and return it as groups of columns of X."""
    if isinstance(given, str):
        given = combinations(range(n_columns), 2 if given == "pairwise" else 1)
    try:
        groups = [frozenset(group) for group in given]
    except TypeError:
        raise ValueError(
            "Interaction constraints must be a sequence of tuples or lists, got "
            f"interaction_cst={given!r}: give a list of groups of feature indices"
        ) from None
    listed = frozenset[int]().union(*groups)
    if not all(isinstance(c, Integral) and 0 <= int(c) < n_columns for c in listed):
        raise ValueError(
            "Interaction constraints must consist of integer indices in [0, n_features - 1] = "
            f"[0, {n_columns - 1}], specifying the position of features, got "
            f"interaction_cst={given!r}: use feature indices from 0 to {n_columns - 1}"
        )
    # The features that are not listed form one more group.
    groups.append(frozenset(range(n_columns)) - listed)
    return groups


@constructor_explains_foreign_names
@with_parameters
class HistGradientBoostingClassifier(BaseHistGradientBoosting, TreeClassifier):
    """Histogram-based gradient boosting for classification.

    Each tree reduces the log loss of the trees before it. Training is deterministic: the same data,
    parameters and seed give the same trees on any number of workers.

    Parameters
    ----------
    loss : "log_loss" or callable
        A function ``loss(y, raw_prediction)`` returns the gradient and the hessian of each sample,
        without its weight. It gets the class indices, shape (m,), and the log-odds, shape (m,) or
        (m, K) for K > 2 classes, of some samples at a time. The reported loss stays the log loss.

    Examples
    --------
    >>> from dask_dml.ensemble import HistGradientBoostingClassifier
    >>> X = [[x] for x in range(100)]
    >>> y = [x > 50 for x in range(100)]
    >>> model = HistGradientBoostingClassifier(max_iter=20).fit(X, y)
    >>> model.predict([[10], [90]]).tolist()
    [False, True]
    """

    loss: Any = field(default="log_loss", kw_only=False)

    _loss_names = ("log_loss",)
    _has_log_odds = True

    def _get_loss(self) -> Loss:
        log_loss = make_log_loss(len(self.classes_))
        return CustomLoss(self.loss, log_loss) if callable(self.loss) else log_loss

    def predict_proba(self, X: Any, *, offset: Any = None) -> Any:
        """Predict class probabilities, shape (n, K)."""
        self._check_whole("predict alone")
        return self._map_raw_predictions(X, self._probabilities(), offset)

    def decision_function(self, X: Any, *, offset: Any = None) -> Any:
        """Return the raw predictions, of shape (n,), or (n, K) for K > 2 classes."""
        self._check_whole("predict alone")
        return self._map_raw_predictions(X, self._decisions(), offset)

    def _decisions(self) -> OutputTransform:
        """Return how raw predictions become the result of `decision_function`."""
        if len(self.classes_) <= 2:
            return OutputTransform(partial(np.squeeze, axis=1))
        return OutputTransform(np.asarray, row_shape=(len(self.classes_),))

    def staged_decision_function(self, X: Any, *, offset: Any = None) -> Iterator[Any]:
        """Yield the result of `decision_function` after each iteration."""
        self._check_whole("predict alone")
        yield from self._map_stages(X, offset, self._decisions())

    def staged_predict_proba(self, X: Any, *, offset: Any = None) -> Iterator[Any]:
        """Yield the result of `predict_proba` after each iteration."""
        self._check_whole("predict alone")
        yield from self._map_stages(X, offset, self._probabilities())


@constructor_explains_foreign_names
@with_parameters
class HistGradientBoostingRegressor(BaseHistGradientBoosting, TreeRegressor):
    """Histogram-based gradient boosting for regression.

    Each tree reduces the loss of the trees before it. Training is deterministic: the same data,
    parameters and seed give the same trees on any number of workers.

    Parameters
    ----------
    loss : str or callable
        One of "squared_error", "absolute_error", "huber", "quantile", "poisson", "gamma" and
        "tweedie". The last three are half the deviance of those distributions. They use a log link,
        so the prediction is the exponential of the sum of the trees. With "absolute_error" and
        "quantile", a leaf's quantile is one of its residuals, rounded to about four digits, whereas
        scikit-learn interpolates between unweighted residuals.

        A function ``loss(y, raw_prediction)`` returns the gradient and the hessian of each sample,
        without its weight. It gets arrays of shape (m,) for some samples at a time. `predict` then
        returns the raw predictions, and early stopping needs another `scoring` than "loss".
    quantile : float or None
        Quantile to predict if ``loss="quantile"``, between 0 and 1.
    delta : float
        For ``loss="huber"``, the error beyond which the loss is linear, in the units of y.
    power : float
        For ``loss="tweedie"``, the variance is proportional to the mean to this power, from 1 to 2.

    Examples
    --------
    >>> from dask_dml.ensemble import HistGradientBoostingRegressor
    >>> X = [[x] for x in range(100)]
    >>> y = [1.0 if x < 50 else 3.0 for x in range(100)]
    >>> model = HistGradientBoostingRegressor(max_iter=20, learning_rate=0.5).fit(X, y)
    >>> model.predict([[10], [90]]).round(2).tolist()
    [1.0, 3.0]
    """

    loss: Any = field(default="squared_error", kw_only=False)
    quantile: OpenFraction | None = None
    delta: Positive = 1.0
    power: Positive = 1.5

    _loss_names = get_args(RegressionLossName)

    def _check_arguments(self) -> None:
        super()._check_arguments()
        if self.loss == "quantile" and self.quantile is None:
            raise IncompatibleError(
                f"{type(self).__name__}(loss='quantile') needs a quantile between 0 and 1, but "
                "quantile is None: set quantile=0.5 for the median"
            )
        if self.loss == "tweedie" and not 1.0 <= self.power <= 2.0:
            raise wrong_argument(self, "power", "from 1 (Poisson) to 2 (gamma)")

    def _get_loss(self) -> Loss:
        if callable(self.loss):
            return CustomLoss(self.loss)
        return make_regression_loss(
            self.loss,
            quantile=float(self.quantile or 0.0),
            delta=float(self.delta),
            power=float(self.power),
        )

    def _check_target(self, summary: DataSummary) -> None:
        super()._check_target(summary)
        loss = self._get_loss()
        if isinstance(loss, DevianceLoss) and loss.is_log:
            needs = "strictly positive y" if loss.power >= 2.0 else "non-negative y and sum(y) > 0"
            try:
                summary.check_mean_target(f"{type(self).__name__}(loss={self.loss!r})", loss.power)
            except DataError as error:
                raise DataError(f"loss={self.loss!r} requires {needs}. {error}") from None

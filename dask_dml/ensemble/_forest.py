"""Random forests: averages of trees grown on bootstrap samples and random feature subsets."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import field, replace
from functools import partial
from numbers import Integral, Real
from typing import Any, ClassVar, Literal, Self

import dask.array as da
import numpy as np
from numpy.typing import NDArray
from sklearn.base import is_classifier
from sklearn.utils.validation import check_is_fitted

from dask_dml._data.blocks.block_source import ArraySource, DaskSource
from dask_dml._data.collections.compute import compute, snapshot_function
from dask_dml._data.collections.dask_arrays import RowValues, map_row_blocks
from dask_dml._engine.data_summary import DataSummary, EncodeTarget
from dask_dml._math.loss.losses import BrierLoss, Loss, SquaredLoss
from dask_dml._math.matrix.operations import BlockMatrix
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.param_validation import (
    Count,
    Fraction,
    NotNegative,
    Zero,
    no_effect,
    with_parameters,
    wrong_argument,
)
from dask_dml._utils.typing import Array
from dask_dml.core._estimator import rollback_on_error
from dask_dml.ensemble._bagging import (
    CellFormat,
    FindTargetRange,
    ForestBlockState,
    ForestObjective,
    ForestSolver,
    ImpuritySettings,
    TargetRange,
    predict_out_of_bag,
)
from dask_dml.ensemble._base import (
    OutputTransform,
    TrainedEnsemble,
    TreeClassifier,
    TreeEstimator,
    TreeRegressor,
)
from dask_dml.ensemble._baseline import round_mantissa
from dask_dml.ensemble._binning import Binner
from dask_dml.ensemble._block_state import InitBlockState
from dask_dml.ensemble._grower import TreeParameters
from dask_dml.ensemble._solver import EnsembleSolver, TrainingSetup
from dask_dml.errors import DataError, DataWarning, IncompatibleError

_MAX_FEATURES_RULES = {"sqrt": math.sqrt, "log2": math.log2}
# Sums of weights and of targets are integers. Their expected totals stay below this, which leaves
# room for a bootstrap sample that is larger than expected.
_MAX_TOTAL = 2.0**56
_MIN_UNIT_EXPONENT = -400  # The square of a unit must not underflow.
# We warn if a bootstrap sample has fewer distinct samples than the square root of its size, by more
# than this margin.
_FEW_SAMPLES = 5
_MAX_SPREAD = float(np.finfo(np.float32).max)
_LOSS_RTOL = 1e-6  # the relative difference that rounding can cause


@with_parameters
class BaseForest(TreeEstimator):
    """Base class of the random forests.

    Parameters
    ----------
    n_estimators : int
        Number of trees.
    max_leaf_nodes : int or None
        Maximum number of leaves per tree. The leaves with the highest gain are split first. Unlike
        scikit-learn, this estimator has a limit by default, which bounds the size of the model and
        the network traffic on large datasets. A higher limit helps if the target has little noise.
    min_samples_split : int or float
        Minimum number or fraction of the samples that is required to split a node.
    min_samples_leaf : int or float
        Minimum number or fraction of the samples per leaf.
    min_weight_fraction_leaf : float
        Minimum fraction of the total sample weight per leaf.
    min_impurity_decrease : float
        Minimum decrease in the impurity, times the node's fraction of the total weight.
    ccp_alpha : 0.0
        Only 0.0 is supported. Use `max_leaf_nodes` to limit the size of the trees.
    max_features : "sqrt", "log2", int, float or None
        Number or fraction of the features that is sampled for each split. None uses all features.
        If all of those are constant in a node, more are sampled.
    bootstrap : bool
        Whether each tree is grown on a bootstrap sample instead of the whole dataset. Samples are
        drawn with a probability that is proportional to their weight.
    max_samples : int, float or None
        Expected size of each bootstrap sample, as a number or as a fraction of the total sample
        weight. None means the size of the training set.
    oob_score : bool or callable
        Whether to keep the out-of-bag predictions. A function ``metric(y, y_pred)`` is also used
        for `oob_score_`, and loads those predictions into memory.

    Attributes
    ----------
    oob_score_ : float
        Out-of-bag accuracy or R2, where each training sample is predicted only by the trees that
        did not see it. It is not weighted. It is cheap and therefore always computed, and is NaN if
        ``bootstrap`` is False, or after a warm start on other rows.

    References
    ----------
    Breiman 2001, "Random forests".
    """

    n_estimators: Count = field(default=100, kw_only=False)
    max_leaf_nodes: Count | None = 4096
    min_samples_split: Any = 2
    min_samples_leaf: Any = 1
    min_weight_fraction_leaf: Fraction = 0.0
    min_impurity_decrease: NotNegative = 0.0
    ccp_alpha: Zero = 0.0
    max_features: Any = 1.0
    bootstrap: bool = True
    max_samples: Any = None
    oob_score: Any = no_effect(False)
    n_jobs: Any = no_effect(None)

    _fitted_numbers = ("n_iter", "n_passes", "oob_score")
    _max_iter_name = "n_estimators"
    _equal_width_fraction = 0.4  # Deep trees would otherwise lump the largest values together.
    _oob_name: ClassVar[str]  # the attribute that holds the out-of-bag predictions
    _oob_loss = math.nan  # the out-of-bag loss of the last fit
    _target_range = TargetRange(-math.inf, math.inf)

    @rollback_on_error
    def fit(self, X: Any, y: Any = None, sample_weight: Any = None) -> Self:
        """Fit the forest.

        Parameters
        ----------
        X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
            Training data of shape (n, p). Missing values (NaN) are supported.
        y : array-like, dask array or Series of shape (n,); omit if X is a dataset
        sample_weight : array-like, dask array or Series of shape (n,), optional

        Returns
        -------
        self

        Raises
        ------
        DataError
            If the target has missing values.
        """
        self._check_arguments()
        is_warm_start = self._get_warm_start_ensemble() is not None
        if is_warm_start and self.n_iter_ == self.n_estimators:
            warn_at_call_site(
                "Warm-start fitting without increasing n_estimators does not fit new trees. Raise "
                "n_estimators, or set warm_start=False",
                UserWarning,
            )
        rows = self._open_training(X, y, sample_weight)
        if rows.pinned_columns is not None:
            raise IncompatibleError(
                f"{type(self).__name__} needs all columns of a row, but those of {rows.parties} "
                "may not be brought together: use HistGradientBoostingClassifier or "
                "HistGradientBoostingRegressor, or a linear model"
            )
        if callable(self.oob_score):
            rows.require_poolable("oob_score=<function>")
        training = self._grow(rows, self._make_solver)
        # Prediction adds up the trees, as in boosting. Dividing the leaf values by the number of
        # trees turns that sum into an average.
        trees = training.state.trees
        # With many classes, the values take most of the memory. Out-of-bag predictions need them.
        can_overwrite = trees.values.flags.writeable and not self.oob_score
        values = np.divide(
            trees.values, self.n_estimators, out=trees.values if can_overwrite else None
        )
        trees = replace(trees, values=values)
        self._ensemble = replace(self._ensemble, trees=trees)
        has_other_rows = is_warm_start and self._has_other_rows(training)
        if has_other_rows and self.oob_score:
            raise DataError(
                f"{type(self).__name__}(warm_start=True) got other rows than before, or another "
                "order, so it cannot tell which are out of bag for the earlier trees: set "
                "oob_score=False and evaluate on a test set, or set warm_start=False"
            )
        self._oob_loss, r2 = training.state.sums.tolist()
        self.oob_score_ = 1.0 - self._oob_loss if is_classifier(self) else r2
        if has_other_rows:
            self._oob_loss = math.inf  # No later warm start matches this either.
            self.oob_score_ = math.nan
        self.__dict__.pop(self._oob_name, None)  # out-of-bag predictions of an earlier fit
        if self.oob_score:
            self._keep_out_of_bag_predictions(training)
        self._check_bootstrap(training)
        return self

    def _make_solver(self, setup: TrainingSetup) -> ForestSolver:
        summary = setup.summary
        initial = setup.initial
        encoder, mean = self._encode(summary)
        n_outputs = self._get_loss().n_outputs
        binner = initial.binner
        if len(initial.trees):
            # This undoes the division by the number of trees at the end of the previous fit.
            unscaled = replace(initial.trees, values=initial.trees.values * self.n_iter_)
            setup = setup._replace(initial=replace(initial, trees=unscaled))
        target_range = self._learn_target_range(setup)
        min_samples_split = self._count_samples("min_samples_split", summary.n_rows)
        parameters = self._tree_parameters(setup, min_samples_split)
        objective = self._make_objective(setup, parameters, encoder, target_range)
        init_step = InitBlockState(ForestBlockState, encoder, binner.layout, summary.row_chunks)
        n_drawn_features = self._count_drawn_features(binner)
        # Of two classes, only the second has an output.
        prior = round_mantissa(mean[-n_outputs:])
        return ForestSolver(
            setup,
            parameters=parameters,
            init_step=init_step,
            max_iter=self._max_iter,
            objective=objective,
            n_features=n_drawn_features,
            prior=prior,
        )

    def _count_drawn_features(self, binner: Binner) -> int:
        """Return how many of the binned features each node draws."""
        # Constant features have been left out, so we draw the same fraction of the others. The
        # small term keeps a product such as 7.000000000000001 from being rounded up.
        fraction = self._count_features(binner.n_features) / binner.n_features
        return math.ceil(fraction * len(binner.columns) - 1e-9)

    def _learn_target_range(self, setup: TrainingSetup) -> TargetRange:
        """Return the range of the target in this fit; a classifier gets a placeholder.

        A regressor also records the range, which in a warm start includes that of the earlier fits.
        """
        if is_classifier(self):
            return TargetRange(lowest=0.0, highest=0.0)
        target_range = setup.run.executor.run_round(FindTargetRange()).total
        is_warm_start = len(setup.initial.trees) > 0
        # `+` gives the range that covers both.
        self._target_range = self._target_range + target_range if is_warm_start else target_range
        if not target_range.highest - target_range.lowest < _MAX_SPREAD:
            raise DataError(
                "y or sample_weight has values that are too large to compute with: rescale them"
            )
        return target_range

    def _make_objective(
        self,
        setup: TrainingSetup,
        parameters: TreeParameters,
        encoder: EncodeTarget,
        target_range: TargetRange,
    ) -> ForestObjective:
        """Decide how samples are drawn, and in which integer units they are summed."""
        summary = setup.summary
        data_weight = summary.weight
        if encoder.class_weight is not None:
            data_weight = float(summary.class_weight @ encoder.class_weight)
        data_weight = float(round_mantissa(data_weight))
        if self.bootstrap:  # Each draw has a weight of 1.
            tree_weight = float(self._count_bootstrap_samples(summary.n_rows, data_weight))
            weight_unit = 1.0
            rate = tree_weight / data_weight  # expected draws per unit of sample weight
        else:
            tree_weight = data_weight
            weight_unit = _choose_unit(data_weight)
            rate = 0.0

        n_classes = max(len(summary.classes), 2) if is_classifier(self) else 0
        spread = target_range.highest - target_range.lowest
        settings = ImpuritySettings(
            n_classes=n_classes,
            is_logarithmic=getattr(self, "criterion", "") in ("entropy", "log_loss", "poisson"),
            min_samples_split=float(parameters.min_samples_split),
            min_samples_leaf=float(parameters.min_samples_leaf),
            min_weight_leaf=self.min_weight_fraction_leaf * tree_weight,
            min_gain=self.min_impurity_decrease * tree_weight,
            weight_unit=weight_unit,
            target_unit=_choose_unit(spread * tree_weight),
            origin=target_range.lowest,
            has_rounded_weights=not self.bootstrap,
        )
        highest_class = max(n_classes - 1, 0)
        cell_format = CellFormat(
            class_bits=highest_class.bit_length(), count_bits=summary.n_rows.bit_length()
        )
        return ForestObjective(
            baseline=np.zeros(self._get_loss().n_outputs),
            n_trees=0,  # The solver sets this for each batch.
            seed=setup.seed,
            rate=rate,
            settings=settings,
            cell_format=cell_format,
        )

    def _keep_out_of_bag_predictions(self, training: TrainedEnsemble) -> None:
        """Set the attribute with the out-of-bag predictions, which is lazy for lazy data.

        If `oob_score` is a function, it is applied to them, and its result replaces `oob_score_`.
        """
        raw = _predict_raw_out_of_bag(training)
        output = self._probabilities() if is_classifier(self) else self._prediction()
        if isinstance(raw, np.ndarray):
            predictions = output.function(raw)
        else:
            predictions = map_row_blocks(output.function, raw, np.float64, output.row_shape)
        setattr(self, self._oob_name, predictions)
        if isinstance(raw, np.ndarray) and np.isnan(raw).any():
            warn_at_call_site(
                "Some inputs do not have OOB scores, because every tree was trained on them, so "
                f"{self._oob_name} has NaN for them: raise n_estimators",
                DataWarning,
            )
        if callable(self.oob_score):
            self.oob_score_ = self._call_oob_metric(training, predictions)

    def _call_oob_metric(self, training: TrainedEnsemble, predictions: RowValues) -> float:
        """Apply the function `oob_score` to the samples that have an out-of-bag prediction."""
        assert isinstance(training.source, ArraySource | DaskSource)
        y, y_pred = compute(training.source.y, predictions)
        has_votes = ~np.isnan(y_pred.reshape(len(y), -1)[:, 0])
        if is_classifier(self):
            y_pred = self.classes_[y_pred.argmax(axis=1)]
        return float(self.oob_score(y[has_votes], y_pred[has_votes]))

    def _has_other_rows(self, training: TrainedEnsemble) -> bool:
        """Whether the earlier trees had other rows, which shows in their out-of-bag loss."""
        assert isinstance(training.solver, ForestSolver)
        sums = training.solver.initial_sums
        # `_oob_loss` is still that of the previous fit, or NaN if that is unknown.
        if sums is None or math.isnan(self._oob_loss):
            return False
        return not math.isclose(sums.mean_loss, self._oob_loss, rel_tol=_LOSS_RTOL)

    def _check_bootstrap(self, training: TrainedEnsemble) -> None:
        """Warn if a few samples have so much weight that the others are hardly ever drawn."""
        has_weights = getattr(training.source, "sample_weight", None) is not None
        draws_by_weight = self.bootstrap and has_weights
        if not draws_by_weight or isinstance(self.max_samples, Integral):
            return
        trees = training.state.trees
        n_rows = sum(training.source.row_chunks)
        last_root = trees.roots[-1, 0]
        n_distinct = float(trees.weights[last_root])  # A node's "weight" is its number of samples.
        n_expected = n_rows * min(self.max_samples or 1.0, 1.0)
        # The square root is a lenient limit: with equal weights, most draws would be distinct.
        if n_distinct < math.sqrt(n_expected) - _FEW_SAMPLES:
            warn_at_call_site(
                f"a bootstrap sample has only {n_distinct:.0f} distinct samples out of {n_rows:,}, "
                "because sample_weight is so uneven, or max_samples is a fraction of a small total "
                "weight: limit the weights, give max_samples as a number, or set bootstrap=False",
                DataWarning,
            )

    def apply(self, X: Any) -> Any:
        """Return the index of the leaf that each sample reaches in each tree.

        Parameters
        ----------
        X : see `fit`

        Returns
        -------
        array of int64, shape (n, n_estimators)
            A tree's nodes are numbered from 0 in breadth-first order. Lazy if X is lazy.
        """
        check_is_fitted(self)
        return self._map_rows(self._ensemble.apply, X, np.int64, (len(self._ensemble.trees),))

    def _check_arguments(self) -> None:
        super()._check_arguments()
        # These conversions raise for invalid arguments, whatever the size of the data.
        self._count_features(1)
        self._count_bootstrap_samples(n_rows=1, weight=1.0)
        for name in ("min_samples_leaf", "min_samples_split"):
            self._count_samples(name, n_rows=1)
        if not (callable(self.oob_score) or isinstance(self.oob_score, bool | np.bool_)):
            raise wrong_argument(self, "oob_score", "True, False or a function")
        if self.max_samples is not None and not self.bootstrap:
            raise IncompatibleError(
                f"{type(self).__name__}(max_samples={self.max_samples}) needs bootstrap=True. "
                "`max_sample` cannot be set if `bootstrap=False`. Either switch to "
                "`bootstrap=True` or set `max_sample=None`."
            )
        if self.oob_score and not self.bootstrap:
            raise IncompatibleError(
                "Out of bag estimation only available if bootstrap=True: set it, or oob_score=False"
            )

    def _count_min_samples_leaf(self, n_rows: int) -> int:
        return self._count_samples("min_samples_leaf", n_rows)

    def _count_samples(self, name: str, n_rows: int) -> int:
        """Convert the parameter ``name``, a number or a fraction, to a number of samples."""
        wanted = getattr(self, name)
        if isinstance(wanted, Real):
            value = float(wanted)
            is_fraction = not isinstance(wanted, Integral) and 0.0 < value <= 1.0
            if is_fraction:
                return math.ceil(value * n_rows)
            if value >= 1.0 and value.is_integer():
                return int(value)
        raise wrong_argument(self, name, "an integer >= 1, or a number above 0 and at most 1")

    def _count_bootstrap_samples(self, n_rows: int, weight: float) -> int:
        """Return the expected size of a bootstrap sample, given the total sample weight."""
        wanted = self.max_samples
        if wanted is None:
            return n_rows
        if not (isinstance(wanted, Real) and 0.0 < float(wanted) < math.inf):
            raise wrong_argument(
                self, "max_samples", "an integer >= 1, a positive fraction or None"
            )
        return int(wanted) if isinstance(wanted, Integral) else max(int(float(wanted) * weight), 1)

    def _count_features(self, n: int) -> int:
        """Convert `max_features` to a number of features out of ``n``."""
        wanted: Any = self.max_features
        if wanted is None:
            return n
        if isinstance(wanted, str) and wanted in _MAX_FEATURES_RULES:
            return max(int(_MAX_FEATURES_RULES[wanted](n)), 1)
        is_count = isinstance(wanted, Integral)
        if is_count and wanted >= 1:
            return min(int(wanted), n)
        if isinstance(wanted, Real) and not is_count and 0.0 < float(wanted) <= 1.0:
            return max(int(float(wanted) * n), 1)
        expected = "an integer >= 1, a number above 0 and at most 1, 'sqrt', 'log2' or None"
        raise wrong_argument(self, "max_features", expected)


def _choose_unit(total: float) -> float:
    """Return a power of two such that ``total`` is less than `_MAX_TOTAL` times it.

    Values are rounded to multiples of this unit, so that they can be summed as integers.
    """
    _, exponent = math.frexp(total / _MAX_TOTAL)
    return math.ldexp(1.0, max(exponent, _MIN_UNIT_EXPONENT))


def _predict_raw_out_of_bag(training: TrainedEnsemble) -> Any:
    """Return the raw out-of-bag predictions of the training data, (n, K); lazy if the data is."""
    solver, state, source, _ = training
    assert isinstance(solver, EnsembleSolver)
    # With this query, a new block state predicts with all the finished trees.
    query = replace(solver.start_trees(state), last=None)
    if isinstance(source, ArraySource):
        return predict_out_of_bag(
            solver.init_step,
            query,
            number=0,
            bins=source.X,
            y=source.y,
            weight=source.sample_weight,
        )

    assert isinstance(source, DaskSource)
    (bins,) = source.parts
    chunks = source.y.chunks[0]
    step = replace(solver.init_step, row_chunks=chunks)
    predict = snapshot_function(partial(predict_out_of_bag, step, query))
    block_numbers = da.arange(len(chunks), chunks=1)
    weight_axes = None if source.sample_weight is None else "i"
    # Each argument is followed by its axes: i for samples, j for features and k for outputs.
    return da.blockwise(
        _predict_block, "ik",
        predict, None,
        block_numbers, "i",
        bins, "ij",
        source.y, "i",
        source.sample_weight, weight_axes,
        new_axes={"k": len(state.baseline)},
        adjust_chunks={"i": chunks},
        align_arrays=False,
        meta=np.empty((0, 0)),
    )  # fmt: skip


def _predict_block(
    predict: Callable[..., Array],
    number: NDArray[np.int64],
    bins: list[BlockMatrix],
    y: NDArray[Any],
    weight: Array | None,
) -> Array:
    """Unwrap the block's number and bins, which `blockwise` passes as sequences of one item."""
    return predict(int(number[0]), bins[0], y, weight)


def _clip_to_range(lowest: float, highest: float, raw_predictions: Array) -> Array:
    return np.asarray(np.clip(raw_predictions[:, 0], lowest, highest))


@with_parameters
class RandomForestClassifier(BaseForest, TreeClassifier):
    """A random forest classifier: independently grown trees that vote on the class.

    Training is deterministic: the same data, parameters and seed give the same trees on any number
    of workers.

    Parameters
    ----------
    criterion : {"gini", "entropy", "log_loss"}
        The impurity that splits reduce. "entropy" and "log_loss" are the same.
    class_weight : dict, "balanced", "balanced_subsample" or None
        Multiplier of the sample weights for each class. "balanced" gives every class the same total
        weight. Samples are drawn by weight, so "balanced_subsample" is the same.

    Attributes
    ----------
    n_classes_ : int
    oob_decision_function_ : ndarray or dask array of shape (n, K)
        With `oob_score`, the out-of-bag class probabilities of the training samples. They are NaN
        for a sample that every tree was trained on, are lazy for lazy data, and are not saved.

    Examples
    --------
    >>> from dask_dml.ensemble import RandomForestClassifier
    >>> X = [[x] for x in range(100)]
    >>> y = [x > 50 for x in range(100)]
    >>> model = RandomForestClassifier(n_estimators=10).fit(X, y)
    >>> model.predict([[10], [90]]).tolist()
    [False, True]
    """

    criterion: Literal["gini", "entropy", "log_loss"] = "gini"
    max_features: Any = "sqrt"

    _oob_name = "oob_decision_function_"
    _balanced_names = ("balanced", "balanced_subsample")

    @property
    def n_classes_(self) -> int:
        """Number of classes."""
        check_is_fitted(self)
        return len(self.classes_)

    def _get_loss(self) -> Loss:
        n_classes = len(self.classes_)
        return BrierLoss(n_classes if n_classes > 2 else 1)

    def predict_log_proba(self, X: Any) -> Any:
        """Predict class log-probabilities, shape (n, K)."""
        with np.errstate(divide="ignore"):
            return np.log(self.predict_proba(X))


@with_parameters
class RandomForestRegressor(BaseForest, TreeRegressor):
    """A random forest regressor: independently grown trees whose predictions are averaged.

    Training is deterministic: the same data, parameters and seed give the same trees on any number
    of workers.

    Parameters
    ----------
    criterion : {"squared_error", "friedman_mse", "poisson"}
        The impurity that splits reduce. "friedman_mse" gives the same splits as "squared_error",
        and "poisson" is the Poisson deviance.

    Attributes
    ----------
    oob_prediction_ : ndarray or dask array of shape (n,)
        With `oob_score`, the out-of-bag predictions of the training samples. They are NaN for a
        sample that every tree was trained on, are lazy for lazy data, and are not saved.

    Examples
    --------
    >>> from dask_dml.ensemble import RandomForestRegressor
    >>> X = [[x] for x in range(100)]
    >>> y = [1.0 if x < 50 else 3.0 for x in range(100)]
    >>> model = RandomForestRegressor(n_estimators=10).fit(X, y)
    >>> model.predict([[10], [90]]).round(2).tolist()
    [1.0, 3.0]
    """

    criterion: Literal["squared_error", "friedman_mse", "poisson"] = "squared_error"

    _oob_name = "oob_prediction_"

    def _get_loss(self) -> Loss:
        return SquaredLoss()

    def _check_target(self, summary: DataSummary) -> None:
        super()._check_target(summary)
        if self.criterion == "poisson":
            summary.check_mean_target(f"{type(self).__name__}(criterion='poisson')", power=1.0)

    def _prediction(self) -> OutputTransform:
        # Rounding errors could take the average of the trees just outside the range of the target.
        target_range = self._target_range
        return OutputTransform(partial(_clip_to_range, target_range.lowest, target_range.highest))

    def _state(self) -> dict[str, Any]:
        target_range = [self._target_range.lowest, self._target_range.highest]
        return super()._state() | {"target_range": target_range}

    def _restore(self, state: dict[str, Any]) -> None:
        super()._restore(state)
        lowest, highest = state.get("target_range", (-math.inf, math.inf))
        self._target_range = TargetRange(float(lowest), float(highest))

"""Base classes of the tree ensembles: common parameters, training on binned data, prediction."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from os import PathLike
from typing import Any, ClassVar, cast

import numpy as np
from numpy.typing import NDArray
from sklearn.base import ClassifierMixin, RegressorMixin, is_classifier
from sklearn.metrics import accuracy_score, r2_score
from sklearn.utils import check_random_state
from sklearn.utils.validation import check_is_fitted

from dask_dml._compat.sklearn import check_monotonic_cst
from dask_dml._data.block_source import ArraySource, Source
from dask_dml._data.columns.category_codes import (
    FrameCategories,
    detect_categorical_features,
    get_table_meta,
)
from dask_dml._data.conversion import compute_columns
from dask_dml._data.dask_frames import as_predictions
from dask_dml._data.inputs import Rows, open_rows
from dask_dml._data.targets import TargetKind
from dask_dml._engine.data_summary import DataSummary, DataSummaryQuery, EncodeTarget
from dask_dml._engine.query import Block
from dask_dml._loss.losses import Link, Loss
from dask_dml._utils.param_validation import (
    BinCount,
    Count,
    PositiveFraction,
    no_effect,
    with_parameters,
)
from dask_dml._utils.serialization import get_fields
from dask_dml._utils.threads import HelperThreads
from dask_dml._utils.typing import Array
from dask_dml.core._estimator import Estimator, RunParameters, WeightedClasses, rollback_on_error
from dask_dml.ensemble._binning import Binner, SampledRows, SampleRows, bin_source
from dask_dml.ensemble._booster import EnsembleSolver, EnsembleState
from dask_dml.ensemble._grower import TreeParameters
from dask_dml.ensemble._onnx import write_onnx
from dask_dml.ensemble._predictor import Ensemble, Trees
from dask_dml.ensemble._shap import (
    compute_expected_value,
    compute_feature_importances,
    compute_shap_values,
)
from dask_dml.errors import DataError, IncompatibleError

# The target must fit in float32, because gradients are stored with that dtype.
_MAX_TARGET = float(np.finfo(np.float32).max)


@with_parameters
class TreeEstimator(RunParameters, Estimator):
    """Base class of the tree ensembles.

    Parameters
    ----------
    max_leaf_nodes : int or None
        Maximum number of leaves per tree. The leaves with the highest gain are split first.
    max_depth : int or None
        Maximum number of splits on the path from the root to a leaf.
    min_samples_leaf : int
        Minimum number of samples per leaf.
    max_features : float
        Fraction of the features that is randomly sampled for each split.
    max_bins : int
        Maximum number of bins per numeric feature, at most 255.
    categorical_features : "from_dtype", array-like of bool, int or str, or None
        The categorical features, given as a boolean mask, as indices or as names. By default, these
        are the DataFrame columns of dtype category, or the categorical columns of a dataset. A
        feature may have up to 65,535 categories. Categories not seen in `fit` are treated as
        missing.
    monotonic_cst : array-like of int of shape (p,), dict or None
        Monotonic constraint of each feature: 1 for increasing, -1 for decreasing and 0 for none. A
        dict maps feature names to constraints. Not supported for multiclass classification.
    warm_start : bool
        Whether to keep the trees of the previous fit and only grow the additional ones.
    random_state : int, RandomState or None
        Seed for all random sampling. None is the same as 0, so fits are deterministic by default.

    Attributes
    ----------
    is_categorical_ : ndarray of bool of shape (p,), or None
        Mask of the categorical features, or None if there are none.
    """

    max_leaf_nodes: Count | None = 31
    max_depth: Count | None = None
    min_samples_leaf: Count = 20
    max_features: PositiveFraction = 1.0
    max_bins: BinCount = 255
    categorical_features: Any = "from_dtype"
    monotonic_cst: Any = None
    warm_start: bool = False
    random_state: Any = None
    verbose: Any = no_effect(0)

    _fitted = tuple[str, ...]()
    _fitted_numbers = tuple[str, ...](("n_iter", "n_passes"))
    # The name of the constructor parameter that sets the number of iterations.
    _max_iter_name: ClassVar[str] = "max_iter"

    def _get_loss(self) -> Loss:
        """Return the loss to minimise. In a classifier, `classes_` is set before this is called."""
        raise NotImplementedError

    @property
    def _link(self) -> Link:
        """The link function. Raw predictions and SHAP values are on its scale, such as log-odds."""
        return self._get_loss().link

    @property
    def feature_importances_(self) -> Array:
        """Each feature's fraction of the total gain of all splits, shape (p,)."""
        check_is_fitted(self)
        return compute_feature_importances(self._ensemble)

    @property
    def expected_value_(self) -> Any:
        """Mean raw prediction on the training data: a scalar, or shape (K,) for K > 2 classes."""
        check_is_fitted(self)
        expected = compute_expected_value(self._ensemble)
        return expected[0] if len(expected) == 1 else expected

    def shap_values(self, X: Any) -> Any:
        """Compute SHAP values: the contribution of each feature to each raw prediction.

        A sample's SHAP values and `expected_value_` add up to its raw prediction. Raw predictions
        are log-odds for gradient boosting classifiers, vote fractions for random forest
        classifiers, and logarithms for ``loss="poisson"`` and ``"gamma"``. With more than two
        classes, the vote fractions must be divided by their sum to give probabilities.

        Parameters
        ----------
        X : see `fit`

        Returns
        -------
        array of shape (n, p), or (n, p, K) for K > 2 classes
            The result is lazy if X is lazy.

        Examples
        --------
        The values can be plotted with the shap package::

            values = shap.Explanation(model.shap_values(X), model.expected_value_, X.to_numpy(),
                                      feature_names=[*X.columns])
            shap.plots.beeswarm(values)
        """
        check_is_fitted(self)
        shape: tuple[int, ...] = self.n_features_in_, len(self._ensemble.baseline)
        shape = shape[:1] if shape[1] == 1 else shape
        return self._map_rows(partial(_explain, self._ensemble, shape), X, np.float64, shape)

    def to_onnx(self, path: str | PathLike[str]) -> None:
        """Export the model to an ONNX file, for prediction from other languages and runtimes.

        The ONNX model has one input, ``X``: float64 of shape (n, p), with NaN for missing values.
        For a categorical DataFrame column, pass each value's zero-based index in that column's list
        of categories. These lists are stored in the file's metadata under ``categories``.
        Regressors output ``predictions`` of shape (n,).
        Classifiers output ``labels`` of shape (n,) and ``probabilities`` of shape (n, K).
        Predictions and probabilities are float32, as ONNX requires.

        Raises
        ------
        ModuleNotFoundError
            If the onnx package is not installed.
        """
        check_is_fitted(self)
        classes = getattr(self, "classes_", None)
        names, category_names = self._column_names(), self._categories.names
        write_onnx(path, self._ensemble, self._link, classes, names, category_names)

    def _state(self) -> dict[str, Any]:
        state = super()._state()
        trees = {name: getattr(self._ensemble.trees, name) for name in vars(Trees.none())}
        for name, values in trees.items():
            if values.dtype == np.int64:  # Most values are small, so a narrower dtype saves space.
                trees[name] = values.astype(np.min_scalar_type(int(values.max(initial=0))))
        return state | {
            "baseline": self._ensemble.baseline,
            "bins": get_fields(self._ensemble.binner),
            "trees": trees,
            "is_categorical": self.is_categorical_,
            "categories": {column: [*names] for column, names in self._categories.names.items()},
        }

    def _restore(self, state: dict[str, Any]) -> None:
        super()._restore(state)
        trees = {
            name: state["trees"][name].astype(v.dtype) for name, v in vars(Trees.none()).items()
        }
        self._ensemble = Ensemble(Binner(**state["bins"]), Trees(**trees), state["baseline"])
        self.is_categorical_ = state["is_categorical"]
        self._categories = FrameCategories(state["categories"])

    @rollback_on_error
    def _grow(
        self,
        X: Any,
        y: Any,
        sample_weight: Any,
        make_solver: Callable[[DataSummary, Ensemble, int, HelperThreads], EnsembleSolver],
    ) -> tuple[EnsembleState, DataSummary]:
        """Grow the trees, and set the fitted attributes that all ensembles share.

        ``make_solver`` is called with four arguments: summary statistics of the data, the ensemble
        to add trees to, a seed, and the thread pool that searches for splits.
        """
        self._check_arguments()
        with self._track_call() as call:
            call.begin("learning the columns")
            return self._grow_trees(open_rows(X, y, sample_weight), make_solver)

    def _grow_trees(
        self,
        rows: Rows,
        make_solver: Callable[[DataSummary, Ensemble, int, HelperThreads], EnsembleSolver],
    ) -> tuple[EnsembleState, DataSummary]:
        initial = self._get_warm_start_ensemble()
        seed = int(check_random_state(self.random_state or 0).randint(np.iinfo(np.int32).max // 2))
        table = get_table_meta(rows.X)
        if initial is None:
            self.is_categorical_ = detect_categorical_features(
                rows.X, rows.names, self.categorical_features
            )
            self._categories = FrameCategories.learn(table, self.is_categorical_)
        else:
            self._check_names(table)
        raw = replace(rows, X=self._categories.encode(rows.X)).source(self)
        if initial is None:
            initial = Ensemble(self._learn_bins(raw, seed), Trees.none(), np.empty(0))
        n_columns = len(initial.binner.columns)
        self._set_columns(Rows(table), n_columns)
        self._check_width(len(raw.feature_names))
        with self._open_run(BlockedRows(table, blocks=bin_source(raw, initial.binner))) as opened:
            if not opened.executor.is_resident:
                gigabytes = sum(opened.source.block_nbytes) / 1e9
                raise IncompatibleError(
                    f"{type(self).__name__} keeps all binned rows in memory, which takes "
                    f"{gigabytes:.3g} GB and is more than is available: add workers or memory, or "
                    "fit on a sample of the rows"
                )
            query = DataSummaryQuery(self._target_kind, opened.source.feature_names)
            summary = opened.summarise(query)
            with closing(HelperThreads()) as helpers:
                solver = make_solver(summary.total, initial, seed, helpers)
                spec = opened.describe("trees", type(solver.objective.loss).__name__)
                # With `tol=0`, reaching `max_iter` counts as a normal end, not as a failure to
                # converge. The estimator's own `tol` only controls early stopping.
                spec = replace(spec, n_columns=n_columns, tol=0.0)
                state: EnsembleState
                state, self.n_passes_ = opened.train(solver, spec, summary)
        self.n_features_in_, self.n_iter_ = n_columns, state.n_iter
        self._ensemble = replace(initial, trees=state.trees, baseline=state.baseline)
        return state, summary.total

    @property
    def _max_iter(self) -> int:
        return int(getattr(self, self._max_iter_name))

    def _get_warm_start_ensemble(self) -> Ensemble | None:
        """Return the previously fitted ensemble if this fit is a warm start, and otherwise None."""
        if not (self.warm_start and hasattr(self, "_ensemble")):
            return None
        if self.n_iter_ > self._max_iter:
            raise IncompatibleError(
                f"{self._max_iter_name}={self._max_iter} must be larger than or equal to "
                f"n_iter_={self.n_iter_} when warm_start==True"
            )
        return self._ensemble

    def _learn_bins(self, source: Source, seed: int) -> Binner:
        if parties := ", ".join(map(repr, filter(None, source.columns.all_parties))):
            raise IncompatibleError(
                f"{type(self).__name__} needs a sample of all rows, but the data of {parties} may "
                "not be pooled: use a linear model"
            )
        is_category = self.is_categorical_
        categories = () if is_category is None else tuple(np.flatnonzero(is_category).tolist())
        query = SampleRows((sum(source.row_chunks),), categories, seed)
        sample: SampledRows
        if isinstance(source, ArraySource):
            sample = query(Block(0, source.X))
        else:
            with self._open_run(BlockedRows(None, blocks=source), is_fit=False) as opened:
                query = replace(query, row_chunks=opened.source.row_chunks)
                sample = opened.executor.ask(query).total
        return Binner.learn(sample, categories, self.max_bins, source.feature_names)

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.input_tags.allow_nan = True
        return tags

    def _encode(self, summary: DataSummary) -> tuple[EncodeTarget, Array]:
        """Return the encoder for y, and the mean of y (for a classifier, the class frequencies)."""
        raise NotImplementedError

    def _check_target(self, summary: DataSummary) -> None:
        """Raise an error if the target is not valid for this estimator."""

    def _open_rows(self, X: Any, y: Any = None, sample_weight: Any = None) -> Rows:
        if isinstance(X, Rows):
            return X  # The input has already been opened.
        check_is_fitted(self)
        X = open_rows(X).X
        # One-hot columns must be collapsed into one column of category codes per feature before the
        # feature names can be compared with those seen during `fit`.
        if self._categories.is_one_hot_encoded(X):
            return super()._open_rows(self._categories.encode(X), y, sample_weight)
        rows = super()._open_rows(X, y, sample_weight)
        return replace(rows, X=self._categories.encode(rows.X))

    def _get_monotonic_cst(self, binner: Binner, n_outputs: int) -> NDArray[np.int64]:
        """Validate `monotonic_cst`, and reorder it to match the features of the binned data."""
        if self.monotonic_cst is None:
            return np.zeros(len(binner.columns), np.int64)
        given = check_monotonic_cst(self, self.monotonic_cst)
        constraints: NDArray[np.int64] = given[binner.columns].astype(np.int64)
        if n_outputs > 1:
            raise IncompatibleError(
                "monotonic constraints are not supported for multiclass classification"
            )
        if constraints[binner.is_category > 0].any():
            raise IncompatibleError("Categorical features cannot have monotonic constraints")
        return constraints

    def _tree_parameters(self, binner: Binner, n_outputs: int, **others: Any) -> TreeParameters:
        return TreeParameters(
            offsets=binner.offsets,
            is_category=binner.is_category,
            max_leaf_nodes=math.inf if self.max_leaf_nodes is None else self.max_leaf_nodes,
            max_depth=math.inf if self.max_depth is None else self.max_depth,
            min_samples_leaf=self.min_samples_leaf,
            monotonic_cst=self._get_monotonic_cst(binner, n_outputs),
            **others,
        )

    def predict(self, X: Any) -> Any:
        """Predict the target.

        Parameters
        ----------
        X : see `fit`

        Returns
        -------
        ndarray, dask Series or dask array of shape (n,)
            The most probable class for a classifier. For a regressor, the expected value, median or
            quantile, depending on the loss. A dask DataFrame gives a dask Series aligned with it.
        """
        check_is_fitted(self)
        return as_predictions(self._map_raw_predictions(X, *self._prediction()), self)

    def _prediction(self) -> tuple[Callable[[Array], Any], Any]:
        """Return the function that turns raw predictions into predictions, and its output dtype."""
        return self._get_loss().inverse_link, np.float64

    def score(self, X: Any, y: Any = None, sample_weight: Any = None) -> float:
        """Score the predictions for X against the true target.

        Parameters
        ----------
        X : see `fit`
        y : array-like, dask array or Series of shape (n,); omit if X is a dataset
        sample_weight : array-like, dask array or Series of shape (n,), optional

        Returns
        -------
        float
            Accuracy for a classifier, and R2 for a regressor.
        """
        X, y, weight = self._open_rows(X, y, sample_weight).to_score(self)
        open_rows(X).refuse_pinned(f"{type(self).__name__}.score")
        arrays = compute_columns(y_true=y, y_pred=self.predict(Rows(X)), sample_weight=weight)
        return float((accuracy_score if is_classifier(self) else r2_score)(**arrays))

    def _map_raw_predictions(
        self, X: Any, function: Callable[[Array], Any], dtype: Any, width: int = 0
    ) -> Any:
        """Apply a function to the raw predictions for X, which have shape (n, K)."""
        return self._map_rows(partial(_apply, function, self._ensemble), X, dtype, width)


@with_parameters
class TreeClassifier(ClassifierMixin, WeightedClasses, TreeEstimator):
    """Base class of the tree ensembles for classification.

    Attributes
    ----------
    classes_ : ndarray of shape (K,)
    """

    class_weight: Any = None

    _target_kind = TargetKind.CLASSES
    _min_classes = 1
    score = TreeEstimator.score

    def predict_proba(self, X: Any) -> Any:
        """Predict class probabilities, shape (n, K)."""
        check_is_fitted(self)
        return self._map_raw_predictions(X, *self._probabilities())

    def _probabilities(self) -> tuple[Callable[[Array], Any], Any, int]:
        """Return the function that turns raw predictions into class probabilities.

        The result is a tuple of that function, its output dtype and the number of classes.
        """
        n_classes = len(self.classes_)
        return partial(_predict_probabilities, self._get_loss(), n_classes), np.float64, n_classes

    def _prediction(self) -> tuple[Callable[[Array], Any], Any]:
        return partial(_predict_labels, self._get_loss(), self.classes_), self.classes_.dtype

    def _encode(self, summary: DataSummary) -> tuple[EncodeTarget, Array]:
        weighted, encoder = self._encode_target(summary)
        classes = np.asarray(summary.classes)
        if self._get_warm_start_ensemble() is not None and not np.array_equal(
            classes, self.classes_
        ):
            raise DataError(
                f"{type(self).__name__}(warm_start=True) continues a model of the classes "
                f"{self.classes_.tolist()}, but y has {classes.tolist()}: set warm_start=False"
            )
        self.classes_ = classes
        # If y has only one class, we add a second one with frequency 0 to get a binary problem.
        n_missing = max(2 - len(classes), 0)
        return encoder, np.pad(weighted.class_weight / weighted.weight, (0, n_missing))


class TreeRegressor(RegressorMixin, TreeEstimator):
    """Base class of the tree ensembles for regression."""

    _target_kind = TargetKind.NUMBERS
    score = TreeEstimator.score

    def _encode(self, summary: DataSummary) -> tuple[EncodeTarget, Array]:
        self._check_target(summary)
        return EncodeTarget(), np.array([summary.target_moments.mean])

    def _check_target(self, summary: DataSummary) -> None:
        if math.sqrt(summary.target_moments.sum_of_squares() / summary.weight) > _MAX_TARGET:
            raise DataError(f"y has values above {_MAX_TARGET:.2g}: rescale the target")


def round_mantissa(values: Array) -> Array:
    """Round to 32 significant bits, to make the values reproducible.

    The lower bits hold rounding errors that vary with the block sizes and the CPU.
    """
    fractions, exponents = np.frexp(values)
    return np.asarray(np.ldexp(np.rint(fractions * 2.0**32), exponents - 32))


def _apply(function: Callable[[Array], Any], ensemble: Ensemble, X: Any) -> NDArray[Any]:
    return np.asarray(function(ensemble.raw_predict(X)))


def _predict_probabilities(loss: Loss, n_classes: int, raw_predictions: Array) -> Array:
    return (
        loss.inverse_link(raw_predictions) if n_classes > 1 else np.ones((len(raw_predictions), 1))
    )


def _predict_labels(loss: Loss, classes: NDArray[Any], raw_predictions: Array) -> NDArray[Any]:
    return np.asarray(classes[loss.inverse_link(raw_predictions).argmax(axis=1)])


def _explain(ensemble: Ensemble, shape: tuple[int, ...], X: Any) -> Array:
    return compute_shap_values(ensemble, X).reshape(X.shape[0], *shape)


@dataclass(frozen=True, eq=False)
class BlockedRows(Rows):
    """Wraps a `Source` of data blocks so that it can be passed where `Rows` are expected."""

    blocks: Any = None

    def source(self, estimator: Any) -> Source:
        return cast(Source, self.blocks)

"""The bases of all ensembles: parameters, a run that grows trees on binned rows, predictions."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, fields, replace
from functools import partial
from os import PathLike
from typing import Any, ClassVar, Self, cast

import numpy as np
from numpy.typing import NDArray
from sklearn.base import ClassifierMixin, RegressorMixin, is_classifier
from sklearn.metrics import accuracy_score, r2_score
from sklearn.utils import check_random_state
from sklearn.utils.validation import _check_monotonic_cst, check_is_fitted

from dask_dml._base.estimator import Estimator, RunParameters, WeightedClasses, undone_on_error
from dask_dml._base.persistence import Saved
from dask_dml._data.block_source import ArraySource, Source
from dask_dml._data.columns.category_codes import FrameLevels, find_categories, find_table
from dask_dml._data.dask_collections import as_predictions, compute_columns
from dask_dml._data.inputs import Rows, open_rows
from dask_dml._engine.data_summary import Survey, SurveyQuery, TargetEncoder, TargetKind
from dask_dml._engine.query import Block
from dask_dml._utils.param_validation import BinCount, Count, SomeShare, no_effect, with_parameters
from dask_dml._utils.threads import HelperThreads
from dask_dml._utils.typing import Array
from dask_dml.ensemble._binning import Binner, SampledRows, SampleRows, bin_source
from dask_dml.ensemble._booster import EnsembleSolver, EnsembleState
from dask_dml.ensemble._grower import TreeParameters
from dask_dml.ensemble._onnx import write_onnx
from dask_dml.ensemble._predictor import Ensemble, Link, Trees, apply_link
from dask_dml.ensemble._shap import (
    find_expected_scores,
    find_shapley_values,
    measure_importances,
)
from dask_dml.errors import DataError, IncompatibleError

# Derivatives are kept as float32.
_LARGEST_TARGET = float(np.finfo(np.float32).max)


@with_parameters
class TreeEstimator(RunParameters, Estimator):
    """Base of the ensembles of trees.

    Parameters
    ----------
    max_leaf_nodes : int or None
        Most leaves of a tree. Leaves grow where the gain is largest.
    max_depth : int or None
        Most splits between the root and a leaf.
    min_samples_leaf : int
        Fewest rows of a leaf.
    max_features : float
        Share of the columns that is drawn for each split.
    max_bins : int
        Most groups of values of a number, up to 255.
    categorical_features : "from_dtype", array-like of bool, int or str, or None
        Columns whose values are categories, as a mask, by number or by name. By default, these are
        the columns of type category in a DataFrame, and the categories of a dataset. They may have
        up to 65,535 levels. Levels that the fit has not seen count as missing.
    monotonic_cst : array-like of int of shape (p,), dict or None
        1 where predictions may only rise with a column, -1 where they may only fall, and otherwise
        0; a dict has the names of columns. Not for more than two classes.
    warm_start : bool
        Keep the trees of the last fit, and add those that are missing.
    random_state : int, RandomState or None
        Seed of all draws; None is 0.

    Attributes
    ----------
    is_categorical_ : ndarray of bool of shape (p,), or None
        Columns whose values are categories; None if there are none.
    """

    max_leaf_nodes: Count | None = 31
    max_depth: Count | None = None
    min_samples_leaf: Count = 20
    max_features: SomeShare = 1.0
    max_bins: BinCount = 255
    categorical_features: Any = "from_dtype"
    monotonic_cst: Any = None
    warm_start: bool = False
    random_state: Any = None
    verbose: Any = no_effect(0)

    _fitted = tuple[str, ...]()
    _fitted_numbers = tuple[str, ...](("n_iter", "n_passes"))
    _max_iter_name: ClassVar[str] = "max_iter"  # parameter with the number of iterations

    @property
    def _link(self) -> Link:
        """How scores become predictions."""
        return "identity"

    @property
    def feature_importances_(self) -> Array:
        """Share of each column in what all splits have gained, shape (p,)."""
        check_is_fitted(self)
        return measure_importances(self._ensemble)

    @property
    def expected_value_(self) -> Any:
        """Mean score of the rows of the fit: a number, or shape (K,) for K > 2 classes."""
        check_is_fitted(self)
        found = find_expected_scores(self._ensemble)
        return found[0] if len(found) == 1 else found

    def shap_values(self, X: Any) -> Any:
        """Explain the scores of rows, by what each column adds to them.

        The values of a row and `expected_value_` add up to its score, whose unit is that of the
        trees: log-odds for boosted classifiers, shares of the votes for forests, and logarithms for
        ``loss="poisson"`` and ``"gamma"``. The shares of more than two classes are divided by their
        sum to become probabilities.

        Parameters
        ----------
        X : see `fit`

        Returns
        -------
        array of shape (n, p), or (n, p, K) for K > 2 classes
            Lazy for lazy rows.

        Examples
        --------
        The package shap draws them::

            values = shap.Explanation(model.shap_values(X), model.expected_value_, X.to_numpy(),
                                      feature_names=[*X.columns])
            shap.plots.beeswarm(values)
        """
        check_is_fitted(self)
        shape: tuple[int, ...] = self.n_features_in_, len(self._ensemble.baseline)
        shape = shape[:1] if shape[1] == 1 else shape
        return self._map_rows(partial(_explain, self._ensemble, shape), X, np.float64, shape)

    def to_onnx(self, path: str | PathLike[str]) -> None:
        """Write the model as an ONNX file, from which programs in other languages predict.

        Its input is ``X``, float64 of shape (n, p), where NaN is a missing value. A category of a
        DataFrame is the number of its level, from 0, in the lists that the file's metadata has
        under ``levels``. Regressors have the output ``predictions`` of shape (n,); classifiers have
        ``labels`` of shape (n,) and ``probabilities`` of shape (n, K). These are float32, as the
        format wants.

        Raises
        ------
        ModuleNotFoundError
            If the package onnx is missing.
        """
        check_is_fitted(self)
        classes = getattr(self, "classes_", None)
        names, levels = self._column_names(), self._levels.names
        write_onnx(path, self._ensemble, self._link, classes, names, levels)

    def _saved(self) -> Saved:
        saved, ensemble = super()._saved(), self._ensemble
        arrays = {"baseline": ensemble.baseline}
        for field in fields(Binner):
            arrays[f"bins/{field.name}"] = getattr(ensemble.binner, field.name)
        for field in fields(Trees):
            values = getattr(ensemble.trees, field.name)
            if values.dtype == np.int64:  # mostly small numbers
                values = values.astype(np.min_scalar_type(int(values.max(initial=0))))
            arrays[f"trees/{field.name}"] = values
        if self.is_categorical_ is not None:
            arrays["is_categorical"] = self.is_categorical_
        levels = {str(column): [*names] for column, names in self._levels.names.items()}
        return Saved(saved.arrays | arrays, saved.attributes | {"levels": levels})

    def _restore(self, saved: Saved) -> Self:
        arrays, like = dict(saved.arrays), vars(Trees.none())
        bins = {field.name: arrays.pop(f"bins/{field.name}") for field in fields(Binner)}
        trees = {name: arrays.pop(f"trees/{name}").astype(v.dtype) for name, v in like.items()}
        self._ensemble = Ensemble(Binner(**bins), Trees(**trees), arrays.pop("baseline"))
        self.is_categorical_ = arrays.pop("is_categorical", None)
        levels = saved.attributes["levels"]
        self._levels = FrameLevels({int(column): names for column, names in levels.items()})
        return super()._restore(saved._replace(arrays=arrays))

    @undone_on_error
    def _grow(
        self,
        X: Any,
        y: Any,
        sample_weight: Any,
        make_solver: Callable[[Survey, Ensemble, int, HelperThreads], EnsembleSolver],
    ) -> tuple[EnsembleState, Survey]:
        """Grow trees on some rows, and set the attributes that all ensembles have.

        ``make_solver`` gets the survey of the rows, the ensemble that it adds trees to, a seed, and
        the threads that find splits.
        """
        self._check_arguments()
        with self._followed() as call:
            call.begin("learning the columns")
            return self._grow_trees(open_rows(X, y, sample_weight), make_solver)

    def _grow_trees(
        self,
        rows: Rows,
        make_solver: Callable[[Survey, Ensemble, int, HelperThreads], EnsembleSolver],
    ) -> tuple[EnsembleState, Survey]:
        first = self._find_earlier()
        seed = int(check_random_state(self.random_state or 0).randint(np.iinfo(np.int32).max // 2))
        table = find_table(rows.X)
        if first is None:
            self.is_categorical_ = find_categories(rows.X, rows.names, self.categorical_features)
            self._levels = FrameLevels.learn(table, self.is_categorical_)
        else:
            self._check_names(table)
        raw = replace(rows, X=self._levels.encode(rows.X)).source(self)
        if first is None:
            first = Ensemble(self._learn_bins(raw, seed), Trees.none(), np.empty(0))
        n_columns = len(first.binner.columns)
        self._set_columns(Rows(table), n_columns)
        self._check_width(len(raw.feature_names))
        with self._open_run(BlockRows(table, blocks=bin_source(raw, first.binner))) as opened:
            if not opened.executor.is_resident:
                gigabytes = sum(opened.source.block_nbytes) / 1e9
                raise IncompatibleError(
                    f"{type(self).__name__} keeps all rows in memory, in {gigabytes:.3g} GB after "
                    "they were put into bins, which is more than there is room for: add workers or "
                    "memory, or fit a sample of the rows"
                )
            query = SurveyQuery(self._target_kind, opened.source.feature_names)
            survey = opened.survey(query)
            with closing(HelperThreads()) as helpers:
                solver = make_solver(survey.total, first, seed, helpers)
                spec = opened.describe("trees", type(solver.objective.loss).__name__)
                # All trees are planned: the tolerance is only for stopping early.
                spec = replace(spec, n_columns=n_columns, tol=0.0)
                state: EnsembleState
                state, self.n_passes_ = opened.train(solver, spec, survey)
        self.n_features_in_, self.n_iter_ = n_columns, state.n_iter
        self._ensemble = replace(first, trees=state.trees, baseline=state.baseline)
        return state, survey.total

    @property
    def _max_iter(self) -> int:
        return int(getattr(self, self._max_iter_name))

    def _find_earlier(self) -> Ensemble | None:
        """Return the ensemble of the last fit if this one adds trees to it."""
        if not (self.warm_start and hasattr(self, "_ensemble")):
            return None
        if self.n_iter_ > self._max_iter:
            raise IncompatibleError(
                f"{self._max_iter_name}={self._max_iter} must be larger than or equal to "
                f"n_iter_={self.n_iter_} when warm_start==True"
            )
        return self._ensemble

    def _learn_bins(self, source: Source, seed: int) -> Binner:
        if owners := ", ".join(map(repr, filter(None, source.columns.all_owners))):
            raise IncompatibleError(
                f"{type(self).__name__} needs a sample of all rows, and data of {owners} may not "
                "be brought together: use a linear model"
            )
        is_category = self.is_categorical_
        categories = () if is_category is None else tuple(np.flatnonzero(is_category).tolist())
        query = SampleRows((sum(source.row_chunks),), categories, seed)
        sample: SampledRows
        if isinstance(source, ArraySource):
            sample = query(Block(0, source.X))
        else:
            with self._open_run(BlockRows(None, blocks=source), is_fit=False) as opened:
                query = replace(query, row_chunks=opened.source.row_chunks)
                sample = opened.executor.ask(query).total
        return Binner.learn(sample, categories, self.max_bins, source.feature_names)

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.input_tags.allow_nan = True
        return tags

    def _encode(self, survey: Survey) -> tuple[TargetEncoder, Array]:
        """Return the encoder of the target, and its mean or the shares of the classes."""
        raise NotImplementedError

    def _check_target(self, survey: Survey) -> None:
        """Refuse a target that trees cannot learn."""

    def _open_rows(self, X: Any, y: Any = None, sample_weight: Any = None) -> Rows:
        if isinstance(X, Rows):
            return X  # opened before
        check_is_fitted(self)
        X = open_rows(X).X
        if self._levels.has_indicators(X):  # only joined indicators have the names of the fit
            return super()._open_rows(self._levels.encode(X), y, sample_weight)
        rows = super()._open_rows(X, y, sample_weight)
        return replace(rows, X=self._levels.encode(rows.X))

    def _find_directions(self, binner: Binner, n_outputs: int) -> NDArray[np.int64]:
        """Return `monotonic_cst` in the order of the bins."""
        if self.monotonic_cst is None:
            return np.zeros(len(binner.columns), np.int64)
        given = _check_monotonic_cst(self, self.monotonic_cst)
        found: NDArray[np.int64] = given[binner.columns].astype(np.int64)
        if n_outputs > 1:
            raise IncompatibleError(
                "monotonic constraints are not supported for multiclass classification"
            )
        if found[binner.is_category > 0].any():
            raise IncompatibleError("Categorical features cannot have monotonic constraints")
        return found

    def _tree_parameters(self, binner: Binner, n_outputs: int, **others: Any) -> TreeParameters:
        return TreeParameters(
            offsets=binner.offsets,
            is_category=binner.is_category,
            max_leaves=math.inf if self.max_leaf_nodes is None else self.max_leaf_nodes,
            max_depth=math.inf if self.max_depth is None else self.max_depth,
            min_rows=self.min_samples_leaf,
            direction=self._find_directions(binner, n_outputs),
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
            The likeliest classes; or the expected values, medians or quantiles, by the loss. For a
            dask DataFrame, the result is an aligned dask Series.
        """
        check_is_fitted(self)
        return as_predictions(self._map_scores(X, *self._prediction()))

    def _prediction(self) -> tuple[Callable[[Array], Any], Any]:
        """Return the function from scores (n, K) to predictions (n,), and their dtype."""
        return partial(apply_link, self._link), np.float64

    def score(self, X: Any, y: Any = None, sample_weight: Any = None) -> float:
        """Compute how well predictions agree with the target.

        Parameters
        ----------
        X : see `fit`
        y : array-like, dask array or Series of shape (n,); left out with a dataset
        sample_weight : array-like, dask array or Series of shape (n,), optional

        Returns
        -------
        float
            Accuracy of a classifier, and R2 of a regressor.
        """
        X, y, weight = self._open_rows(X, y, sample_weight).to_score(self)
        open_rows(X).refuse_pinned(f"{type(self).__name__}.score")
        found = compute_columns(y_true=y, y_pred=self.predict(Rows(X)), sample_weight=weight)
        return float((accuracy_score if is_classifier(self) else r2_score)(**found))

    def _map_scores(
        self, X: Any, function: Callable[[Array], Any], dtype: Any, width: int = 0
    ) -> Any:
        """Apply a function to the scores (n, K) of rows."""
        return self._map_rows(partial(_apply, function, self._ensemble), X, dtype, width)


@with_parameters
class TreeClassifier(ClassifierMixin, WeightedClasses, TreeEstimator):
    """Base of the ensembles that tell classes apart.

    Attributes
    ----------
    classes_ : ndarray of shape (K,)
    """

    class_weight: Any = None

    _target_kind = TargetKind.CLASSES
    _fewest_classes = 1
    score = TreeEstimator.score

    def predict_proba(self, X: Any) -> Any:
        """Return the probabilities of the classes for rows (n, K)."""
        check_is_fitted(self)
        return self._map_scores(X, *self._probabilities())

    def _probabilities(self) -> tuple[Callable[[Array], Any], Any, int]:
        """Return the function from scores to probabilities (n, K), their dtype, and K."""
        n_classes = len(self.classes_)
        return partial(_find_probabilities, self._link, n_classes), np.float64, n_classes

    def _prediction(self) -> tuple[Callable[[Array], Any], Any]:
        return partial(_find_labels, self._link, self.classes_), self.classes_.dtype

    def _encode(self, survey: Survey) -> tuple[TargetEncoder, Array]:
        weighted, encoder = self._encode_target(survey)
        classes = np.asarray(survey.classes)
        if self._find_earlier() is not None and not np.array_equal(classes, self.classes_):
            raise DataError(
                f"{type(self).__name__}(warm_start=True) continues a model of the classes "
                f"{self.classes_.tolist()}, and y has {classes.tolist()}: set warm_start=False"
            )
        self.classes_ = classes
        n_missing = max(2 - len(classes), 0)  # a single class is the first of two
        return encoder, np.pad(weighted.class_weight / weighted.weight, (0, n_missing))


class TreeRegressor(RegressorMixin, TreeEstimator):
    """Base of the ensembles that predict numbers."""

    _target_kind = TargetKind.NUMBERS
    score = TreeEstimator.score

    def _encode(self, survey: Survey) -> tuple[TargetEncoder, Array]:
        self._check_target(survey)
        return TargetEncoder(), np.array([survey.target_moment1 / survey.weight])

    def _check_target(self, survey: Survey) -> None:
        if math.sqrt(survey.target_moment2 / survey.weight) > _LARGEST_TARGET:
            raise DataError(f"y has values above {_LARGEST_TARGET:.2g}: rescale the target")


def round_off(values: Array) -> Array:
    """Drop the last digits, which depend on the sizes of the blocks and on the CPU."""
    fractions, exponents = np.frexp(values)
    return np.asarray(np.ldexp(np.rint(fractions * 2.0**32), exponents - 32))


def _apply(function: Callable[[Array], Any], ensemble: Ensemble, X: Any) -> NDArray[Any]:
    return np.asarray(function(ensemble.score(X)))


def _find_probabilities(link: Link, n_classes: int, scores: Array) -> Array:
    return apply_link(link, scores) if n_classes > 1 else np.ones((len(scores), 1))


def _find_labels(link: Link, classes: NDArray[Any], scores: Array) -> NDArray[Any]:
    return np.asarray(classes[apply_link(link, scores).argmax(axis=1)])


def _explain(ensemble: Ensemble, shape: tuple[int, ...], X: Any) -> Array:
    return find_shapley_values(ensemble, X).reshape(X.shape[0], *shape)


@dataclass(frozen=True, eq=False)
class BlockRows(Rows):
    """Rows that are in blocks already."""

    blocks: Any = None

    def source(self, estimator: Any) -> Source:
        return cast(Source, self.blocks)

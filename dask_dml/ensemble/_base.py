"""Base classes of the tree ensembles: common parameters, training on binned data, prediction."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from typing import Any, ClassVar, NamedTuple, cast

import numpy as np
from numpy.typing import DTypeLike, NDArray
from sklearn.base import ClassifierMixin, RegressorMixin
from sklearn.utils import check_random_state
from sklearn.utils.validation import check_is_fitted

from dask_dml._call.runtime.party_sums import PartySums, open_party_sums
from dask_dml._call.runtime.runtime import Arrange, ColumnRequest
from dask_dml._call.runtime.supervision import supervised
from dask_dml._data.blocks.block_source import ArraySource, Source, keep_loaded
from dask_dml._data.blocks.parties.access import MIN_GROUP_ROWS
from dask_dml._data.collections.base_dataset import BaseDataset
from dask_dml._data.collections.conversion import lazy_arrays, unwrap_array
from dask_dml._data.collections.dask_arrays import (
    RowArray,
    align_row_chunks,
    map_row_blocks,
    with_whole_samples,
)
from dask_dml._data.collections.dask_frames import (
    as_predictions,
    map_frame,
    map_paired_partitions,
)
from dask_dml._data.encoding.category_codes import (
    FrameCategories,
    UnknownCategories,
    detect_categorical_features,
    get_table_meta,
)
from dask_dml._data.encoding.encoders import FrameEncoder
from dask_dml._data.inputs.coordinates import check_coordinates
from dask_dml._data.inputs.encoded_features import (
    check_features_for_trees,
    check_holdout_has_arrived,
)
from dask_dml._data.inputs.raw_input import read_like_training, remember_raw_columns
from dask_dml._data.inputs.rows import Rows, open_rows
from dask_dml._data.parties.federated_dataset import OwnedDataset
from dask_dml._data.values.origins import FeatureOrigin
from dask_dml._distributed.first_read import Inspect, LoadedSource
from dask_dml._engine.data_summary import DataSummary, EncodeTarget
from dask_dml._engine.executor import Executor
from dask_dml._engine.query import Block
from dask_dml._engine.solver import SequentialState, Solver
from dask_dml._math.loss.losses import LinkFunction, Loss
from dask_dml._math.matrix.operations import BlockMatrix, is_csr
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.compat.sklearn import check_monotonic_cst
from dask_dml._utils.objects import shorten_reprs
from dask_dml._utils.param_validation import (
    BinCount,
    Count,
    PositiveFraction,
    no_effect,
    with_parameters,
)
from dask_dml._utils.serialization import get_fields, require
from dask_dml._utils.typing import Array
from dask_dml.core._estimator import Estimator, RunParameters, WeightedClasses
from dask_dml.core._scoring import score_predictions
from dask_dml.ensemble._binning import (
    BinnedSummaryQuery,
    Binner,
    BinningSample,
    SampleRows,
    bin_source,
    count_binning_sample,
    count_sample_rows,
    is_small_enough_to_fetch,
)
from dask_dml.ensemble._block_predictions import (
    append_offset,
    apply_to_predictions,
    apply_with_last_column,
    explain_block,
    predict_labels,
    predict_probabilities,
)
from dask_dml.ensemble._grower import TreeParameters
from dask_dml.ensemble._holdout import Holdout
from dask_dml.ensemble._party_bins import count_thresholds
from dask_dml.ensemble._party_slices import TreeSlicing
from dask_dml.ensemble._party_trees import BoostingAtParties, PartyBinners, predict_at_parties
from dask_dml.ensemble._predictor import Ensemble, Trees
from dask_dml.ensemble._shap import (
    compute_expected_value,
    compute_feature_importances,
)
from dask_dml.ensemble._solver import EnsembleState, TrainingSetup
from dask_dml.errors import DataError, DataWarning, IncompatibleError

# The target must fit in float32, because gradients are stored with that dtype.
_MAX_TARGET = float(np.finfo(np.float32).max)
# A forecast's time is no feature beside its year and month. A plain number gets so many bins,
# which show the latest level, but single out no days.
_TIME_BINS = 8


class OutputTransform(NamedTuple):
    """Turns raw predictions of shape (n, K) into the result of a method such as `predict`."""

    function: Callable[[Array], NDArray[Any]]
    dtype: DTypeLike = np.float64
    row_shape: tuple[int, ...] = ()  # that of one row's result


class TrainedEnsemble(NamedTuple):
    """A finished run of the solver, and the binned data that it ran on."""

    solver: Solver[Any]
    state: EnsembleState
    source: Source
    first_state: EnsembleState  # that before a refit, and otherwise the same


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
        Maximum number of bins per numeric feature, at most 255. If a feature has more values than
        that, its thresholds differ from scikit-learn's quantiles: a frequent value gets a bin of
        its own, for example. A feature that is mostly zero may get fewer bins.
    categorical_features : "from_dtype", array-like of bool, int or str, or None
        The categorical features, given as a boolean mask, as indices or as names. By default, these
        are the DataFrame columns of dtype category, or the categorical columns of a dataset. A
        feature may have up to 65,535 categories. Categories not seen in `fit` are treated as
        missing. As in LightGBM, and unlike in scikit-learn, boosting penalizes splits among many
        categories, and sends at most 32 of them to one side.
    monotonic_cst : array-like of int of shape (p,), dict or None
        Monotonic constraint of each feature: 1 for increasing, -1 for decreasing and 0 for none. A
        dict maps feature names to constraints. Not supported for multiclass classification. A
        forest clips a leaf that would break a constraint, where scikit-learn's takes another split.
        Other features that `TableVectorizer` has made of a constrained column are not used.
    warm_start : bool
        Whether to keep the trees of the previous fit and only grow the additional ones. The bins
        stay those of the first fit, so a warning names features whose new values lie outside them.
        It is refused if a `TableVectorizer` has meanwhile learned another encoding.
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
    _equal_width_fraction: ClassVar[float] = 0.0  # see `Binner.learn`
    _has_offset = False  # whether the model was fitted with an offset
    _feature_versions = tuple[int, ...]()  # see `FeatureOrigin`
    _party_features = tuple[NDArray[np.intp], ...]()  # by party of `_ownership`
    _slicing = TreeSlicing

    def _get_loss(self) -> Loss:
        """Return the loss to minimize. In a classifier, `classes_` is set before this is called."""
        raise NotImplementedError

    @property
    def _link(self) -> LinkFunction:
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
        classifiers, and logarithms for the Poisson, gamma and Tweedie losses. They do not
        include an offset.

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
                                      feature_names=list(X.columns))
            shap.plots.beeswarm(values)
        """
        return self._explain_output(X, output=None)

    def _explain_output(self, X: Any, output: int | None) -> Any:
        """Like `shap_values`, for one of the raw predictions, or for all."""
        self._check_whole("explain predictions")
        outputs = (
            range(len(self._ensemble.baseline)) if output is None else range(output, output + 1)
        )
        shape = (self.n_features_in_,) if len(outputs) == 1 else (self.n_features_in_, len(outputs))
        explain = partial(explain_block, self._ensemble, outputs, shape)
        return self._map_rows(explain, X, np.float64, shape)

    def _state(self) -> dict[str, Any]:
        state = super()._state()
        trees = self._ensemble.trees.arrays
        for name, values in trees.items():
            if values.dtype == np.int64:  # Most values are small, so a narrower dtype saves space.
                trees[name] = values.astype(np.min_scalar_type(int(values.max(initial=0))))
        if self._party_features:
            state["party_features"] = list(self._party_features)
        if self._feature_versions:
            state["feature_versions"] = list(self._feature_versions)
        return state | {
            "baseline": self._ensemble.baseline,
            "bins": get_fields(self._ensemble.binner),
            "trees": trees,
            "has_offset": self._has_offset,
            "is_categorical": self.is_categorical_,
            "categories": {column: list(names) for column, names in self._categories.names.items()},
        }

    def _restore(self, state: dict[str, Any]) -> None:
        super()._restore(state)
        if self._slice_owner is not None:
            return
        self._party_features = tuple(state.get("party_features", ()))
        self._feature_versions = tuple(state.get("feature_versions", ()))
        # `_state` has narrowed the dtypes. An empty `Trees` has the ones that the kernels need.
        trees = {
            name: state["trees"][name].astype(empty.dtype)
            for name, empty in Trees.none().arrays.items()
        }
        binner = Binner(**state["bins"] | {"n_features": self.n_features_in_})
        self._ensemble = Ensemble(binner, Trees(**trees), state["baseline"])
        self._ensemble.check()
        require(len(self._ensemble.baseline) == self._get_loss().n_outputs, "baseline")
        self.is_categorical_ = state["is_categorical"]
        self._has_offset = bool(state.get("has_offset"))
        self._categories = FrameCategories(state["categories"])
        self._fitted_link = self._link

    def _open_training(self, X: object, y: object, sample_weight: object) -> Rows:
        if self.warm_start:
            check_coordinates(self, X)
        return open_rows(X._with_codes() if isinstance(X, BaseDataset) else X, y, sample_weight)

    def _grow(
        self,
        rows: Rows,
        make_solver: Callable[[TrainingSetup], Solver[Any]],
        has_validation_set: bool = False,
        **inputs: object,
    ) -> TrainedEnsemble:
        """Grow the trees, and set the fitted attributes that all ensembles share.

        ``inputs`` are further arguments of `fit`, which a checkpoint has to match.
        """
        if rows.offset is not None:
            rows.require_poolable("offset")
        rows.disclose_bins(type(self).__name__)
        if rows.pinned_columns is not None:
            rows.pinned_columns._disclose_splits(type(self).__name__)
        check_features_for_trees(rows.feature_origins)
        with self._track_call() as call, ExitStack() as resources:
            call.begin("learning the columns")
            random_state = check_random_state(self.random_state or 0)
            seed = int(random_state.randint(np.iinfo(np.int32).max // 2))
            table_meta = get_table_meta(rows.X)
            previous = self._get_warm_start_ensemble()
            self._check_columns(rows, table_meta, previous)
            cache = resources.enter_context(closing(self._runtime()._create_cache(rows.is_pinned)))

            # We need two passes: to learn the bins, and to apply them. They share one read.
            def load(X: object, inspect: Inspect | None = None) -> LoadedSource:
                source = replace(rows, X=X).source(self)
                if previous is not None:
                    self._feature_schema.check_width(len(source.feature_names))
                loading = self._runtime()._load(source, cache, is_used_twice=True, inspect=inspect)
                return resources.enter_context(loading)

            encoded, categories = self._load_encoded(rows.X, table_meta, previous, load)
            new_binner, n_outputs, holdout = self._learn_bins(
                rows, keep_loaded(encoded), seed, has_validation_set
            )
            if previous is None:
                initial = self._start_ensemble(rows, table_meta, new_binner)
            else:  # A warm start keeps its old bins and categories.
                self._warn_of_new_values(previous.binner, new_binner, categories)
                initial = previous
            self._has_offset = rows.offset is not None
            self._record_owners(rows, call.history.run_id)
            binned, adapt = bin_rows(rows, encoded, initial.binner, n_outputs, holdout)

            inputs["the binning of X"] = get_fields(initial.binner)  # Blocks hold only the bins.

            # When the run ends, it records the names of the features from these rows.
            schema_rows = Rows(
                table_meta,
                sample_weight=rows.sample_weight,
                coordinates=self._coordinates,
                continues_fit=True,
            )
            with self._open_run(
                schema_rows,
                ColumnRequest(Arrange.AS_STORED),
                source=binned,
                may_fetch=partial(is_small_enough_to_fetch, n_outputs),
                cache=cache,
                inputs=inputs,
            ) as opened:
                run = replace(opened, executor=adapt(opened.executor))
                summary = run.summarize(BinnedSummaryQuery(self._target_kind, binned.feature_names))
                setup = TrainingSetup(
                    summary=summary.total,
                    initial=initial,
                    seed=seed,
                    run=run,
                    has_holdout=holdout is not None,
                )
                solver = make_solver(setup)
                spec = run.describe("trees", type(self._get_loss()).__name__)
                # With `tol=0`, reaching `max_iter` counts as a normal end, not as a failure to
                # converge. The estimator's own `tol` only controls early stopping.
                spec = replace(spec, n_columns=initial.binner.n_features, tol=0.0)
                last, self.n_passes_ = run.train(solver, spec, summary)

        is_refitted = isinstance(last, SequentialState)
        first_state, state = (last.first, last.second) if is_refitted else (last, last)
        # The run has recorded the width of the binned data, which is not that of X.
        self.n_features_in_ = initial.binner.n_features
        self.n_iter_ = state.n_iter
        self._ensemble = replace(initial, trees=state.trees, baseline=state.baseline)
        self._fitted_link = self._link
        self._warn_of_capped_depth(state.trees, summary.total.n_rows)
        return TrainedEnsemble(solver, state, binned, first_state)

    def _warn_of_capped_depth(self, trees: Trees, n_rows: int) -> None:
        """Warn if a default number of leaves has ended a tree that `max_depth` lets grow on."""
        is_default = self.max_leaf_nodes in (type(self).max_leaf_nodes, "auto")
        if self.max_depth is None or not is_default:
            return
        max_leaves = self._count_max_leaves(n_rows)
        allows_twice_as_many = self.max_depth >= math.log2(2 * max_leaves)
        n_leaves = np.bincount(trees.tree_of_node[~trees.is_split])
        if allows_twice_as_many and n_leaves.max() >= max_leaves:
            warn_at_call_site(
                f"{type(self).__name__}(max_depth={self.max_depth}): the trees stop at "
                f"{max_leaves:,} leaves, because of max_leaf_nodes={self.max_leaf_nodes!r}. Pass "
                "max_leaf_nodes=None to limit only their depth, or another number of leaves",
                UserWarning,
            )

    def _record_owners(self, rows: Rows, run_id: str) -> None:
        """Remember the parties' columns, and their features if these have stayed with them."""
        dataset = rows.pinned_columns
        self._ownership = rows.container.record_ownership(run_id)
        self._slice_owner = None
        self._party_features = () if dataset is None else tuple(dataset._locate_parts())

    def _check_columns(self, rows: Rows, table: object, previous: Ensemble | None) -> None:
        """Find the categorical features, or in a warm start check that they are the same."""
        if previous is None:
            self.is_categorical_ = detect_categorical_features(
                rows.X, rows.names, self.categorical_features
            )
            self._feature_versions = tuple(origin.version for origin in rows.feature_origins)
            return
        self._check_same_encoding(rows.feature_origins)
        self._feature_schema.check_columns(table)
        self._check_offset(rows.offset, "fit with warm_start=True")

    def _check_same_encoding(self, origins: Sequence[FeatureOrigin]) -> None:
        """Refuse a warm start on features that no longer mean what they did to the old trees."""
        old_versions = self._feature_versions or [0] * len(origins)
        changed = {
            origin.columns[0]: None
            for origin, old_version in zip(origins, old_versions, strict=False)
            if origin.version != old_version and (origin.is_new or self._feature_versions)
        }
        if changed:
            raise IncompatibleError(
                f"{type(self).__name__}(warm_start=True) continues trees that were grown on "
                f"another encoding of [{shorten_reprs(list(changed))}]: keep the fitted vectorizer "
                "by putting sklearn.frozen.FrozenEstimator(vectorizer) in its place before you fit "
                "the pipeline on new rows, or set warm_start=False and fit on all rows"
            )

    def _load_encoded(
        self, X: object, table: Any, previous: Ensemble | None, load: Callable[..., LoadedSource]
    ) -> tuple[Source, FrameCategories]:
        """Return the data with integer codes in place of its categories, and these categories.

        A warm start, which has a ``previous`` ensemble, uses the codes of the first fit.
        """
        unknown = UnknownCategories.find(table, self.is_categorical_)
        if unknown is not None:  # They are listed as the partitions are read, and encoded later.
            partitions, findings = load(unknown.open_partitions(), unknown.inspect)
            table = unknown.complete_meta(findings)
        categories = FrameCategories.learn(table, self.is_categorical_)
        if previous is None:
            self._categories = categories
        if unknown is None:
            return load(self._categories.encode(X)).source, categories
        return self._categories.encode_partitions(partitions, table), categories

    def _start_ensemble(self, rows: Rows, table: object, binner: Binner) -> Ensemble:
        """Record the schema of the features, and return an ensemble without trees."""
        self._feature_schema.record(Rows(table, coordinates=rows.coordinates), binner.n_features)
        remember_raw_columns(self, rows.dataset)
        return Ensemble(binner, Trees.none(), np.empty(0))

    def _warn_of_new_values(
        self, old_binner: Binner, new_binner: Binner, new_categories: FrameCategories
    ) -> None:
        """Warn of the columns that have many values outside the old bins, or a new category."""
        columns = set(old_binner.find_new_values(new_binner).tolist())
        for column, old_names in self._categories.names.items():
            if set(new_categories.names.get(column, ())).difference(old_names):
                columns.add(column)
        if columns:
            names = [self._feature_schema.display_names[column] for column in sorted(columns)]
            warn_at_call_site(
                f"{type(self).__name__}(warm_start=True) keeps the bins of the first fit, so the "
                f"new trees cannot tell apart the new values of [{shorten_reprs(names)}]: set "
                "warm_start=False, and fit on the old and the new rows together",
                DataWarning,
            )

    @property
    def _max_iter(self) -> int:
        return int(getattr(self, self._max_iter_name))

    def _get_warm_start_ensemble(self) -> Ensemble | None:
        """Return the previously fitted ensemble if this fit is a warm start, and otherwise None."""
        if self.warm_start and self._slice_owner is not None:
            self._check_whole("start warm")
        if not (self.warm_start and hasattr(self, "_ensemble")):
            return None
        if self.n_iter_ > self._max_iter:
            raise IncompatibleError(
                f"{self._max_iter_name}={self._max_iter} must be larger than or equal to "
                f"n_iter_={self.n_iter_} when warm_start==True"
            )
        if self._link != self._fitted_link:
            raise IncompatibleError(
                f"{type(self).__name__}(warm_start=True) continues trees with the "
                f"{self._fitted_link} link, but the new loss has the {self._link} link: keep the "
                "loss, or set warm_start=False"
            )
        return self._ensemble

    def _learn_bins(
        self, rows: Rows, source: Source, seed: int, has_validation_set: bool
    ) -> tuple[Binner, int, Holdout | None]:
        """Learn the bins, the number of outputs and the validation rows, in one pass."""
        is_category = self.is_categorical_
        categorical_columns = (
            () if is_category is None else tuple(np.flatnonzero(is_category).tolist())
        )
        n_rows = sum(source.row_chunks)
        query = SampleRows(
            row_chunks=(n_rows,),
            categories=categorical_columns,
            seed=seed,
            target_kind=self._target_kind,
        )
        if rows.pinned_columns is not None:
            # The outputs only limit the length of blocks, and those of parties are never cut.
            return self._learn_bins_at_parties(rows.pinned_columns, source, query), 1, None
        sample: BinningSample
        if isinstance(source, ArraySource):  # Data in memory is sampled as a single block.
            sample = query(Block(0, source.X, source.y, source.sample_weight))
        else:
            with self._open_pass(source) as run:
                query = replace(query, row_chunks=run.source.row_chunks)
                if source.columns.is_owned:
                    sample = count_binning_sample(PartySums(run.executor), query)
                else:
                    sample = run.executor.run_round(query).total
        binner = Binner.learn(
            sample,
            categorical_columns,
            max_bins=self.max_bins,
            names=source.feature_names,
            min_samples_leaf=self._count_leaf_rows(source),
            equal_width_fraction=self._equal_width_fraction,
            fewer_bins=self._limit_bins(rows),
        )
        fraction = 0.0 if has_validation_set else self._get_validation_fraction(n_rows)
        if not fraction:
            return binner, sample.n_outputs, None
        check_holdout_has_arrived(rows.feature_origins)
        return binner, sample.n_outputs, Holdout.choose(sample.rows, rows.feature_origins, fraction)

    def _get_validation_fraction(self, n_rows: int) -> float:
        """Return the share of the training rows that is set aside."""
        return 0.0

    def _limit_bins(self, rows: Rows) -> dict[int, int]:
        """Return how many bins some features get. With one, the trees cannot use a feature."""
        origins = rows.feature_origins
        names = rows.names or []
        given = self.monotonic_cst
        is_listed = given is not None and not isinstance(given, dict)
        constraints = dict(zip(names, np.ravel(given), strict=False)) if is_listed else given or {}
        limits = {}
        for j, origin in enumerate(origins):
            # The target mean of a price would rise and fall with it as it likes.
            evades_constraint = any(map(constraints.get, origin.columns))
            if origin.role == "holdout" or (evades_constraint and not constraints.get(names[j])):
                limits[j] = 1
            elif origin.role == "time":
                has_date_parts = sum(each.columns == origin.columns for each in origins) > 1
                limits[j] = 1 if has_date_parts else _TIME_BINS
        return limits

    def _learn_bins_at_parties(
        self, dataset: OwnedDataset, source: Source, sample: SampleRows
    ) -> Binner:
        names = source.feature_names
        is_sparse = any(is_csr(part._meta) for part in dataset.parts)
        with open_party_sums(source, self) as sums:
            thresholds = count_thresholds(
                sums.executor,
                party_columns=dataset._locate_parts(),
                sample=replace(sample, row_chunks=source.row_chunks),
                max_rows=count_sample_rows(len(names), is_sparse),
                max_bins=self.max_bins,
                min_samples_leaf=self._count_leaf_rows(source),
            )
        return Binner.from_thresholds(thresholds, sample.categories, names)

    def _count_max_leaves(self, n_rows: int) -> float:
        """Return `max_leaf_nodes` as a number."""
        return math.inf if self.max_leaf_nodes is None else self.max_leaf_nodes

    def _count_min_samples_leaf(self, n_rows: int) -> int:
        """Return `min_samples_leaf` as a number of samples."""
        return int(self.min_samples_leaf)

    def _count_leaf_rows(self, source: Source) -> int:
        """Return the fewest rows of a leaf. Its value must not show a party's row to the others."""
        n_requested = self._count_min_samples_leaf(sum(source.row_chunks))
        columns = source.columns
        has_foreign_rows = columns.has_owned_rows or len(set(columns.target_parties)) > 1
        return max(n_requested, MIN_GROUP_ROWS) if has_foreign_rows else n_requested

    def __sklearn_is_fitted__(self) -> bool:
        return "n_features_in_" in vars(self)

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.input_tags.allow_nan = True
        return tags

    def _encode(self, summary: DataSummary) -> tuple[EncodeTarget, Array]:
        """Return the encoder for y, and the mean of y (for a classifier, the class frequencies)."""
        raise NotImplementedError

    def _check_target(self, summary: DataSummary) -> None:
        """Raise an error if the target is not valid for this estimator."""

    def _open_rows(self, X: object, y: object = None, sample_weight: object = None) -> Rows:
        """Open the input of a fitted model, and replace its categories with their codes."""
        if isinstance(X, Rows):
            return X  # The input has already been opened.
        self._check_whole("predict alone")
        check_coordinates(self, X)
        X = read_like_training(self, X, FrameEncoder)
        if isinstance(X, OwnedDataset) and X.parties is not None:
            X = X._with_codes()
        # A short DataFrame of floats and categoricals takes a shortcut. Other input gives None.
        encoded = self._categories.encode_few_rows(X)
        if encoded is not None:
            self._feature_schema.check_names(X)
            if y is None and sample_weight is None:
                return Rows(encoded)
            return open_rows(encoded, y, sample_weight)
        X = open_rows(X).X
        # One-hot columns must be collapsed into one column of category codes per feature before the
        # feature names can be compared with those seen during `fit`.
        if self._categories.is_one_hot_encoded(X):
            return self._open_features(self._categories.encode(X), y, sample_weight)
        rows = self._open_features(X, y, sample_weight)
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
        if self.is_categorical_ is not None and given[self.is_categorical_].any():
            raise IncompatibleError("Categorical features cannot have monotonic constraints")
        return constraints

    def _tree_parameters(self, setup: TrainingSetup, min_samples_split: int = 2) -> TreeParameters:
        binner = setup.initial.binner
        return TreeParameters(
            layout=binner.layout,
            n_rows=setup.summary.n_rows,
            monotonic_cst=self._get_monotonic_cst(binner, self._get_loss().n_outputs),
            max_leaf_nodes=self._count_max_leaves(setup.summary.n_rows),
            max_depth=math.inf if self.max_depth is None else self.max_depth,
            min_samples_split=min_samples_split,
            min_samples_leaf=self._count_leaf_rows(setup.run.executor.source),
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
        self._check_whole("predict alone")
        return as_predictions(self._map_raw_predictions(X, self._prediction()), self)

    def _prediction(self) -> OutputTransform:
        """Return how raw predictions become the result of `predict`."""
        return OutputTransform(self._get_loss().inverse_link)

    @supervised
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
        return self._score(X, y, sample_weight, self.predict)

    def _score(
        self, X: object, y: object, sample_weight: object, predict: Callable[[Any], Any]
    ) -> float:
        X, y, weight = self._open_rows(X, y, sample_weight).to_score(self)
        # Wrapping X in `Rows` keeps `predict` from encoding its categories a second time.
        return score_predictions(self, y, predict(Rows(X)), weight)

    def _check_offset(self, offset: object, action: str) -> None:
        """Raise an error if a needed offset is missing, or if a multiclass model is given one."""
        if self._has_offset and offset is None:
            raise IncompatibleError(
                f"{type(self).__name__} was fitted with an offset, and needs one to {action}: pass "
                "offset=, with zeros if you want none. A search passes it on only with "
                "scikit-learn's metadata routing and set_score_request(offset=True)"
            )
        if offset is None:
            return
        n_outputs = self._get_loss().n_outputs
        if n_outputs > 1:
            raise IncompatibleError(
                f"offset is not supported for more than two classes, and y has {n_outputs}: "
                "pass it as a feature instead"
            )

    def _map_raw_predictions(
        self, X: object, output: OutputTransform, offset: object = None
    ) -> RowArray:
        """Compute the raw predictions for X, add the offset if there is one, and transform them."""
        self._check_offset(offset, "predict")
        function, dtype, row_shape = output
        predict = partial(apply_to_predictions, function, self._ensemble)
        rows = self._open_rows(X)
        if offset is None and (dataset := rows.pinned_columns) is not None:
            assert dataset.parties is not None
            return predict_at_parties(
                self._ensemble, dataset, self._place(dataset.parties), *output
            )
        if offset is None:
            return self._map_rows(predict, rows, dtype, row_shape)

        offset = unwrap_array(offset, "offset")
        features = rows.features(self)
        self._feature_schema.check_width(features.shape[1])

        # A dask DataFrame whose partitions match the offset's carries it as one more column.
        joined = map_paired_partitions(append_offset, rows.X, offset)
        if joined is not None:
            columns = range(*row_shape) if row_shape else None
            return map_frame(partial(apply_with_last_column, predict), joined, dtype, columns)
        if not rows.is_lazy:
            return predict(cast(BlockMatrix, features), offset)

        # Other lazy data becomes a dask array, with the same row chunks as the offset.
        if np.ndim(offset) != 1:
            raise DataError(f"offset must have 1 dimension, found the shape {np.shape(offset)}")
        aligned = align_row_chunks(**lazy_arrays(X=rows.container.collection, offset=offset))
        return map_row_blocks(
            predict, with_whole_samples(aligned["X"]), dtype, row_shape, column=aligned["offset"]
        )


@with_parameters
class TreeClassifier(ClassifierMixin, WeightedClasses, TreeEstimator):
    """Base class of the tree ensembles for classification.

    Attributes
    ----------
    classes_ : ndarray of shape (K,)
    """

    class_weight: Any = None

    _min_classes = 1
    score = TreeEstimator.score

    def predict_proba(self, X: Any) -> Any:
        """Predict class probabilities, shape (n, K)."""
        self._check_whole("predict alone")
        return self._map_raw_predictions(X, self._probabilities())

    def _probabilities(self) -> OutputTransform:
        """Return how raw predictions become class probabilities."""
        n_classes = len(self.classes_)
        to_probabilities = partial(predict_probabilities, self._get_loss(), n_classes)
        return OutputTransform(to_probabilities, row_shape=(n_classes,))

    def _prediction(self) -> OutputTransform:
        to_labels = partial(predict_labels, self._get_loss(), self.classes_)
        return OutputTransform(to_labels, dtype=self.classes_.dtype)

    def _encode(self, summary: DataSummary) -> tuple[EncodeTarget, Array]:
        """Set `classes_`, and return the encoder for y and the weighted class frequencies."""
        weighted, encoder = self._encode_target(summary)
        classes = np.asarray(summary.classes)
        is_warm_start = self._get_warm_start_ensemble() is not None
        if is_warm_start and not np.array_equal(classes, self.classes_):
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

    score = TreeEstimator.score

    def _encode(self, summary: DataSummary) -> tuple[EncodeTarget, Array]:
        self._check_target(summary)
        return EncodeTarget(), np.array([summary.target_moments.mean])

    def _check_target(self, summary: DataSummary) -> None:
        root_mean_square = math.sqrt(summary.target_moments.sum_of_squares() / summary.weight)
        if root_mean_square > _MAX_TARGET:
            raise DataError(f"y has values above {_MAX_TARGET:.2g}: rescale the target")


def bin_rows(
    rows: Rows, source: Source, binner: Binner, n_outputs: int, holdout: Holdout | None = None
) -> tuple[Source, Callable[[Executor], Executor]]:
    """Bin the source of ``rows``. Also return a function that adapts an executor of the result."""
    if rows.pinned_columns is None:
        return bin_source(source, binner, n_outputs, holdout), lambda executor: executor
    binners = PartyBinners(binner, rows.pinned_columns)
    return binners.bin(source), partial(BoostingAtParties, binners=binners)

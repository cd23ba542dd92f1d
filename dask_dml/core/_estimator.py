"""The base class of all estimators, which checks their parameters and their input.

The built-in models call `_open_run`. Custom ones use the functions of `_custom`. The work of
opening a fit is in `_run` and `_resumption`, and that of comparing features in `_features`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from copy import copy, deepcopy
from dataclasses import replace
from functools import wraps
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, ParamSpec, Self, TypeVar

import numpy as np
from numpy.typing import DTypeLike
from sklearn.base import BaseEstimator, ClassifierMixin, RegressorMixin
from sklearn.utils import Tags, check_random_state
from sklearn.utils.validation import check_is_fitted

from dask_dml._call.fit_wrapper import FitsNearWorkers
from dask_dml._call.jobs.placement import keep_with_data
from dask_dml._call.monitoring.diagnosis import Diagnosis, diagnose
from dask_dml._call.monitoring.stages import TrackedCall, track_call
from dask_dml._call.runtime.runtime import (
    Arrange,
    ColumnRequest,
    Runtime,
    check_runtime_and_callbacks,
    default_runtime,
)
from dask_dml._call.runtime.supervision import open_scope
from dask_dml._data.blocks.block_source import Source
from dask_dml._data.blocks.cache.fit_cache import FitCache
from dask_dml._data.blocks.parties.results import Placement
from dask_dml._data.blocks.shuffle.plan import ShufflePlan
from dask_dml._data.collections.base_dataset import Parties
from dask_dml._data.inputs.containers import FloatType, RowFunction, container_of, open_container
from dask_dml._data.inputs.coordinates import check_coordinates
from dask_dml._data.inputs.encoded_features import check_target_means
from dask_dml._data.inputs.raw_input import read_like_training
from dask_dml._data.inputs.rows import Rows, get_parties, open_rows
from dask_dml._data.inputs.set_output import RowTransformer
from dask_dml._data.models.persistence import Storable
from dask_dml._data.values.targets import TargetKind
from dask_dml._distributed.load_balancer import USUAL_ROUNDS
from dask_dml._distributed.topologies.topology import TrainingPlan
from dask_dml._engine.checkpoint import Checkpoint
from dask_dml._engine.data_summary import DataSummary, EncodeTarget
from dask_dml._engine.loop import Callback
from dask_dml._engine.query import A, Query, Step
from dask_dml._math.environment import describe_environment
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.compat.stdlib import ordering_catchers
from dask_dml._utils.objects import without_keys
from dask_dml._utils.param_validation import check_parameters, with_parameters, wrong_argument
from dask_dml._utils.paths import without_secrets
from dask_dml._utils.typing import Array
from dask_dml.core._features import FeatureSchema
from dask_dml.core._resumption import Resumption
from dask_dml.core._run import FitSettings, Run, open_run, open_single_pass
from dask_dml.errors import DataError, DataWarning, IncompatibleError

if TYPE_CHECKING:
    from dask_dml._data.collections.dask_arrays import RowArray
    from dask_dml._math.matrix.operations import BlockMatrix

# With no more rows than this, it is not suspicious if most have a class of their own.
_FEW_ROWS = 20
_HISTORY_TABLES = ("history_", "faults_")
_TARGET_KINDS = {ClassifierMixin: TargetKind.CLASSES, RegressorMixin: TargetKind.NUMBERS}

P = ParamSpec("P")
T = TypeVar("T")


@with_parameters
class RunParameters:
    """Mixin with the constructor parameters that all estimators share.

    Parameters
    ----------
    runtime : Runtime or None
        Where to run. None uses the current Dask client if there is one, otherwise this process.
    callbacks : sequence of callable
        Functions that are called with every event of the fit.
    checkpoint : Checkpoint, path, URL or None
        Where to write checkpoints. If a fit is interrupted, repeating the same call resumes it, and
        the result is bit-for-bit identical to that of an uninterrupted fit.

    Examples
    --------
    >>> from dask_dml.core import Estimator, RunParameters, with_parameters
    >>> @with_parameters
    ... class Model(RunParameters, Estimator):
    ...     tol: float = 1e-6
    >>> sorted(Model().get_params())
    ['callbacks', 'checkpoint', 'runtime', 'tol']
    """

    runtime: Runtime | None = None
    callbacks: Sequence[Callback] = ()
    checkpoint: Checkpoint | str | Path | None = None


def draw_seed(random_state: int | np.random.RandomState | None) -> int:
    """Return a seed. None gives a fixed one, so that fits are reproducible by default."""
    return int(check_random_state(random_state or 0).randint(np.iinfo(np.int32).max))


def rollback_on_error(method: Callable[P, T]) -> Callable[P, T]:
    """Decorate a method to roll back its object's attributes if it raises or is interrupted."""

    @wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        attributes = vars(args[0])
        before = dict(attributes)
        try:
            return method(*args, **kwargs)
        except BaseException:
            attributes.clear()
            attributes.update(before)
            raise

    return call


class Estimator(FitsNearWorkers, Storable):
    """Base class for all estimators.

    Attributes
    ----------
    n_features_in_ : int
    feature_names_in_ : ndarray of shape (p,)
        Names of the features seen during fit. Only defined if the features have names.
    n_iter_ : int
    n_passes_ : float
        Number of passes over the full data.
    history_ : DataFrame
        One row per round.
    faults_ : DataFrame
        One row per fault event, such as a lost worker.
    environment_ : dict
        The library versions, platform and BLAS kernels of the process that ran the fit. Unlike
        `history_`, it is kept in a saved model.

    Examples
    --------
    This estimator needs only the feature means, which are computed before the solver starts. Its
    solver therefore stops immediately.

    >>> from dask_dml.core import CONVERGED, Estimator, RunParameters, Solver, State
    >>> from dask_dml.core import train, with_parameters
    >>> class Finished(Solver):
    ...     def start(self):
    ...         return State(reason=CONVERGED)
    >>> @with_parameters
    ... class Centroid(RunParameters, Estimator):
    ...     def fit(self, X, y=None):
    ...         def make_solver(summary):
    ...             self.center_ = summary.mean
    ...             return Finished()
    ...         train(self, make_solver, X)
    ...         return self
    >>> model = Centroid().fit([[1.0, 10.0], [3.0, 30.0]])
    >>> model.center_.tolist(), model.n_features_in_
    ([2.0, 20.0], 2)
    """

    runtime: Runtime | None
    callbacks: Sequence[Callback]
    checkpoint: Checkpoint | str | Path | None

    _is_placed_by_size = True
    _target_kind: ClassVar[TargetKind] = TargetKind.NONE
    # Whether the estimator supports multi-output targets, that is, a y with several columns.
    _is_multi_output: ClassVar[bool] = False
    # Whether it fits such columns one after another, in which case it cannot resume.
    _fits_targets_in_turn: ClassVar[bool] = False

    def __init_subclass__(cls, **options: object) -> None:
        super().__init_subclass__(**options)
        for mixin in _TARGET_KINDS.keys() & cls.__mro__:
            if cls.__mro__.index(mixin) > cls.__mro__.index(BaseEstimator):
                raise TypeError(
                    f"{cls.__name__} lists {mixin.__name__} after Estimator, where scikit-learn "
                    "does not recognize it: make it the first base class"
                )
            cls._target_kind = _TARGET_KINDS[mixin]

    def diagnose(self) -> Diagnosis:
        """Report what slowed down or disrupted the last fit, and how to fix it.

        Returns
        -------
        Diagnosis
            A tuple of findings, with the most important first. Printing it shows them as sentences.
            It is empty if there were no problems.

        Raises
        ------
        IncompatibleError
            If the model was saved and loaded again, since its training history is not saved.

        Examples
        --------
        >>> from dask_dml.linear_model import LogisticRegression
        >>> LogisticRegression().fit([[0.0], [1.0], [2.0], [3.0]], [0, 1, 0, 1]).diagnose()
        Nothing slowed or disturbed this fit.
        """
        check_is_fitted(self)
        if "_history" not in vars(self):
            raise IncompatibleError(
                f"{type(self).__name__}.diagnose() needs the history of the fit, which is not kept "
                "in a saved model, and this one was loaded: call it before you save the model"
            )
        return diagnose(self.history_, self.faults_, self._supports_plan)

    def report(
        self,
        path: str | PathLike[str],
        X: object = None,
        y: object = None,
        sample_weight: object = None,
        *,
        pos_label: str | float | None = None,
    ) -> None:
        """Write an HTML report on this model and its last fit; see `dask_dml.write_report`."""
        # Imported lazily, because most fits never write a report.
        from dask_dml.inspection._report import write_report

        write_report(self, path, X, y, sample_weight=sample_weight, pos_label=pos_label)

    def __getstate__(self) -> dict[str, object]:
        state = dict(super().__getstate__())
        # Drop lazy attributes such as `labels_`, whose task graphs hold training data or futures.
        for name, value in list(state.items()):
            if name.endswith("_") and container_of(value).is_lazy:
                del state[name]
        # The tables of the history are dropped too, since skops, and so MLflow, rejects DataFrames.
        if "_history" in state:
            state = without_keys(state, _HISTORY_TABLES)
        return state

    if not TYPE_CHECKING:  # mypy would accept any attribute name if it saw `__getattr__`

        def __getattr__(self, name: str) -> Any:
            """Build the tables of the history, which would double the time of a small fit."""
            if name in _HISTORY_TABLES and "_history" in vars(self):
                self.history_ = self._history.frame()
                self.faults_ = self._history.faults_frame()
                self.history_.attrs["environment"] = dict(self.environment_)
                return vars(self)[name]
            return super().__getattr__(name)

    def __dir__(self) -> list[str]:
        return sorted({*super().__dir__(), *(_HISTORY_TABLES if "_history" in vars(self) else ())})

    def __deepcopy__(self, memo: dict[int, object]) -> Self:
        # Unlike pickling, copying keeps the lazy attributes.
        copied = copy(self)
        memo[id(self)] = copied
        copied.__dict__.update(deepcopy(vars(self), memo))
        return copied

    def __sklearn_tags__(self) -> Tags:
        tags = super().__sklearn_tags__()
        tags.input_tags.sparse = True
        tags.target_tags.multi_output = self._is_multi_output
        return tags

    # -- running ----------------------------------------------------------------------------

    def _runtime(self) -> Runtime:
        return default_runtime() if self.runtime is None else self.runtime

    @property
    def _max_iter(self) -> int:
        """The iteration limit, or 100 if `max_iter` is missing or None (as in sklearn's Ridge)."""
        max_iter: int | None = getattr(self, "max_iter", None)
        return 100 if max_iter is None else max_iter

    @contextmanager
    def _open_run(
        self,
        rows: Rows,
        columns: ColumnRequest | None = None,
        *,
        source: Source | None = None,
        may_fetch: Callable[[Source], bool] = lambda _: True,
        plan_shuffle: Callable[[Source], ShufflePlan | None] = lambda _: None,
        cache: FitCache | None = None,
        inputs: Mapping[str, object] | None = None,
    ) -> Iterator[Run]:
        """Open the run of a fit. If the fit succeeds, set the attributes that all models share.

        The blocks come from ``rows``, unless the model has prepared a ``source`` of its own. By
        default, ``columns`` asks for whole rows. ``may_fetch`` can forbid copying a small dataset
        to this process. See `open_run` for ``plan_shuffle`` and ``cache``, and `Resumption` for
        ``inputs``.
        """
        resumption = Resumption(
            estimator=self,
            checkpoint=self.checkpoint,
            has_peers=self._runtime().plan.has_peers,
            fits_targets_in_turn=self._fits_targets_in_turn,
            inputs=inputs or {},
        )
        with self._open_call(self.callbacks, columns, may_fetch) as settings:
            if source is None:
                source = rows.source(self)

            def check_features(summary: DataSummary) -> None:
                check_target_means(rows.feature_origins, rows.sample_weight, len(summary.classes))

            with open_run(source, settings, resumption, plan_shuffle, cache) as run:
                yield replace(run, on_summary=check_features)
        self._feature_schema.record(rows, len(run.source.feature_names))
        self._history = run.history
        self.environment_ = describe_environment()
        for name in _HISTORY_TABLES:  # They are built when they are first needed.
            self.__dict__.pop(name, None)

    @contextmanager
    def _open_pass(self, data: Rows | Source) -> Iterator[Run]:
        """Open a run for a single query. It sets no attributes and calls no user's callback."""
        with self._open_call(callbacks=()) as settings:
            source = data.source(self) if isinstance(data, Rows) else data
            with open_single_pass(source, settings) as run:
                yield run

    @contextmanager
    def _open_call(
        self,
        callbacks: Sequence[Callback],
        columns: ColumnRequest | None = None,
        may_fetch: Callable[[Source], bool] = lambda _: True,
    ) -> Iterator[FitSettings]:
        """Supervise a call and report its progress. Yields the settings for its run."""
        runtime = self._runtime()
        tol: float | None = getattr(self, "tol", None)
        with open_scope(self) as scope, track_call(self, runtime.client, callbacks) as call:
            call.begin("reading the rows")
            yield FitSettings(
                runtime=runtime,
                call=call,
                scope=scope,
                max_iter=self._max_iter,
                tol=-math.inf if tol is None else tol,
                columns=columns or ColumnRequest(Arrange.WHOLE_ROWS, type(self).__name__),
                expected_rounds=self._expected_rounds,
                # An explicit runtime is obeyed.
                may_fetch=lambda source: (
                    self.runtime is None and not scope.is_local and may_fetch(source)
                ),
            )

    def _run_query(
        self,
        query: Query[A],
        X: object,
        y: object,
        sample_weight: object,
        steps: Sequence[Step] = (),
    ) -> A:
        """Run the steps and then a query on new data, and return the sum of the query's results."""
        with open_scope(self) as scope:
            keep_with_data(scope, self, [X, y, sample_weight])
            with self._open_pass(self._open_rows(X, y, sample_weight)) as run:
                self._feature_schema.check_width(len(run.source.feature_names))
                for step in steps:
                    run.executor.derive(step)
                return run.executor.run_round(query).total

    def _track_call(self) -> AbstractContextManager[TrackedCall]:
        """Report the progress of a fit that has stages before its `_open_run`."""
        return track_call(self, self._runtime().client, self.callbacks)

    def _expected_rounds(self, source: Source) -> int:
        """Estimate the number of training rounds, to decide if rebalancing the data is worth it."""
        return USUAL_ROUNDS

    # -- arguments --------------------------------------------------------------------------

    def __setattr__(self, name: str, value: object) -> None:
        if name == "checkpoint" and isinstance(value, str) and without_secrets(value) != value:
            # scikit-learn's repr prints all parameters, which would expose credentials in the URL.
            # We wrap the URL in a `Checkpoint`, whose repr hides them.
            value = Checkpoint(value)
        super().__setattr__(name, value)

    def _check_arguments(self) -> None:
        """Raise an error for invalid or incompatible parameters, before any data is read."""
        check_parameters(self)
        check_runtime_and_callbacks(self)
        if not isinstance(self.checkpoint, Checkpoint | str | Path | None):
            expected = "a path, a URL, a dask_dml.Checkpoint or None"
            raise wrong_argument(self, "checkpoint", expected, TypeError)
        if self.runtime is not None:
            self._check_plan(self.runtime.plan)

    def _check_plan(self, plan: TrainingPlan, reason: str = "") -> None:
        """Raise `IncompatibleError` if the estimator does not support ``plan``.

        A `TrainingPlan` holds the runtime's topology and consistency settings.
        The error message blames ``reason``, or the estimator if ``reason`` is empty.
        """
        if not plan.is_synchronous:
            raise IncompatibleError(
                f"{reason or type(self).__name__} needs synchronous sums, but the runtime asks for "
                f"{plan.name}: use the default topology and consistency"
            )

    def _supports_plan(self, plan: TrainingPlan) -> bool:
        """Return whether the topology and consistency in ``plan`` are supported."""
        try:
            self._check_plan(plan)
        except IncompatibleError:
            return False
        return True

    # -- prediction and transformation ------------------------------------------------------

    @property
    def _feature_schema(self) -> FeatureSchema:
        return FeatureSchema(self)

    @ordering_catchers
    def _map_rows(
        self,
        function: Callable[[BlockMatrix], BlockMatrix],
        X: object,
        dtype: DTypeLike,
        row_shape: tuple[int, ...] = (),
    ) -> RowArray:
        """Check that X has the features seen during `fit`, and apply ``function`` to each block.

        ``dtype`` and ``row_shape`` are those of one row's result. If X is chunked by columns, the
        chunks are joined into whole rows first, unless the function is a `ColumnSum`.

        The result is a NumPy array for X in memory, and otherwise lazy: a Series or a DataFrame for
        a Dask DataFrame, federated rows if a transformer is given those, or else a dask array.
        """
        rows = self._open_rows(X)
        described = RowFunction(
            function,
            dtype,
            row_shape=row_shape,
            estimator=self,
            check_width=self._feature_schema.check_width,
            name_features=(lambda: self._names_out) if isinstance(self, RowTransformer) else None,
            place=self._place,
        )
        return rows.map(described)

    def _place(self, parties: Parties) -> Placement:
        return self._runtime().place(parties)

    def _open_rows(self, X: object, y: object = None, sample_weight: object = None) -> Rows:
        """Open the input data, and check its feature names against those seen during fit."""
        check_is_fitted(self)
        return self._open_features(read_like_training(self, X), y, sample_weight)

    def _get_input_dtype(self, X: object) -> FloatType:
        """Return the float type of the features of X."""
        return open_container(read_like_training(self, X)).dtype

    def _open_features(self, X: object, y: object, sample_weight: object) -> Rows:
        """Like `_open_rows`, for input that needs no encoding."""
        rows = replace(open_rows(X, y, sample_weight), continues_fit=True)
        check_coordinates(self, X if rows.dataset is None else rows.dataset)
        self._feature_schema.check_columns(rows.X)
        # `partial_fit` must not forget the coordinates after a batch that has none.
        return replace(rows, coordinates=self._coordinates) if self._coordinates else rows

    def _pin_to_parties(self, values: Any, X: object) -> Any:
        """Make lazy ``values`` for the rows of X compute at the parties that own those rows.

        Unless X is federated, they are returned as they are.
        """
        parties = get_parties(X)
        return values if parties is None else self._place(parties).pin(values)


class WeightedClasses(Estimator):
    """Base class for classifiers that support ``class_weight``.

    Parameters
    ----------
    class_weight : dict, "balanced" or None
        Multiplier of the sample weights for each class. "balanced" gives every class the same total
        weight.
    """

    class_weight: dict[Any, float] | str | None

    # The minimum number of classes that must have samples with a positive weight.
    _min_classes: ClassVar[int] = 2
    _balanced_names: ClassVar[tuple[str, ...]] = ("balanced",)

    def _check_arguments(self) -> None:
        super()._check_arguments()
        given = self.class_weight
        is_balanced = isinstance(given, str) and given in self._balanced_names
        if not (isinstance(given, dict | None) or is_balanced):
            raise wrong_argument(self, "class_weight", "a dict, 'balanced' or None")

    def _encode_target(self, summary: DataSummary) -> tuple[DataSummary, EncodeTarget]:
        """Apply `class_weight`, and return the reweighted data summary and the label encoder."""
        classes = summary.classes
        n_classes = len(summary.class_rows)
        n_rows = summary.n_rows
        are_labels_mostly_unique = n_rows > _FEW_ROWS and n_classes > n_rows / 2
        if classes.dtype.kind in "iuf" and are_labels_mostly_unique:
            warn_at_call_site(
                f"y has {n_classes:,} different numbers in {n_rows:,} rows: if it is an amount "
                "and not a class, use a regressor such as Ridge",
                DataWarning,
            )
        factors = self._class_factors(summary)
        if factors is not None:
            weighted_totals = summary.class_weight * factors
            summary = replace(summary, class_weight=weighted_totals)
            summary = summary.with_weight(float(weighted_totals.sum()))
        self._check_class_count(summary)
        return summary, EncodeTarget(classes, factors)

    def _check_class_count(self, summary: DataSummary) -> None:
        """Raise `DataError` if too few classes have a positive weight."""
        classes = summary.classes
        present = classes[summary.class_weight > 0.0].tolist()
        if len(present) < self._min_classes:
            contents = "only one class" if present else "none"
            raise DataError(
                f"{type(self).__name__} needs samples of {self._min_classes} or more classes in "
                f"y with a positive weight, but the data contains {contents}: found {present} of "
                f"{classes[:10].tolist()}"
            )

    def _class_factors(self, summary: DataSummary) -> Array | None:
        """Return the sample weight multiplier of each class, shape (K,), or None if unweighted."""
        given = self.class_weight
        classes = summary.classes
        if given is None:
            return None
        if isinstance(given, str):  # "balanced"; a class without weight gets the factor 0
            totals = summary.class_weight  # the sum of the sample weights in each class
            divisors = np.where(totals > 0.0, totals, np.inf)
            return np.asarray(totals.sum() / (len(classes) * divisors))
        unknown = [label for label in given if label not in classes]
        if unknown:
            raise ValueError(
                f"{type(self).__name__}(class_weight=...) names classes {unknown} that y does not "
                f"have; it has {classes[:10].tolist()}"
            )
        factors = np.array([float(given.get(label, 1.0)) for label in classes])
        if not np.all(np.isfinite(factors) & (factors >= 0.0)):
            raise wrong_argument(self, "class_weight", "finite weights >= 0")
        return factors

"""The base of all estimators: rows in, a run of rounds, and the attributes that tell of it.

Most kinds of models call `train` and `ask`. Others open a run with `_open_run`.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from copy import copy, deepcopy
from dataclasses import dataclass, replace
from functools import partial, wraps
from os import PathLike
from pathlib import Path
from typing import Any, ClassVar, ParamSpec, Self, TypeVar

import dask.array as da
import numpy as np
import pandas as pd
from dask.base import is_dask_collection
from sklearn.utils.validation import _check_feature_names, check_is_fitted

from dask_dml._asynchronous.topology import TrainingPlan
from dask_dml._base.persistence import Storable
from dask_dml._base.runtime import Runtime
from dask_dml._base.set_output import RowTransformer
from dask_dml._data.block_source import Source
from dask_dml._data.dask_collections import has_partitions, map_frame, map_rows
from dask_dml._data.dtypes import default_names
from dask_dml._data.inputs import Rows, open_rows
from dask_dml._data.parties.federated_dataset import OwnedDataset
from dask_dml._distributed.load_balancer import USUAL_ROUNDS
from dask_dml._distributed.locality import load_into_this_process
from dask_dml._distributed.tasks import new_run_id
from dask_dml._engine.checkpoint import Checkpoint, CheckpointKeeper, describe_fit
from dask_dml._engine.data_summary import Survey, SurveyQuery, TargetEncoder, TargetKind
from dask_dml._engine.local_executor import LocalExecutor
from dask_dml._engine.loop import Listener, RunSpec, run
from dask_dml._engine.query import A, Executor, Query, RoundResult, Step
from dask_dml._engine.solver import S, Solver
from dask_dml._monitoring.history import Diagnosis, History, diagnose
from dask_dml._monitoring.stages import Call, followed
from dask_dml._utils.param_validation import check_parameters, with_parameters, wrong_argument
from dask_dml._utils.paths import without_secrets
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError, IncompatibleError

# How raw rows become those that a model in a pipeline knows.
_LAST_STEP = "The last step of a pipeline takes model[:-1].transform(X)"

P = ParamSpec("P")
T = TypeVar("T")


@dataclass(frozen=True)
class Run:
    """One call of `fit`, with the blocks of its rows in reach."""

    source: Source
    executor: Executor
    run_id: str
    keeper: CheckpointKeeper | None
    history: History
    listeners: Sequence[Listener]  # the history is one of them
    plan: TrainingPlan
    max_iter: int
    tol: float

    def survey(self, query: SurveyQuery) -> RoundResult[Any]:
        """Survey the rows, and compare them with those of the checkpoint."""
        survey = self.executor.ask(query)
        if survey.total.weight <= 0.0:
            raise DataError("sample_weight is zero in every row: give some rows a positive weight")
        if self.keeper is not None:
            self.keeper.check_data(survey.total)
        return survey

    def describe(self, solver: str, loss: str = "", why: str = "") -> RunSpec:
        """Describe the rounds of a solver for listeners."""
        chunks, n_columns = self.source.row_chunks, len(self.source.feature_names)
        size = sum(chunks), n_columns, len(chunks)
        return RunSpec(self.run_id, solver, loss, *size, self.max_iter, self.tol, why)

    def train(
        self, solver: Solver[Any], spec: RunSpec, survey: RoundResult[Any], passes: float = 1.0
    ) -> tuple[Any, float]:
        """Run the rounds of a solver; see `run`."""
        return run(solver, self.executor, spec, survey, self.listeners, passes, self.keeper)


@with_parameters
class RunParameters:
    """Parameters of all estimators.

    Parameters
    ----------
    runtime : Runtime or None
        Where to run; None is the current Dask client if there is one, otherwise this process.
    callbacks : sequence of callable
        Functions that are called with every event of the fit.
    checkpoint : Checkpoint, path, URL or None
        Where to keep checkpoints. If a fit is interrupted, the same call resumes it, and ends with
        the same bits as a fit without interruption.
    """

    runtime: Runtime | None = None
    callbacks: Sequence[Listener] = ()
    checkpoint: Checkpoint | str | Path | None = None


def undone_on_error(method: Callable[P, T]) -> Callable[P, T]:
    """Have a method restore all attributes of its object if it fails or is interrupted."""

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


class Estimator(Storable):
    """Base of the estimators.

    Attributes
    ----------
    n_features_in_ : int
    feature_names_in_ : ndarray of shape (p,)
        Names of the columns, if they have any.
    n_iter_ : int
    n_passes_ : float
        Passes over the full data.
    history_ : DataFrame
        One row for each round.
    faults_ : DataFrame
        One row for each thing that happened to the workers.
    """

    runtime: Runtime | None
    callbacks: Sequence[Listener]
    checkpoint: Checkpoint | str | Path | None

    _target_kind: ClassVar[TargetKind] = TargetKind.NONE
    # Whether y may have several columns, each of which is a target.
    _takes_columns: ClassVar[bool] = False

    def diagnose(self) -> Diagnosis:
        """Say what slowed or disturbed the last fit, and what to change.

        Returns
        -------
        Diagnosis
            A tuple of findings, the most important one first, which prints as sentences. It is
            empty if there was nothing.

        Raises
        ------
        IncompatibleError
            If the model was loaded, since its history is not saved.

        Examples
        --------
        >>> from dask_dml.linear_model import LogisticRegression
        >>> LogisticRegression().fit([[0.0], [1.0], [2.0], [3.0]], [0, 1, 0, 1]).diagnose()
        Nothing slowed or disturbed this fit.
        """
        check_is_fitted(self)
        if "history_" not in vars(self):
            raise IncompatibleError(
                f"{type(self).__name__}.diagnose() needs the history of the fit, which is not kept "
                "in a saved model, and this one was loaded: call it before you save the model"
            )
        return diagnose(self.history_, self.faults_, self._has_plan)

    def report(
        self, path: str | PathLike[str], X: Any = None, y: Any = None, sample_weight: Any = None
    ) -> None:
        """Write a page about this model and its last fit; see `dask_dml.write_report`."""
        # Late, as few fits need it.
        from dask_dml.inspection._report import write_report

        write_report(self, path, X, y, sample_weight)

    def __getstate__(self) -> dict[str, Any]:
        # The graph of a lazy attribute, such as `labels_`, holds training rows or futures.
        state = super().__getstate__()
        return {name: value for name, value in state.items() if not is_dask_collection(value)}

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        # Unlike a pickle, a copy keeps lazy attributes.
        copied = memo[id(self)] = copy(self)
        copied.__dict__.update(deepcopy(vars(self), memo))
        return copied

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.input_tags.sparse = True
        tags.target_tags.multi_output = self._takes_columns
        return tags

    # -- running ----------------------------------------------------------------------------

    def _runtime(self) -> Runtime:
        return Runtime() if self.runtime is None else self.runtime

    @property
    def _max_iter(self) -> int:
        """Most iterations; 100 if the parameter is None, as in scikit-learn's Ridge, or missing."""
        max_iter: int | None = getattr(self, "max_iter", None)
        return 100 if max_iter is None else max_iter

    @contextmanager
    def _open_run(
        self,
        rows: Rows,
        needs_rows: str | None = None,
        stays_for: str = "",
        *,
        may_fetch: bool = True,
        is_fit: bool = True,
    ) -> Iterator[Run]:
        """Choose where to compute, and hold the blocks of some rows there for a while.

        A fit keeps checkpoints, and sets the attributes that all estimators have. `Runtime` knows
        what ``needs_rows`` and ``stays_for`` mean; by default, the estimator needs whole rows. If
        it ``may_fetch``, small data is fetched from a cluster, since it is fitted sooner here.
        """
        name, runtime = type(self).__name__, self._runtime()
        needs_rows = name if needs_rows is None else needs_rows
        tol: float | None = getattr(self, "tol", None)
        limits = self._max_iter, -math.inf if tol is None else tol
        with ExitStack() as opened:
            call = opened.enter_context(self._followed(is_fit))
            call.begin("reading the rows")
            source, history = rows.source(self), call.history
            run_id = history.run_id if is_fit else new_run_id()
            source, history.layout = runtime.arrange_columns(source, needs_rows, stays_for)
            keeper = self._make_keeper(source, run_id, history) if is_fit else None
            small = load_into_this_process(source) if self.runtime is None and may_fetch else None
            executor: Executor
            if small is None:
                n_rounds = self._expected_rounds(source) if is_fit else 1
                executor = runtime.executor(source, run_id, n_rounds)
            else:
                executor = LocalExecutor(small)
            opened.callback(executor.close)
            is_local = isinstance(executor, LocalExecutor)
            history.where = "in this process" if is_local else "on a cluster"
            if small is not None:
                megabytes = sum(source.block_nbytes) / 1e6
                history.where += f", sooner than a cluster: {megabytes:.2g} MB"
            if not (runtime.plan.is_in_step or executor.is_resident):
                gigabytes = sum(source.block_nbytes) / 1e9
                raise IncompatibleError(
                    f"a {runtime.plan.name} fit keeps all rows in memory, and {gigabytes:.3g} GB "
                    "are too large for it: add workers, or use the default topology and "
                    "consistency, which read rows again in each round"
                )
            if keeper is not None:
                opened.enter_context(keeper)
            chunks = source.row_chunks
            call.size = sum(chunks), len(source.feature_names), len(chunks)
            yield Run(
                source, executor, run_id, keeper, history, call.listeners, runtime.plan, *limits
            )
        if not is_fit:
            return
        self._set_columns(rows, len(source.feature_names))
        self.history_, self.faults_ = history.frame(), history.faults_frame()
        self._history = history

    def _followed(self, is_fit: bool = True) -> AbstractContextManager[Call]:
        """Show the stages of a method; only those of fits go to the callbacks."""
        return followed(self, self._runtime(), self.callbacks if is_fit else ())

    def _set_columns(self, rows: Rows, n_columns: int) -> None:
        """Set the attributes that describe the columns of a fit."""
        self.n_features_in_ = n_columns
        if rows.names is not None:
            self.feature_names_in_ = np.asarray(rows.names, dtype=object)
        elif hasattr(self, "feature_names_in_"):
            del self.feature_names_in_

    def _make_keeper(
        self, source: Source, run_id: str, history: History
    ) -> CheckpointKeeper | None:
        """Open the checkpoint that the user wants, which keeps the fit of one target."""
        place, name = self.checkpoint, type(self).__name__
        if place is None:
            return None
        shape = np.shape(getattr(source, "y", ()))
        if len(shape) == 2:
            raise IncompatibleError(
                f"{name}(checkpoint=...) keeps the fit of one target, and y has shape {shape}: "
                "leave the checkpoint out, or fit each column by itself"
            )
        fit = describe_fit(name, self._plain_params(), source.row_chunks, source.feature_names)
        place = place if isinstance(place, Checkpoint) else Checkpoint(place)
        return CheckpointKeeper(place, fit, run_id, history)

    def _expected_rounds(self, source: Source) -> int:
        """Estimate the rounds of a fit, which decide how much moving of blocks pays off."""
        return USUAL_ROUNDS

    # -- arguments --------------------------------------------------------------------------

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "checkpoint" and isinstance(value, str) and without_secrets(value) != value:
            value = Checkpoint(value)  # scikit-learn shows all arguments, and this hides secrets
        super().__setattr__(name, value)

    def _check_arguments(self) -> None:
        """Refuse arguments that are wrong or do not go together, before any data is read."""
        check_parameters(self)
        listeners, place = self.callbacks, self.checkpoint
        has_functions = isinstance(listeners, Sequence) and all(map(callable, listeners))
        has_place = isinstance(place, Checkpoint | str | Path | None)
        for name, is_valid, wanted in (
            ("runtime", isinstance(self.runtime, Runtime | None), "a dask_dml.Runtime or None"),
            ("callbacks", has_functions, "a list of functions of an event"),
            ("checkpoint", has_place, "a path, a URL, a dask_dml.Checkpoint or None"),
        ):
            if not is_valid:
                raise wrong_argument(self, name, wanted, TypeError)
        if self.runtime is not None:
            self._check_plan(self.runtime.plan)

    def _check_plan(self, plan: TrainingPlan, reason: str = "") -> None:
        """Refuse a way of training together that the estimator does not have, for some reason."""
        if not plan.is_default:
            raise IncompatibleError(
                f"{reason or type(self).__name__} needs sums in step, but the runtime asks for "
                f"{plan.name}: use the default topology, consistency and aggregation"
            )

    def _has_plan(self, plan: TrainingPlan) -> bool:
        """Return whether the estimator can train together in this way."""
        try:
            self._check_plan(plan)
        except IncompatibleError:
            return False
        return True

    # -- rows after the fit -----------------------------------------------------------------

    def _map_rows(
        self,
        function: Callable[[Any], Any],
        X: Any,
        dtype: Any,
        width: int | tuple[int, ...] = 0,
    ) -> Any:
        """Apply a function to blocks of whole rows, with the columns of the fit; see `map_rows`."""
        rows = self._open_rows(X)
        if isinstance(rows.dataset, OwnedDataset):
            raise IncompatibleError(
                f"{type(self).__name__} needs all columns of a row, and those of "
                f"{rows.dataset.url} may not be brought together: use a linear model"
            )
        widths = width if isinstance(width, tuple) else (width,) * (width > 0)
        if has_partitions(rows.X) and len(widths) < 2:
            return self._map_partitions(function, rows.X, dtype, *widths)

        def apply(features: Any) -> Any:
            if isinstance(features, da.Array):
                features = features.rechunk({1: -1})
            return map_rows(function, features, dtype, width)

        result = self._apply(apply, rows)
        is_transformed = rows.is_pinned and isinstance(self, RowTransformer) and width
        return rows.dataset.with_features(result) if is_transformed else result

    def _map_partitions(
        self, function: Callable[[Any], Any], X: Any, dtype: Any, width: int = 0
    ) -> Any:
        """Apply a function to the partitions of opened rows; see `map_frame`."""
        columns: Any = None
        if width:
            columns = self._names_out if isinstance(self, RowTransformer) else pd.RangeIndex(width)
        mapped = map_frame(function, X, dtype, columns)
        self._check_width(len(X.columns))
        return mapped

    def _apply(self, function: Callable[[Any], Any], rows: Rows) -> Any:
        """Apply a function to all features, where their owners are if they have some."""
        features = rows.dataset.X if rows.is_pinned else rows.features(self)
        self._check_width(features.shape[1])
        keep, found = self._keep_with_owners(rows.X), function(features)
        return found if keep is None else keep(found)

    def _open_rows(self, X: Any, y: Any = None, sample_weight: Any = None) -> Rows:
        """Open rows, and compare the names of their columns with those of the fit."""
        check_is_fitted(self)
        rows = open_rows(X, y, sample_weight)
        if rows.dataset is None:
            self._check_names(rows.X)
        else:
            self._check_dataset(rows.dataset)
        return rows

    def _keep_with_owners(self, X: Any) -> Callable[[da.Array], da.Array] | None:
        """Return a function that computes blocks of rows at their owners, if X has such rows."""
        if not getattr(X, "block_owners", ()):
            return None
        return partial(X.keep_with_owners, self._runtime().site(X.owners))

    def _column_names(self) -> tuple[str, ...]:
        """Return the names of the fit's columns, for messages."""
        names = getattr(self, "feature_names_in_", None)
        return tuple(map(str, default_names(self.n_features_in_) if names is None else names))

    def _check_names(self, X: Any) -> None:
        """Compare column names with those of the fit, and warn or refuse as scikit-learn does."""
        columns = getattr(X, "columns", None)
        fitted = getattr(self, "feature_names_in_", None)
        if columns is None or (fitted is not None and [*columns] == [*fitted]):
            return
        try:
            # An empty frame has the names; slicing a dask frame would compute a partition.
            _check_feature_names(self, pd.DataFrame(columns=columns), reset=False)
        except ValueError as error:
            advice = f"Give {type(self).__name__} the columns it was fitted on. {_LAST_STEP}"
            raise DataError(f"{str(error).rstrip()}\n{advice}") from None

    def _check_dataset(self, dataset: Any) -> None:
        """Refuse a dataset whose columns differ from those of the fit, or are in another order."""
        self._check_width(dataset.n_columns)
        fitted = getattr(self, "feature_names_in_", dataset.feature_names)
        for j, (name, found) in enumerate(zip(fitted, dataset.feature_names, strict=True)):
            if str(name) != found:
                raise DataError(
                    f"column {j} of {dataset.url} is {found!r}, and that of the fit was {name!r}: "
                    f"give {type(self).__name__} the columns of its fit, in order"
                )
        # Columns may have no names, so the positions of the owners' columns are compared as well.
        known = {} if self._ownership is None else self._ownership.columns
        for owner in getattr(dataset, "owners", ()) if known else ():
            start, stop = known.get(owner.name, owner.columns)
            if (start, stop) != owner.columns:
                raise DataError(
                    f"owner {owner.name!r} has columns {owner.columns[0]} to "
                    f"{owner.columns[1] - 1} of {dataset.url}, and had {start} to {stop - 1} in "
                    "the fit: open the stores in the order of the fit"
                )

    def _check_width(self, n_columns: int) -> None:
        if n_columns != self.n_features_in_:
            raise DataError(
                f"X has {n_columns} features, but {type(self).__name__} is expecting "
                f"{self.n_features_in_} features as input: give it the columns it was fitted on. "
                f"{_LAST_STEP}"
            )


class WeightedClasses(Estimator):
    """Base of the classifiers that weight classes.

    Parameters
    ----------
    class_weight : dict, "balanced" or None
        Factor on the weights of each class; "balanced" gives all classes the same total weight.
    """

    class_weight: Any

    # Classes that must have rows with a positive weight.
    _fewest_classes: ClassVar[int] = 2

    def _check_arguments(self) -> None:
        super()._check_arguments()
        given = self.class_weight
        if not (isinstance(given, dict | None) or (isinstance(given, str) and given == "balanced")):
            raise wrong_argument(self, "class_weight", "a dict, 'balanced' or None")

    def _encode_target(self, survey: Survey) -> tuple[Survey, TargetEncoder]:
        """Apply `class_weight`: return the survey with it, and the encoder of labels."""
        classes, n_classes, n_rows = survey.classes, len(survey.class_rows), survey.n_rows
        if classes.dtype.kind in "iuf" and n_classes > n_rows / 2 > 10:
            warnings.warn(
                f"y has {n_classes:,} different numbers in {n_rows:,} rows: if it is an amount "
                "and not a class, use a regressor such as Ridge",
                UserWarning,
                stacklevel=2,
            )
        factors = self._class_factors(survey)
        if factors is not None:
            # The means and variances of the columns stay as they are.
            class_weight = survey.class_weight * factors
            weight = float(class_weight.sum())
            ratio = weight / survey.weight
            survey = replace(
                survey,
                class_weight=class_weight,
                weight=weight,
                moment1=survey.moment1 * ratio,
                moment2=survey.moment2 * ratio,
            )
        present = classes[survey.class_weight > 0.0].tolist()
        if len(present) < self._fewest_classes:
            found = "only one class" if present else "none"
            raise DataError(
                f"{type(self).__name__} needs samples of {self._fewest_classes} or more classes in "
                f"y with a positive weight, but the data contains {found}: found {present} of "
                f"{classes[:10].tolist()}"
            )
        return survey, TargetEncoder(classes, factors)

    def _class_factors(self, survey: Survey) -> Array | None:
        """Return the factor on the weights of each class, shape (K,)."""
        given, classes = self.class_weight, survey.classes
        if given is None:
            return None
        if isinstance(given, str):
            share = np.where(survey.class_weight > 0.0, survey.class_weight, np.inf)
            return np.asarray(survey.class_weight.sum() / (len(classes) * share))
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


def train(
    estimator: Estimator,
    make_solver: Callable[[Survey], Solver[S]],
    X: Any,
    y: Any = None,
    sample_weight: Any = None,
) -> S:
    """Run a solver on all rows, and return its last state.

    The estimator gets the attributes that `Estimator` documents.

    Parameters
    ----------
    estimator : Estimator
        It says where to run, who listens and where checkpoints go.
    make_solver : callable
        Makes the solver from a `Survey` of the rows, which has the means and variances of the
        columns, for example.
    X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
        Features of shape (n, p).
    y, sample_weight : array-like, dask array or Series of shape (n,), optional

    Raises
    ------
    DataError
        If the rows have values that are missing or infinite; the message names the column.
    ClusterError
        If the cluster cannot run a fit.
    """
    estimator._check_arguments()
    with estimator._open_run(open_rows(X, y, sample_weight)) as opened:
        query = SurveyQuery(estimator._target_kind, opened.source.feature_names)
        survey = opened.survey(query)
        spec = opened.describe(type(estimator).__name__)
        state: S
        state, passes = opened.train(make_solver(survey.total), spec, survey)
    estimator.n_iter_, estimator.n_passes_ = state.n_iter, passes
    return state


def ask(
    estimator: Estimator,
    query: Query[A],
    X: Any,
    y: Any = None,
    sample_weight: Any = None,
    steps: Sequence[Step] = (),
) -> A:
    """Return the answer of all rows to a query, after some steps; see `train` for the rows."""
    rows = estimator._open_rows(X, y, sample_weight)
    with estimator._open_run(rows, is_fit=False) as opened:
        estimator._check_width(len(opened.source.feature_names))
        for step in steps:
            opened.executor.derive(step)
        return opened.executor.ask(query).total

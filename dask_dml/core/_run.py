"""Opens what a fit needs: it arranges the data, and creates the executor and the checkpoints."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from dask.utils import format_bytes

from dask_dml._call.monitoring.history import History
from dask_dml._call.monitoring.stages import TrackedCall
from dask_dml._call.runtime.restart import finishing_run
from dask_dml._call.runtime.runtime import ColumnRequest, Runtime
from dask_dml._call.runtime.study import get_site
from dask_dml._call.runtime.supervision import list_earlier_faults
from dask_dml._data.blocks.block_source import DaskSource, Source
from dask_dml._data.blocks.cache.fit_cache import FitCache
from dask_dml._data.blocks.shuffle.in_memory import shuffle_in_memory
from dask_dml._data.blocks.shuffle.plan import ShufflePlan
from dask_dml._distributed.locality import load_into_this_process
from dask_dml._distributed.tasks import new_run_id
from dask_dml._distributed.topologies.topology import TrainingPlan
from dask_dml._engine.checkpoint import StateKeeper
from dask_dml._engine.data_summary import DataSummary, DataSummaryQuery
from dask_dml._engine.executor import Executor, RoundResult
from dask_dml._engine.local_executor import LocalExecutor
from dask_dml._engine.loop import Callback, RunSpec, run_solver
from dask_dml._engine.miscalculation import MiscalculationError
from dask_dml._engine.query import A, Query
from dask_dml._engine.sgd.local_sgd import DescentState, LocalSGD, Q
from dask_dml._engine.solver import S, Solver
from dask_dml._faults.scope import Scope
from dask_dml.core._resumption import Resumption
from dask_dml.errors import DataError


@dataclass(frozen=True)
class Run:
    """The resources of one call to `fit`: its data, executor, checkpoints and callbacks."""

    source: Source
    executor: Executor
    run_id: str
    checkpoints: StateKeeper | None
    history: History
    callbacks: Sequence[Callback]  # `history` is one of these callbacks.
    plan: TrainingPlan
    max_iter: int
    tol: float
    # These read a validation set if its lengths are unknown, and open an executor for it. Both
    # last as long as the run.
    load_validation: Callable[[Source], Source]
    open_validation: Callable[[Source], Executor]
    # Only if the rows were shuffled: opens an executor for them in their stored order.
    open_stored: Callable[[], Executor] | None = None
    on_summary: Callable[[DataSummary], None] = lambda _: None

    @property
    def is_shuffled(self) -> bool:
        """Whether the rows have been shuffled into equal blocks."""
        return self.open_stored is not None

    def run_query(self, query: Query[A]) -> A:
        """Return the total of a query that is no part of any round, and record its faults."""
        result = self.executor.run_round(query)
        latest_round = len(self.history.rows) - 1
        self.history.add_faults(result.faults, latest_round)
        return result.total

    def summarize(self, query: DataSummaryQuery) -> RoundResult[Any]:
        """Compute summary statistics of the data, such as the mean and variance of each feature.

        If the fit saves its state, this pass also hashes the data.
        The total is a `DataSummary`, or the subclass of it that the query returns.
        """
        query = replace(query, block_parties=self.source.columns.target_parties)
        if self.checkpoints is not None:
            query = replace(query, with_hashes=True)
        try:
            summary = self.executor.run_round(query)
        except DataError as error:
            raise self._locate_in_stored_rows(error, query) from error.__cause__
        if summary.total.weight <= 0.0:
            raise DataError("sample_weight is zero in every row: give some rows a positive weight")
        if self.checkpoints is not None:
            self.checkpoints.identify_data(summary.total)
        self.on_summary(summary.total)
        return summary

    def _locate_in_stored_rows(self, error: DataError, query: DataSummaryQuery) -> DataError:
        """Repeat a failed query without the shuffle, so that its error names the stored row.

        Returns that error, or the given one if there was no shuffle or the query now succeeds.
        """
        if self.open_stored is not None:
            with closing(self.open_stored()) as executor:
                try:
                    executor.run_round(query)
                except DataError as located:
                    return located
        return error

    def describe(self, solver: str, loss: str = "", why: str = "") -> RunSpec:
        """Create the `RunSpec`, a description of this fit that is passed to the callbacks."""
        chunks = self.source.row_chunks
        return RunSpec(
            run_id=self.run_id,
            solver=solver,
            loss=loss,
            n_rows=sum(chunks),
            n_columns=len(self.source.feature_names),
            n_blocks=len(chunks),
            max_iter=self.max_iter,
            tol=self.tol,
            why=why,
        )

    def train(
        self,
        solver: Solver[S],
        spec: RunSpec,
        summary: RoundResult[DataSummary],
        passes: float = 1.0,
    ) -> tuple[S, float]:
        """Run the solver until it stops, and return its final state and the number of passes.

        ``passes`` counts those over the data before this call, including the one for ``summary``.
        """
        return run_solver(
            solver,
            self.executor,
            spec,
            summary,
            callbacks=self.callbacks,
            passes=passes,
            checkpoints=self.checkpoints,
        )

    def descend(
        self, descent: LocalSGD[Q], spec: RunSpec, summary: RoundResult[DataSummary]
    ) -> DescentState:
        """Run SGD as `plan` asks: synchronously, with a parameter server, or among peers."""
        if self.plan.is_synchronous:
            state, _ = self.train(descent, spec, summary)
            return state
        # Imported lazily, because most fits are synchronous.
        from dask_dml._distributed.topologies.sgd import run_sgd_on_workers

        return run_sgd_on_workers(
            self.plan,
            descent,
            self.executor,
            spec,
            summary=summary,
            callbacks=self.callbacks,
            keeper=self.checkpoints,
        )


@dataclass(frozen=True, kw_only=True)
class FitSettings:
    """What `open_run` needs to know about an estimator and the call to it."""

    runtime: Runtime
    call: TrackedCall
    scope: Scope
    max_iter: int
    tol: float
    columns: ColumnRequest
    expected_rounds: Callable[[Source], int]
    # Whether a small dataset may be copied from the cluster to this process, to fit it faster.
    may_fetch: Callable[[Source], bool]


@contextmanager
def open_run(
    source: Source,
    settings: FitSettings,
    resumption: Resumption,
    plan_shuffle: Callable[[Source], ShufflePlan | None],
    cache: FitCache | None,
) -> Iterator[Run]:
    """Choose where to fit, and keep the data loaded there until the context exits.

    ``plan_shuffle`` says how to shuffle the rows first, if at all. ``cache`` is the disk cache, if
    the fit has opened it for an earlier pass.
    """
    history = settings.call.history
    with ExitStack() as resources:
        builder = _RunBuilder(source, settings, history.run_id, resources)
        if cache is None:
            cache = settings.runtime._create_cache(source.columns.is_owned)
            resources.callback(cache.close)
        builder.load(cache)
        builder.arrange_columns()
        keeper = resumption.open_keeper(builder.source, history)
        if keeper is not None:
            keeper.check_identity({})  # Other parameters are refused before any round.
        builder.fetch_if_small()

        shuffle_plan = plan_shuffle(builder.source)
        if shuffle_plan is not None:
            builder.shuffle(shuffle_plan, cache)

        executor = builder.open_executor(settings.expected_rounds(builder.source), cache)
        if keeper is not None:
            resources.enter_context(keeper)
        yield builder.start(executor, keeper)
        history.beyond_memory = cache.describe_evictions()


@contextmanager
def open_single_pass(source: Source, settings: FitSettings) -> Iterator[Run]:
    """Like `open_run`, for one query, which needs neither checkpoints nor files or a shuffle."""
    with ExitStack() as resources:
        builder = _RunBuilder(source, settings, new_run_id(), resources)
        cache = FitCache(settings.runtime._cluster_client(), is_shared=False, is_single_pass=True)
        builder.load(resources.enter_context(closing(cache)))
        builder.arrange_columns()
        builder.fetch_if_small()
        executor = builder.open_executor(expected_rounds=1, cache=cache)
        yield builder.start(executor, keeper=None)


class _RunBuilder:
    """The steps of opening a `Run`. They update ``source``, and add to ``resources``."""

    def __init__(
        self, source: Source, settings: FitSettings, run_id: str, resources: ExitStack
    ) -> None:
        self.source = source
        self._settings = settings
        self._run_id = run_id
        self._resources = resources
        self._runtime = settings.runtime
        self._history = settings.call.history
        self._local_copy: Source | None = None
        self._open_stored: Callable[[], Executor] | None = None

    def load(self, cache: FitCache) -> None:
        """Read the chunks if their lengths are unknown, and keep them for the executor."""
        self.source = self._resources.enter_context(self._runtime._load(self.source, cache)).source

    def arrange_columns(self) -> None:
        """Merge chunks of columns into whole rows, if that is needed or faster."""
        request = self._settings.columns
        self.source, self._history.layout = self._runtime.arrange_columns(self.source, request)

    def fetch_if_small(self) -> None:
        """Copy a small dataset from the cluster to this process."""
        if self._settings.may_fetch(self.source):
            self._local_copy = load_into_this_process(self.source)

    def shuffle(self, plan: ShufflePlan, cache: FitCache) -> None:
        """Replace the source by its shuffled rows.

        ``_open_stored`` can still read the original order, so that an error can name the right row.
        """
        self._settings.call.begin("shuffling the rows")
        if self._local_copy is not None:
            self._open_stored = partial(LocalExecutor, self._local_copy)
            self._local_copy = shuffle_in_memory(self._local_copy, plan)
            self.source = self._local_copy
            return
        self._open_stored = partial(
            self._runtime.executor, self.source, new_run_id(), expected_rounds=1
        )
        self.source = self._resources.enter_context(
            self._runtime._shuffle(self.source, plan, cache)
        )

    def open_executor(self, expected_rounds: int, cache: FitCache | None) -> Executor:
        """Create the executor, and note in the history where it computes."""
        self._copy_faults()  # The executor reports the later ones.
        if self._local_copy is None:
            executor = self._runtime.executor(
                self.source, self._run_id, expected_rounds, cache=cache
            )
        else:
            executor = LocalExecutor(self._local_copy)
        self._resources.callback(executor.close)
        self._history.where = self._describe_location(executor)
        self._history.slow_link = executor.slow_link
        return executor

    def _copy_faults(self) -> None:
        """Add the faults of this call so far, and of its pipeline, to the history."""
        for fault in list_earlier_faults():
            self._history.add_fault_if_new(fault.event, -1)  # Its rounds were another step's.
        for fault in self._settings.scope.list_owners_faults():
            self._history.add_fault_if_new(fault.event, fault.round)

    def load_validation(self, source: Source) -> Source:
        """Like `load`, for a validation set."""
        runtime = self._choose_validation_runtime(source)
        cache = self._resources.enter_context(
            closing(runtime._create_cache(source.columns.is_owned))
        )
        return self._resources.enter_context(runtime._load(source, cache)).source

    def _choose_validation_runtime(self, source: Source) -> Runtime:
        # The workers of parties must not be given the caller's own rows.
        is_private = self.source.columns.is_owned and not source.columns.is_owned
        is_distributed = isinstance(source, DaskSource) and not is_private
        return self._runtime if is_distributed else Runtime("local")

    def open_validation(self, source: Source) -> Executor:
        """Create an executor for a validation set. Unless it is small, it stays where it is."""
        return self._resources.enter_context(self._holding_validation_set(source))

    @contextmanager
    def _holding_validation_set(self, source: Source) -> Iterator[Executor]:
        if self._settings.may_fetch(source):
            source = load_into_this_process(source) or source
        runtime = self._choose_validation_runtime(source)
        with (
            closing(runtime._create_cache(source.columns.is_owned)) as cache,
            closing(runtime.executor(source, new_run_id(), cache=cache)) as executor,
        ):
            yield executor
            executor.finish_run()

    def _describe_location(self, executor: Executor) -> str:
        if self._local_copy is not None or self._settings.scope.is_local:
            size = format_bytes(int(sum(self.source.block_nbytes)))
            return f"in this process, faster than a cluster: {size}"
        if self.source.columns.is_owned and get_site() is not None:
            return "at the sites of a study"
        return "in this process" if isinstance(executor, LocalExecutor) else "on a cluster"

    @contextmanager
    def _finishing(self, executor: Executor, keeper: StateKeeper | None) -> Iterator[None]:
        """End the run. If a worker has miscalculated, none of its states may be resumed."""
        try:
            with finishing_run(executor, self._history):
                yield
        except MiscalculationError:
            self._copy_faults()
            if keeper is not None:
                keeper.discard_states()
            raise

    def start(self, executor: Executor, keeper: StateKeeper | None) -> Run:
        """Return the run, which ends when the resources are closed."""
        settings = self._settings
        self._resources.enter_context(self._finishing(executor, keeper))
        n_rows = sum(self.source.row_chunks)
        n_blocks = len(self.source.row_chunks)
        settings.call.size = n_rows, len(self.source.feature_names), n_blocks
        return Run(
            source=self.source,
            executor=executor,
            run_id=self._run_id,
            checkpoints=keeper,
            history=self._history,
            callbacks=settings.call.callbacks,
            plan=self._runtime.plan,
            max_iter=settings.max_iter,
            tol=settings.tol,
            load_validation=self.load_validation,
            open_validation=self.open_validation,
            open_stored=self._open_stored,
        )

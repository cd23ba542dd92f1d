"""What a fit does when an audit has found a faulty worker.

Anything may have been derived from the wrong answers: bins, class weights, the choice of solver.
The whole call is therefore made again, without that worker, and it resumes from its last verified
state as it would from a checkpoint. That way, no model needs to know about audits.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from itertools import tee
from typing import Any, TypeVar
from weakref import ref

import numpy as np
from sklearn.utils import check_random_state

from dask_dml._engine.audit.auditor import AuditError
from dask_dml._engine.checkpoint import Record, StateKeeper
from dask_dml._engine.executor import Executor
from dask_dml._engine.job_context import current_driver
from dask_dml._faults.fault_events import FAULTY, FaultEvent
from dask_dml._faults.scope import Scope
from dask_dml._monitoring.history import History
from dask_dml._runtime.supervision import open_scope
from dask_dml._utils.context import set_within
from dask_dml.errors import ClusterError, FitError

T = TypeVar("T")
_Generator = np.random.RandomState | np.random.Generator

# Dask's asyncio tasks hold on to their context, so a strong reference would keep a model alive.
_current: ContextVar[ref[Rollback] | None] = ContextVar("rollback", default=None)


def call_with_rollback(estimator: object, fit: Callable[[], T]) -> T:
    """Call a function that fits an estimator, and call it again after each failed audit.

    If calls on the same estimator are nested, only the outermost one is repeated.
    """
    if get_rollback(estimator) is not None:
        return fit()
    with open_scope(estimator):
        return Rollback(estimator).call(fit)


def get_rollback(estimator: object) -> Rollback | None:
    """Return the rollback of the call that is fitting an estimator, if there is one."""
    weak_reference = _current.get()
    rollback = None if weak_reference is None else weak_reference()
    if rollback is None or rollback.estimator is not estimator:
        return None
    return rollback


class Rollback:
    """What the attempts at one call pass on to each other."""

    def __init__(self, estimator: object) -> None:
        self.estimator = estimator
        self.faulty: frozenset[str] = frozenset()
        # The verified states, by the number of their run within the call.
        self._records: dict[int, Record | None] = {}
        self._n_runs = 0
        self._unread_splits: Iterator[object] | None = None

    @property
    def is_repeated(self) -> bool:
        """Whether an earlier attempt has failed, and may have left checkpoints."""
        return bool(self._records)

    def call(self, fit: Callable[[], T]) -> T:
        """Call ``fit`` until an attempt passes its audits, or an `AuditError` is fatal.

        Each attempt starts from the same attributes of the estimator, and the same random states.
        """
        attributes = vars(self.estimator)
        attributes_before = dict(attributes)
        rewinds = list(map(_save_generator, _iter_generators(attributes.values())))
        while True:
            self._n_runs = 0
            try:
                with set_within(_current, ref(self)), self._replaying_splits():
                    return fit()
            except AuditError as error:
                attributes.clear()
                attributes.update(attributes_before)
                if error.is_fatal:
                    raise
                for rewind in rewinds:
                    rewind()

    @contextmanager
    def _replaying_splits(self) -> Iterator[None]:
        """Let each attempt see all splits of ``cv=splitter.split(X)``, which is an iterator."""
        attributes = vars(self.estimator)
        cv = attributes.get("cv")
        if not isinstance(cv, Iterator):
            yield
            return
        splits = cv if self._unread_splits is None else self._unread_splits
        # One copy is for this attempt, and the other for the next.
        attributes["cv"], self._unread_splits = tee(splits)
        try:
            yield
        finally:
            attributes["cv"] = cv

    @contextmanager
    def auditing(
        self,
        executor: Executor,
        keeper: StateKeeper | None,
        history: History,
        scope: Scope,
        get_obstacle: Callable[[AuditError], str],
    ) -> Iterator[None]:
        """Audit the end of a run, and prepare the next attempt if any of its audits fails.

        ``get_obstacle`` returns the reason why there can be no next attempt, or "".
        """
        # A fit may consist of several runs. The one that failed in the previous attempt resumes
        # from its last verified state.
        run_number = self._n_runs
        self._n_runs += 1
        if keeper is not None:
            keeper.return_to(self._records.get(run_number), self.faulty)
        try:
            with _audit_at_exit(executor, history):
                yield
        except AuditError as error:
            if obstacle := get_obstacle(error):
                error.make_fatal(obstacle)
            verified_record = None if keeper is None else keeper.roll_back(error.doubted)
            self._records = {run_number: verified_record}
            self.faulty = self.faulty.union(error.faulty)
            events = _describe_faults(error, verified_record)
            for event in events:
                executor.publish(event)
            scope.record_round(events, error.round)
            history.add_faults(events, error.round)
            raise


def _iter_generators(attributes: Iterable[Any]) -> Iterator[_Generator]:
    """Yield the random generators among an estimator's attributes, and those of its splitters."""
    for attribute in attributes:
        is_random_splitter = hasattr(attribute, "split") and hasattr(attribute, "random_state")
        source = attribute.random_state if is_random_splitter else attribute
        if isinstance(source, _Generator):
            yield source
        elif is_random_splitter and source is None:
            yield check_random_state(None)  # NumPy's global generator


def _save_generator(generator: _Generator) -> Callable[[], None]:
    """Return a function that puts a random generator back into its present state."""
    if isinstance(generator, np.random.RandomState):
        return partial(generator.set_state, generator.get_state(legacy=False))
    return partial(setattr, generator.bit_generator, "state", generator.bit_generator.state)


@contextmanager
def _audit_at_exit(executor: Executor, history: History) -> Iterator[None]:
    """Audit the last answers of a run, also if it ends in an error that they may have caused."""
    try:
        yield
    except (AuditError, ClusterError):
        raise
    except Exception as error:
        if isinstance(error, FitError) and error.worker:
            raise  # It already names the worker that has failed.
        # The error may blame the data or the settings for what a faulty worker has done.
        with suppress(ClusterError, OSError):
            executor.finish_run()  # In that case, this raises AuditError instead.
        raise
    history.audits, faults = executor.finish_run()
    history.add_faults(faults, number=-1)  # No round's row or callback has told of them.


def _describe_faults(error: AuditError, record: Record | None) -> tuple[FaultEvent, ...]:
    """Return an event for each faulty worker. ``record`` is the state that the fit returns to."""
    continuation = "starts afresh" if record is None else f"returns to round {record['n_rounds']}"
    action = (
        "the fit was stopped"
        if error.is_fatal
        else f"it gets no more blocks; the fit {continuation}"
    )
    action += ". Earlier steps of a pipeline are neither audited nor repeated"
    driver = current_driver()
    if driver is not None and driver.address in error.faulty:
        action += f". {driver.address} also hosts the driver, whose own arithmetic is not audited"
    return tuple(
        FaultEvent(
            time_s=time.time(),
            kind=FAULTY,
            worker=worker,
            evidence=evidence,
            action=action,
            run=error.run,
        )
        for worker, evidence in error.faulty.items()
    )

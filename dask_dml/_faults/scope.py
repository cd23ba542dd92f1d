"""The supervised scope, which surrounds everything that this package computes on a cluster.

A scope gives four things to the code inside it:

- Its tasks are marked as supervised, so that a worker holds them back while its memory is short.
- The scheduler's fault monitor watches the workers, and has the work of lost ones redone.
- No tasks are sent to a cluster with another version of Python; see `python_versions`.
- Every blocking call of the Dask client has a deadline. It ends with an error if no worker can
  make progress, or the scheduler is silent, for `FaultPolicy.wait_for_workers_s`.

Public calls open a `Scope`, which costs nothing until the cluster is used. Each pass over the data
opens one too, through `using_cluster`, so that no route is left out. Nested scopes with equal
policies share one registration with the monitor. A scope belongs to its thread's context.

An error in the user's input leaves the scope of a public call with a short traceback.
"""

from __future__ import annotations

import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from itertools import takewhile
from typing import Any, NamedTuple, Self

from distributed import Client

from dask_dml._faults.client import (
    cluster_client,
    current_client,
    is_in_task,
    wait_for_reply,
)
from dask_dml._faults.cluster_upkeep import add_likely_cause, keep_planned_workers
from dask_dml._faults.fault_events import FAULTY, REPLACEMENT_FAILED, FaultEvent
from dask_dml._faults.interrupts import spare_workers
from dask_dml._faults.monitor_client import MonitorClient
from dask_dml._faults.policy import FaultPolicy, Restriction
from dask_dml._faults.python_versions import check_cluster_python
from dask_dml._faults.shortage import ShortageTimer, fetch_shortage, wait_for_workers
from dask_dml._faults.task_keys import SUPERVISED
from dask_dml._faults.worker_demand import submit_keepalive
from dask_dml._utils.compat.dask_callbacks import choosing_callbacks
from dask_dml._utils.compat.distributed import (
    Wait,
    intercept_graphs,
    intercept_waits,
    is_connected,
)
from dask_dml._utils.compat.stdlib import ordering_catchers, repeating_interrupts
from dask_dml._utils.config import read_setting
from dask_dml._utils.context import set_within
from dask_dml.errors import ClusterError, IncompatibleError, NoWorkersError, shorten_traceback

_DEFAULT_POLICY = FaultPolicy()

_scope: ContextVar[Scope | None] = ContextVar("scope", default=None)
# Whether the scope itself is talking to the scheduler. Such a wait needs no workers.
_is_checking: ContextVar[bool] = ContextVar("is_checking", default=False)


class RecordedFault(NamedTuple):
    """A fault event, and the training round in which it occurred, or -1 outside of training."""

    event: FaultEvent
    round: int


class Scope:
    """A context in which computations on a cluster are supervised; see the module docstring.

    - ``policy``: by default, that of the enclosing scope.
    - ``owner``: the estimator whose method is running, if any.
    - ``while_waiting``: is called about once a second while a call of the client blocks.
    """

    def __init__(
        self,
        policy: FaultPolicy | None = None,
        owner: object = None,
        while_waiting: Callable[[], None] | None = None,
    ) -> None:
        self.policy = policy or current_policy()
        self._while_waiting = while_waiting
        self._outer = _current_scope()
        # Whether this call or an enclosing one has decided where the driver runs.
        self.has_driver: bool = self._outer is not None and self._outer.has_driver
        # Whether the call's data is in this process's memory, and is to be fitted there.
        self.is_local: bool = self._outer is not None and self._outer.is_local
        self._owner = owner
        self._started_s = time.monotonic()
        self._monitors: list[MonitorClient] = []
        self._resources = ExitStack()
        self._lock = threading.Lock()  # the threads of a search share its scope
        self._is_closed = False
        # The message of a `NoWorkersError` that has ended a nested scope.
        self._no_workers_message = ""
        self._log: dict[tuple[float, str, str], RecordedFault] = {}  # by `FaultEvent.identity`
        # What to say about each large input, by its name, if the workers run out of memory.
        self._large_inputs: dict[str, str] = {}
        if self._outer is not None:
            self._log = self._outer._log
            self._large_inputs = self._outer._large_inputs
        # Nested scopes write to one log, of which each sees the part from its own lifetime.
        self._own_log_slice = slice(len(self._log), None)

    def __enter__(self) -> Self:
        if self._outer is not None and self._outer._no_workers_message:
            # An earlier nested call has already waited for workers in vain, so do not wait again.
            raise NoWorkersError(self._outer._no_workers_message)
        if (client := current_client()) is not None:
            _intercept(client)
        spare_workers()
        self._resources.enter_context(repeating_interrupts)
        # Threads would otherwise undo each other's changes to these, or keep them for good.
        self._resources.enter_context(ordering_catchers)
        self._resources.enter_context(choosing_callbacks)
        _scope.set(self)
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        is_public_call = self._outer is None or self._owner is not None
        # The client's setting decides. A job's driver has a copy of it, but a task does not.
        if isinstance(error, ValueError) and is_public_call and not is_in_task():
            wants_whole = read_setting("dml.full-tracebacks", "", bool)
            if not wants_whole:
                shorten_traceback(error)
        try:
            with _checking():
                self._resources.close()
        finally:
            self._is_closed = True
            self._monitors = []
            # Dask's asyncio tasks hold on to their context, which would keep a model alive.
            self._owner = None
            self._while_waiting = None
            # Nested scopes share one log. Later entries no longer belong to this one.
            self._own_log_slice = slice(self._own_log_slice.start, len(self._log))
            _scope.set(_current_scope())  # That is now the nearest scope that is still open.
        if isinstance(error, ClusterError):
            self._name_large_inputs(error)
        if isinstance(error, NoWorkersError):
            self._name_failed_replacement(error)
        self._pass_on_failure(error)

    def _name_large_inputs(self, error: ClusterError) -> None:
        """Add the large input files to an error about memory, which names only tasks."""
        for explanation in self._large_inputs.values():
            if "memory" in str(error):
                add_likely_cause(error, explanation)

    def _name_failed_replacement(self, error: NoWorkersError) -> None:
        """Add to an error about a lack of workers why no new ones have come."""
        events = [event for event, _ in self.list_faults() if event.kind == REPLACEMENT_FAILED]
        if events:
            add_likely_cause(error, events[-1].evidence)

    def _pass_on_failure(self, error: BaseException | None) -> None:
        """Make sure that a lack of workers ends this scope and the enclosing one.

        ``error`` is what the scope is ending with, if anything. If a `NoWorkersError` was caught
        inside the scope, it is raised again, unless the user is interrupting the call.
        """
        is_being_raised = isinstance(error, NoWorkersError)
        message = str(error) if is_being_raised else self._no_workers_message
        if not message:
            return
        if self._outer is not None:
            self._outer.give_up(message)
        is_interrupted = error is not None and not isinstance(error, Exception)
        if is_being_raised or is_interrupted:
            return
        raise NoWorkersError(message)

    def give_up(self, message: str) -> None:
        """Make the whole call end with `NoWorkersError`, even if a part of it catches that error.

        A search would otherwise score the candidate as NaN, and wait again for the next one.
        """
        self._no_workers_message = message

    @property
    def age_s(self) -> float:
        """The seconds since the outermost call on an estimator, such as a search, began.

        Outside such a call, this is the age of the scope itself.
        """
        return time.monotonic() - min(scope._started_s for scope in (self, *_list_calls(self)))

    def list_faults(self) -> list[RecordedFault]:
        """Return the fault events since this scope was opened."""
        return list(self._log.values())[self._own_log_slice]

    def list_owners_faults(self) -> list[RecordedFault]:
        """Return the fault events since the outermost call of this scope's owner began."""
        owners_scopes = [scope for scope in _outwards(self) if scope._owner is self._owner]
        outermost = owners_scopes[-1]
        return outermost.list_faults()

    def record(self, event: FaultEvent) -> None:
        """Add an event, unless another monitor of these scopes has reported it already."""
        self._log.setdefault(event.identity, RecordedFault(event, round=-1))

    def record_round(self, events: tuple[FaultEvent, ...], number: int) -> None:
        """Replace events by the versions of a training round, which also say what they cost."""
        for event in events:
            self._log[event.identity] = RecordedFault(event, number)

    def watch(self, client: Client) -> MonitorClient:
        """Return a monitor of a client's cluster, and open one if there is none yet.

        A new monitor lasts until the outermost scope with this policy ends.
        """
        try:
            restriction = Restriction.current()
        except IncompatibleError:
            # An annotation that is a function may choose any worker, so all are watched.
            restriction = Restriction()
        # An open monitor will do if it watches the same workers, or all of them.
        sufficient_restrictions = (restriction, Restriction())
        scopes = list(takewhile(lambda scope: scope.policy == self.policy, _outwards(self)))
        outermost = scopes[-1]
        with outermost._lock:
            open_monitors = (monitor for scope in scopes for monitor in scope._monitors)
            for monitor in open_monitors:
                if monitor.client is client and monitor.restriction in sufficient_restrictions:
                    return monitor
            _intercept(client)
            _check_python(client)
            # Keep the cluster from going idle, and restart closed workers.
            outermost._resources.callback(submit_keepalive(client).release)
            upkeep = keep_planned_workers(client, self.policy.wait_for_workers_s)
            outermost._resources.enter_context(upkeep)
            return outermost.open_monitor(client, uuid.uuid4().hex[:12], restriction)

    def open_monitor(self, client: Client, run_id: str, restriction: Restriction) -> MonitorClient:
        """Register a run with the fault monitor, until this scope ends."""
        _intercept(client)
        with _checking():  # Waiting for the registration must not start a check of the workers.
            monitor = MonitorClient(
                client,
                self.policy,
                run_id,
                restriction,
                enclosing_runs=self._list_runs(client),
                on_event=self.record,
            )
        self._resources.callback(monitor.close, limit_s=0.0)
        self._monitors.append(monitor)
        return monitor

    def _list_runs(self, client: Client) -> list[str]:
        """Return the IDs of the runs that this scope and the enclosing ones have on a cluster."""
        monitors = (monitor for scope in _outwards(self) for monitor in scope._monitors)
        return [monitor.run_id for monitor in monitors if monitor.client is client]

    def wait(self, client: Client, reply: Future[Any]) -> None:
        """Wait for a blocking call of a client, as long as the cluster can make progress."""
        started_s = time.monotonic()
        timer = ShortageTimer(
            self.policy.wait_for_workers_s,
            report=lambda event: self.watch(client).publish(event),
        )

        def check_workers() -> None:
            # A check makes blocking calls itself, and those must not start another check.
            if _is_checking.get() or not is_connected(client):
                return
            if self._while_waiting is not None:
                self._while_waiting()
            # If the connection breaks just now, the call that is waiting will report it.
            with _checking(), suppress(OSError):
                monitor = self.watch(client)
                monitor.warn_of_failures()
                monitor.check_worker_size(since_s=started_s)
                timer.update(monitor.fetch_shortage())

        wait_for_reply(client, reply, self.policy.scheduler_silence_s, check_workers)


def _outwards(scope: Scope | None) -> Iterator[Scope]:
    """Yield a scope and the enclosing ones, as far as they are still open."""
    while scope is not None:
        if not scope._is_closed:
            yield scope
        scope = scope._outer


def _list_calls(innermost: Scope | None) -> list[Scope]:
    """Return those of the `_outwards` scopes that are calls on an estimator."""
    return [scope for scope in _outwards(innermost) if scope._owner is not None]


def _current_scope() -> Scope | None:
    """Return the innermost scope that is still open, if any."""
    # A copy of a context can outlive the scopes in it.
    return next(_outwards(_scope.get()), None)


def current_policy() -> FaultPolicy:
    """Return the policy of the enclosing scope, or the default one."""
    scope = _current_scope()
    return _DEFAULT_POLICY if scope is None else scope.policy


def is_local_call() -> bool:
    """Whether the enclosing call has decided to do without the current client's cluster."""
    scope = _current_scope()
    return scope is not None and scope.is_local


def current_owner() -> object:
    """Return the estimator of the innermost call that has one, or None."""
    calls = _list_calls(_scope.get())
    return calls[0]._owner if calls else None


def list_faulty_workers() -> set[str]:
    """Return the workers found faulty since the outermost call on an estimator began."""
    calls = _list_calls(_scope.get())
    faults = calls[-1].list_faults() if calls else []
    return {event.worker for event, _ in faults if event.kind == FAULTY}


def record_large_input(name: str, explanation: str) -> None:
    """Have the enclosing call add ``explanation`` to its error if workers run out of memory."""
    if (scope := _current_scope()) is not None:
        scope._large_inputs[name] = explanation


def _intercept(client: Client) -> None:
    """Route a client's graphs and blocking calls through whichever scope is current."""
    intercept_graphs(client, _prepare_graph)
    intercept_waits(client, _choose_wait)


def _prepare_graph(client: Client) -> dict[str, bool]:
    """Return the annotations that mark a graph as ours, if it belongs to the current scope."""
    scope = _current_scope()
    if scope is None or not (client is current_client() or scope._list_runs(client)):
        return {}
    _check_python(client)
    return {SUPERVISED: True}


def _check_python(client: Client) -> None:
    """Check a cluster that the current scope is about to use, unless it is being watched."""
    scope = _current_scope()
    if scope is None or scope._list_runs(client) or client.asynchronous:
        return
    with _checking(), suppress(OSError):  # The next request deals with a broken connection.
        check_cluster_python(client)


def _choose_wait() -> Wait | None:
    scope = _current_scope()
    return None if scope is None else scope.wait


def _checking() -> AbstractContextManager[None]:
    """Turn off the checks of the workers that normally run while a client's call blocks.

    The scope uses this for its own calls, so that one check cannot start another.
    """
    return set_within(_is_checking, True)


@contextmanager
def using_cluster(client: Client | None = None) -> Iterator[Client | None]:
    """Open a scope, have the cluster watched, and wait until it has workers.

    Yields ``client``, which defaults to the current one, or None if Dask computes in this process.
    Raises NoWorkersError if no worker can accept a task in time.
    """
    client = client or cluster_client()
    if client is None:
        yield None
        return
    with Scope() as scope:
        monitor = scope.watch(client)
        if not monitor.has_workers:
            wait_for_workers(
                client,
                partial(fetch_shortage, client),
                scope.policy.wait_for_workers_s,
                scope.record,
            )
        yield client

"""The solver interface, solver states and the convergence check.

The loop in `run_solver` asks a solver for its next query, runs the query, and tells the solver the
result. A state is plain data, so it can be checkpointed between rounds and restored exactly.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields, is_dataclass, replace
from typing import Any, Generic, TypeVar

import numpy as np

from dask_dml._engine.query import Query, Step
from dask_dml._utils.serialization import Encoded, decode, get_fields

# Stopping reasons. These strings are stored in checkpoints and in `history_`.
CONVERGED = "converged"
MAX_ITER = "max_iter"
ALL_ROUNDS = "all rounds done"
STALLED = "no further descent"
VANISHED = "the objective falls to zero"
NO_OPTIMUM = "there is no optimum: coefficients diverge"
ILL_CONDITIONED = "ill-conditioned"
BIASED = "biased rule"


class NotFiniteError(Exception):
    """A fit produced non-finite values, because of either the data or a faulty worker."""


def check_convergence(
    left: float = math.inf,
    enough: float = 0.0,
    n_iter: int = 0,
    max_iter: float = math.inf,
    *,
    is_exact: bool = False,
    obstacle: str = "",
) -> str:
    """Return the reason to stop, or an empty string if the fit should continue.

    Parameters
    ----------
    left : float
        The improvement that is still possible, such as the optimality gap or a bound on it. NaN if
        unknown.
    enough : float
        The tolerance, in the same unit as ``left``. The fit has converged once ``left <= enough``.
    n_iter, max_iter : int
        The number of iterations so far, and the maximum allowed.
    is_exact : bool
        Whether any further progress is below rounding error, which also counts as convergence.
    obstacle : str
        Why the solver cannot make progress, if it cannot. It is returned as the reason to stop
        unless the fit has converged.

    Examples
    --------
    >>> from dask_dml.core import check_convergence
    >>> check_convergence(left=0.5, enough=1e-6, n_iter=3, max_iter=100)
    ''
    >>> check_convergence(left=1e-9, enough=1e-6, n_iter=3, max_iter=100)
    'converged'
    >>> check_convergence(left=0.5, enough=1e-6, n_iter=100, max_iter=100)
    'max_iter'
    """
    if left <= enough or is_exact:
        return CONVERGED
    if obstacle:
        return obstacle
    return MAX_ITER if n_iter >= max_iter else ""


@dataclass(frozen=True, kw_only=True)
class State:
    """The state of a solver after a round.

    To support checkpoints, the fields of a subclass must be numbers, strings, arrays, None, or
    lists, tuples, dicts and dataclasses of these. A checkpoint can only restore dataclasses that
    occur in the solver's initial state or are defined in the same module as the state's class.

    Examples
    --------
    >>> from dataclasses import dataclass, replace
    >>> from dask_dml.core import CONVERGED, State
    >>> @dataclass(frozen=True, kw_only=True)
    ... class DescentState(State):
    ...     step_size: float
    >>> state = DescentState(step_size=0.1)
    >>> state.n_iter, state.reason
    (0, '')
    >>> replace(state, n_iter=1, reason=CONVERGED).reason
    'converged'
    """

    value: float = np.inf  # the objective, shown in ``history_``
    validation_loss: float = np.nan  # objective on the validation set; nan if there is none
    gap: float = np.nan  # upper bound on the relative optimality gap; nan if unknown
    n_iter: int = 0
    reason: str = ""  # why the solver stopped; empty while it is still running
    # True if the current round needs further queries before it is complete.
    is_between: bool = False


S = TypeVar("S", bound=State)


class Solver(Generic[S]):
    """Base class for training algorithms, which access the data only through queries.

    A subclass implements `start`, `ask` and `tell`. It does not need to know whether its queries
    run locally or on a cluster.

    Examples
    --------
    This solver computes the mean in a single round. The example drives it by hand; `train` does
    the same on a whole dataset.

    >>> from dataclasses import dataclass
    >>> import numpy as np
    >>> from dask_dml.core import CONVERGED, Block, Query, Solver, State
    >>> class SumAndCount(Query):
    ...     def __call__(self, block):
    ...         return np.array([block.X.sum(), block.X.size])
    >>> @dataclass(frozen=True, kw_only=True)
    ... class MeanState(State):
    ...     mean: float = 0.0
    >>> class MeanSolver(Solver):
    ...     def start(self):
    ...         return MeanState()
    ...     def ask(self, state):
    ...         return SumAndCount()
    ...     def tell(self, state, query, answer):
    ...         return MeanState(mean=float(answer[0] / answer[1]), reason=CONVERGED)
    >>> solver = MeanSolver()
    >>> state = solver.start()
    >>> query = solver.ask(state)
    >>> solver.tell(state, query, query(Block(0, np.array([[1.0], [3.0]])))).mean
    2.0
    """

    # A solver whose `ask` and `tell` never call BLAS can turn this off, which saves the time that
    # it takes to limit BLAS to one thread around every call.
    uses_blas = True

    def start(self) -> S:
        """Return the state before the first round."""
        raise NotImplementedError

    def steps(self, state: S) -> Sequence[Step]:
        """Return the `Step` objects that must have run on each block before the next query.

        Steps compute values that are cached with the blocks. List them oldest first. The sequence
        may only grow: a later state must return the same steps, followed by any new ones.
        """
        return ()

    def ask(self, state: S) -> Query[Any]:
        """Return the next query."""
        raise NotImplementedError

    def tell(self, state: S, query: Query[Any], answer: Any) -> S:
        """Return the next state, given the result of a query summed over all blocks."""
        raise NotImplementedError

    def restore(self, stored: Encoded) -> S:
        """Rebuild a state exactly from its encoded form."""
        classes = _restorable_types(self.start())
        state: S = decode(stored, get_class=lambda name: classes[name])
        return state


def _restorable_types(initial: State) -> dict[str, type]:
    """Map class names to the classes that may be restored from a checkpoint.

    These are the classes used in the initial state, plus the dataclasses defined in the same module
    as its class. The latter are needed because fields of the initial state may be None or empty.
    """
    module = type(initial).__module__
    namespace = getattr(sys.modules.get(module), "__dict__", {})
    defined = {
        name: value
        for name, value in namespace.items()
        if is_dataclass(value) and isinstance(value, type) and value.__module__ == module
    }
    return defined | _record_types(initial)


def _record_types(value: object) -> dict[str, type]:
    """Map class names to classes for all dataclasses and named tuples nested in `value`."""
    if (field_values := get_fields(value)) is not None:
        return _record_types(field_values) | {type(value).__name__: type(value)}
    if not isinstance(value, dict | list | tuple):
        return {}
    items = value.values() if isinstance(value, dict) else value
    classes: dict[str, type] = {}
    for item in items:
        classes |= _record_types(item)
    return classes


@dataclass(frozen=True, kw_only=True)
class SequentialState(State):
    """State of a `SequentialSolver`. ``second`` is None until the second solver starts."""

    first: Any
    second: Any = None


class SequentialSolver(Solver[SequentialState]):
    """Runs two solvers in sequence, creating the second from the final state of the first.

    ``second_solver`` is None until the first solver has stopped.
    """

    def __init__(self, first: Solver[Any], make_second: Callable[[Any], Solver[Any]]) -> None:
        self.first_solver = first
        self.uses_blas = first.uses_blas
        self._make_second = make_second
        self.second_solver: Solver[Any] | None = None

    def start(self) -> SequentialState:
        return self._advance(self.first_solver.start())

    def steps(self, state: SequentialState) -> Sequence[Step]:
        steps = self.first_solver.steps(state.first)
        if self.second_solver is None:
            return steps
        return [*steps, *self.second_solver.steps(state.second)]

    def ask(self, state: SequentialState) -> Query[Any]:
        if self.second_solver is None:
            return self.first_solver.ask(state.first)
        return self.second_solver.ask(state.second)

    def tell(self, state: SequentialState, query: Query[Any], answer: object) -> SequentialState:
        if self.second_solver is None:
            return self._advance(self.first_solver.tell(state.first, query, answer))
        second_state = self.second_solver.tell(state.second, query, answer)
        return SequentialState(first=state.first, second=second_state, **_base_fields(second_state))

    def _advance(self, first_state: State) -> SequentialState:
        """Wrap the first solver's state, and start the second solver if the first has stopped."""
        combined = SequentialState(first=first_state, **_base_fields(first_state))
        if not first_state.reason:
            return combined
        self.second_solver = self._make_second(first_state)
        second_state = self.second_solver.start()
        return replace(combined, second=second_state, reason=second_state.reason)

    def restore(self, stored: Encoded) -> SequentialState:
        encoded_fields = stored.split_record()
        first_state = self.first_solver.restore(encoded_fields["first"])
        second_state = None
        if first_state.reason:
            self.second_solver = self._make_second(first_state)
            second_state = self.second_solver.restore(encoded_fields["second"])
        base = {field.name: decode(encoded_fields[field.name]) for field in fields(State)}
        return SequentialState(first=first_state, second=second_state, **base)


def _base_fields(state: State) -> dict[str, Any]:
    """Return the values of the fields that are defined on the `State` base class."""
    return {field.name: getattr(state, field.name) for field in fields(State)}

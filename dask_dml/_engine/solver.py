"""Solvers, which any kind of model has, their states, and the decision when a fit has ended.

`run.run` is the loop: it asks the queries that a solver names, and tells it the answers. A state is
plain data: it can be written between two rounds, and read back to the same bits.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields, is_dataclass, replace
from typing import Any, Generic, NamedTuple, TypeVar

import numpy as np

from dask_dml._engine.query import Query, Step
from dask_dml._utils.typing import Array

# Reasons to stop. Checkpoints and `history_` contain them.
CONVERGED = "converged"
MAX_ITER = "max_iter"
ALL_ROUNDS = "all rounds done"
STALLED = "no further descent"
VANISHED = "the objective falls to zero"
NO_OPTIMUM = "there is no optimum: coefficients diverge"
ILL_CONDITIONED = "ill-conditioned"
BIASED = "biased rule"
INEXACT = "gradients are too inexact"
DISAGREEING = "gradients disagree"


def check_convergence(
    left: float = math.inf,
    enough: float = 0.0,
    n_iter: int = 0,
    max_iter: float = math.inf,
    *,
    is_exact: bool = False,
    obstacle: str = "",
) -> str:
    """Return the reason to stop, or an empty string if the fit goes on.

    - ``left``: what further steps can gain, such as the gap or a bound of it; NaN if unknown.
    - ``enough``: the fit has converged once no more than this is left, in the unit of `left`.
    - ``n_iter``, ``max_iter``: steps so far, and how many are allowed.
    - ``is_exact``: whether rounding hides all further progress, which is convergence too.
    - ``obstacle``: the reason why no step leads on, one of those above or the model's own.
    """
    if left <= enough or is_exact:
        return CONVERGED
    return obstacle or (MAX_ITER if n_iter >= max_iter else "")


@dataclass(frozen=True, kw_only=True)
class State:
    """State of a solver after a round.

    The fields of a subclass are numbers, texts, arrays of numbers, or other dataclasses of these.
    """

    value: float = np.inf  # the objective, for ``history_``
    held_out: float = np.nan  # the objective on held-out rows, if there are some
    gap: float = np.nan  # upper bound of the relative gap; nan if there is none
    n_iter: int = 0
    reason: str = ""  # why the solver has stopped; empty while it goes on
    is_between: bool = False  # whether the next query belongs to the same round


S = TypeVar("S", bound=State)


class Solver(Generic[S]):
    """A method that finds a model by queries, whoever answers them."""

    def start(self) -> S:
        """Return the state before the first round."""
        raise NotImplementedError

    def steps(self, state: S) -> Sequence[Step]:
        """Return all steps that blocks have to do before the next query, from the first one on.

        Later states have the same steps, and perhaps more.
        """
        return ()

    def ask(self, state: S) -> Query[Any]:
        """Return the next query."""
        raise NotImplementedError

    def tell(self, state: S, query: Query[Any], answer: Any) -> S:
        """Return the state after the answer to a query."""
        raise NotImplementedError

    def recall(self, state: S) -> Query[Any] | None:
        """Return a query whose answer the state remembers, if there is one.

        A fit that goes on from a checkpoint recognises its rows by it.
        """
        return None

    def find_difference(self, state: S, answer: Any) -> str:
        """Compare an answer to `recall` with the one before; return "" if all bits are equal."""
        return ""

    def restore(self, stored: StoredState) -> S:
        """Rebuild a stored state to the same bits."""
        state: S = stored.build(self.start())
        return state


@dataclass(frozen=True, kw_only=True)
class TurnState(State):
    """State of `InTurn`; that of the second solver is None until it starts."""

    first: Any
    second: Any = None


class InTurn(Solver[TurnState]):
    """Runs a solver, and then another one that is made from the first one's last state.

    ``following`` is the second solver, once it runs.
    """

    def __init__(self, first: Solver[Any], follow: Callable[[Any], Solver[Any]]) -> None:
        self._first, self._follow = first, follow
        self.following: Solver[Any] | None = None

    def start(self) -> TurnState:
        return self._go_on(self._first.start())

    def steps(self, state: TurnState) -> Sequence[Step]:
        own = self._first.steps(state.first)
        return own if self.following is None else [*own, *self.following.steps(state.second)]

    def ask(self, state: TurnState) -> Query[Any]:
        if self.following is None:
            return self._first.ask(state.first)
        return self.following.ask(state.second)

    def tell(self, state: TurnState, query: Query[Any], answer: Any) -> TurnState:
        if self.following is None:
            return self._go_on(self._first.tell(state.first, query, answer))
        second = self.following.tell(state.second, query, answer)
        return TurnState(first=state.first, second=second, **_measures(second))

    def _go_on(self, first: State) -> TurnState:
        """Return the state, after the start of the second solver if the first one has ended."""
        state = TurnState(first=first, **_measures(first))
        if not first.reason:
            return state
        self.following = self._follow(first)
        second = self.following.start()
        return replace(state, second=second, reason=second.reason)

    def restore(self, stored: StoredState) -> TurnState:
        state: TurnState = stored.build(self.start())
        if first := stored.select("first"):
            state = replace(state, first=self._first.restore(first))
        if second := stored.select("second"):
            self.following = self._follow(state.first)
            state = replace(state, second=self.following.restore(second))
        return state


def _measures(state: State) -> dict[str, Any]:
    """Return the fields that all states have."""
    return {field.name: getattr(state, field.name) for field in fields(State)}


class StoredState(NamedTuple):
    """A state as plain data: numbers as arrays, so that they are stored without pickle, and texts.

    The fields of a nested dataclass have names such as ``first/point``.
    """

    arrays: Mapping[str, Array]
    texts: Mapping[str, str]

    @classmethod
    def of(cls, state: Any) -> StoredState:
        """Take a state apart."""
        arrays: dict[str, Array] = {}
        texts: dict[str, str] = {}
        for field in fields(state):
            value = getattr(state, field.name)
            if is_dataclass(value):
                nested = cls.of(value)
                arrays |= {f"{field.name}/{name}": array for name, array in nested.arrays.items()}
                texts |= {f"{field.name}/{name}": text for name, text in nested.texts.items()}
            elif isinstance(value, str):
                texts[field.name] = value
            elif value is not None:
                arrays[field.name] = np.asarray(value)
        return cls(arrays, texts)

    def select(self, name: str) -> StoredState | None:
        """Return the part that is stored in a field, or None."""
        start = f"{name}/"
        arrays = {k.removeprefix(start): a for k, a in self.arrays.items() if k.startswith(start)}
        texts = {k.removeprefix(start): r for k, r in self.texts.items() if k.startswith(start)}
        return StoredState(arrays, texts) if arrays else None

    def build(self, like: Any) -> Any:
        """Build a dataclass of the type of another one, whose fields tell the types."""
        own: dict[str, Any] = {}
        for field in fields(like):
            name, value = field.name, getattr(like, field.name)
            if is_dataclass(value) and (nested := self.select(name)) is not None:
                own[name] = nested.build(value)
            elif name in self.texts:
                own[name] = self.texts[name]
            elif name in self.arrays:
                array = self.arrays[name]
                own[name] = array if array.ndim else array.item()
        return type(like)(**own)

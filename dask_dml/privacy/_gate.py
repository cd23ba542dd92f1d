"""The gate between exact sums and the solver."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, NoReturn

from dask_dml._engine.executor import Executor, RoundResult
from dask_dml._engine.query import Query, Step
from dask_dml.errors import IncompatibleError
from dask_dml.privacy._ledger import Ledger
from dask_dml.privacy._noise import add_noise
from dask_dml.privacy._queries import LEDGER_NAMES, QUERIES, Whiten


class PrivacyGate(Executor):
    """An executor that runs only bounded queries, and returns only totals that are in the ledger.

    The noise is added here, once, after all blocks have been summed. Workers draw no noise, so
    repeating their work costs nothing. The timings in a result are exact, and only for callbacks.

    Recorded answers are matched by position. If the data or the solver's rounding has changed,
    replaying them is still post-processing. If ``inner`` is None, the gate can only replay.
    """

    def __init__(self, inner: Executor | None, ledger: Ledger, fit: int) -> None:
        # We do not set `Executor.inner`, so that an inherited method cannot bypass the gate.
        self._inner = inner
        self._ledger = ledger
        self._fit = fit
        self._n_asked = 0

    def run_round(self, query: Query[Any], round: int = -1) -> RoundResult[Any]:
        """Replay the answer from the ledger, or else compute it, add noise and record it."""
        # A subclass could override the bounds, so the type must match exactly.
        if not (isinstance(query, QUERIES) and type(query) in QUERIES):
            _refuse(type(query).__name__)
        number = self._n_asked
        self._n_asked += 1
        if (answer := self._ledger.get_answer(self._fit, number)) is not None:
            return RoundResult(answer, seconds=0.0, busy_s={"ledger": 0.0}, nbytes=0, passes=0.0)
        if self._inner is None:
            raise IncompatibleError(
                f"fit {self._fit} was interrupted after {number} answers: repeat its call to fit "
                "with the name in table.fits, which resumes it at no further cost"
            )
        exact = self._inner.run_round(query, round)
        noisy, rho = add_noise(exact.total, query.noise_std)
        recorded = self._ledger.record(
            self._fit, number, query=LEDGER_NAMES[type(query)], rho=rho, answer=noisy
        )
        return replace(exact, total=recorded)

    def derive(self, step: Step) -> None:
        if type(step) is not Whiten:
            _refuse(type(step).__name__)
        if self._inner is not None:
            self._inner.derive(step)

    def chain(self, function: Callable[..., Any], state: Any) -> NoReturn:
        _refuse("a sequential pass")

    def open_network(self, transport: str) -> NoReturn:
        _refuse("asynchronous training")


def _refuse(what: str) -> NoReturn:
    raise IncompatibleError(
        f"{what} may not run on a PrivateTable, because nothing bounds what it reveals about a "
        "person: use privacy.LogisticRegression or privacy.LinearRegression"
    )

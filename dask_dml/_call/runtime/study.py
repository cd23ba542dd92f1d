"""Tells the package that it runs at a site of a study; see `dask_dml._tools.study`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Literal, Protocol

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.blocks.block_source import Source
from dask_dml._data.blocks.parties.results import PartyAccess
from dask_dml._engine.executor import Executor
from dask_dml._utils.context import set_within
from dask_dml.errors import IncompatibleError


class StudySite(PartyAccess, Protocol):
    """Takes the place of the parties' workers."""

    def open_executor(self, source: Source, open_own: Callable[[Source], Executor]) -> Executor:
        """Return the executor for all sites' rows, given how to open one for this site's."""

    def require_histograms(self, operation: str) -> None:
        """Raise IncompatibleError unless all sites allow totals that can describe single rows."""

    def explain_refusal(self, permission: Literal["histograms", "per-party"]) -> str:
        """Say who does not give a permission, or return "" if all do."""

    def select_refused_features(self, executor: Executor) -> NDArray[np.bool_]:
        """Return a mask of the features, and last the target, of which no totals are allowed."""


_current: ContextVar[StudySite | None] = ContextVar("study_site", default=None)


def running_at(site: StudySite) -> AbstractContextManager[None]:
    """Send the enclosed calls on the data of parties to a site."""
    return set_within(_current, site)


def get_site() -> StudySite | None:
    """Return the site whose script is running, if any."""
    return _current.get()


def require_seed(operation: str, random_state: object) -> None:
    """Raise IncompatibleError at a site if it would draw other numbers than the other sites."""
    if random_state is None and get_site() is not None:
        raise IncompatibleError(
            f"{operation} needs a random_state in a study, since all sites must draw the same: "
            "pass one, such as random_state=0"
        )


def refuse_in_study(operation: str, advice: str) -> None:
    """Raise IncompatibleError at a site. This comes earlier than the exit, and can give advice."""
    if get_site() is not None:
        raise IncompatibleError(f"{operation} is not supported in a study: {advice}")

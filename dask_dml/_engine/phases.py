"""The three phases of a query on data whose features are split across column blocks."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol, TypeVar

from numpy.typing import NDArray

from dask_dml._engine.sums import Payload, Summable
from dask_dml._math.matrix.operations import BlockMatrix

S_co = TypeVar("S_co", bound=Summable, covariant=True)


class TargetResult(NamedTuple):
    """What the worker that holds y computes for one block when the features are split up.

    ``sums`` are totals over the rows, such as the loss. ``row_values`` are per-row values, such as
    residuals, that are sent to the workers that hold the features.
    """

    sums: Any
    row_values: NDArray[Any] | None


class Phase(Payload):
    """Base class for the functions that run on workers when features are split up; see `Phases`.

    A subclass may set ``own_field`` to the name of one of its fields. Before each call, that field
    is filled with a value that the worker computed earlier and kept, such as a Cholesky factor.
    """

    __slots__ = ()

    own_field = ""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Compute the phase for one block; `Phases` describes the arguments of each kind."""
        raise NotImplementedError


class Phases(Protocol[S_co]):
    """A three-phase computation on data whose features are split across column blocks.

    1. If ``has_scores`` is True, each column block computes its contribution to the scores (the raw
       predictions).
    2. The worker with the target sums the contributions and derives one value per row, such as a
       residual.
    3. Each column block computes its sums from these row values.

    Only scores and row values cross the network, and each column block receives only its own slice
    of the coefficients. Scores are summed along a binary tree over the column block indices, so the
    result does not depend on which machine holds which column block.
    """

    @property
    def has_scores(self) -> bool: ...

    def scores_phase(self, column_block: int) -> Callable[[BlockMatrix], NDArray[Any]]:
        """Return a function that computes a column block's part of the raw predictions, (n, K)."""

    def target_phase(self) -> Callable[..., TargetResult]:
        """Return a function that takes a block (without X) and its raw predictions.

        The function returns a `TargetResult`.
        """

    def sums_phase(self, column_block: int) -> Callable[..., Any]:
        """Return a function that computes sums over the rows for one column block.

        Its arguments are the block's index, the column block's matrix and the ``row_values`` of the
        `TargetResult`.
        """

    def merge(self, target_sums: Any, column_sums: Sequence[Any]) -> S_co:
        """Combine the results of `target_phase` and of each column block's `sums_phase`."""

"""Per-row results of federated data, which parties compute and only the client puts together."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, Protocol, Self, TypeVar

import dask
import dask.array as da
import numpy as np
from dask.highlevelgraph import HighLevelGraph
from dask.typing import Graph
from numpy.typing import NDArray

from dask_dml._data.blocks.block_source import needs_cluster
from dask_dml._data.collections.base_dataset import Parties
from dask_dml._data.collections.dask_arrays import (
    PARTY_MARK,
    is_federated,
    with_whole_samples,
)
from dask_dml._faults.scope import using_cluster
from dask_dml._utils.compat.dask_arrays import replace_ellipsis
from dask_dml.errors import IncompatibleError

Result = TypeVar("Result")


class SummedRows(NamedTuple):
    """The lengths of the chunks that were summed, and the weights of their rows."""

    chunks: tuple[int, ...]
    sample_weight: da.Array | None


class PartyAccess(Protocol):
    """Computes things where a party's data may be read, as a `PartyReader` does."""

    def run(self, party: str, function: Callable[..., Result], *arguments: object) -> Result:
        """Call a function in one of the party's processes."""

    def read(self, party: str, array: da.Array) -> NDArray[Any]:
        """Compute an array at one party, and fetch its values."""

    def pin(self, array: da.Array, chunk_parties: Sequence[str]) -> da.Array:
        """Compute and keep each row chunk at the party that is given for it."""

    def collect(self, sums: PartyArray, rows: SummedRows) -> list[Any]:
        """Fetch the sum that each chunk of rows has given, or fewer terms with the same total."""


@dataclass(frozen=True)
class CurrentAccess:
    """A `PartyAccess` that looks for the parties each time, so that it can outlast a client."""

    place: Callable[[Parties], Placement]
    parties: Parties

    def run(self, party: str, function: Callable[..., Result], *arguments: object) -> Result:
        return self.place(self.parties).reader.run(party, function, *arguments)

    def read(self, party: str, array: da.Array) -> NDArray[Any]:
        return self.place(self.parties).reader.read(party, array)

    def pin(self, array: da.Array, chunk_parties: Sequence[str]) -> da.Array:
        return self.place(self.parties).reader.pin(array, chunk_parties)

    def collect(self, sums: PartyArray, rows: SummedRows) -> list[Any]:
        return self.place(self.parties).reader.collect(sums, rows)


@dataclass(frozen=True)
class Placement:
    """Computes arrays with one row per sample on the workers of the parties that own the rows."""

    reader: PartyAccess
    chunk_parties: tuple[str, ...]  # the party of each row chunk

    def pin(self, array: da.Array) -> PartyArray:
        """Compute and keep each chunk on its party's workers. Dask may copy it from there."""
        return PartyArray.wrap(self.reader.pin(array, self.chunk_parties), self)

    def summarize(
        self,
        function: Callable[..., Result],
        *columns: da.Array | None,
        sample_weight: da.Array | None = None,
    ) -> list[Result]:
        """Call a function on each row chunk of the columns at its party, and fetch the results.

        These must be sums, since Dask may copy them to other parties. ``sample_weight`` says which
        of the columns, if any, holds the weights.
        """
        arguments: list[object] = []
        for number, column in enumerate(columns):
            axes = None if column is None else ("rows", f"columns of {number}")[: column.ndim]
            arguments += [column, axes]
        results = da.blockwise(
            partial(_as_one_item, function),
            ("rows",),
            *arguments,
            adjust_chunks={"rows": 1},
            concatenate=True,
            meta=np.empty(0, object),
        )
        first, *_ = (column for column in columns if column is not None)
        rows = SummedRows(first.chunks[0], sample_weight)
        return self.reader.collect(PartyArray.wrap(results, self), rows)


def _as_one_item(function: Callable[..., object], *chunks: object) -> NDArray[np.object_]:
    return np.fromiter([function(*chunks)], object)


class PartyArray(da.Array):
    """A dask array whose chunks belong to parties, and are concatenated in the client.

    Dask itself would concatenate them in a task, on the worker of an arbitrary party.
    """

    placement: Placement

    @classmethod
    def wrap(cls, array: da.Array, placement: Placement) -> Self:
        """Return the same array as an instance of this class."""
        # An empty layer marks the graph as federated. Arrays derived from this one inherit it.
        mark = HighLevelGraph({PARTY_MARK: {}}, {PARTY_MARK: set()})
        graph = HighLevelGraph.merge(array.dask, mark)
        wrapped = cls(graph, array.name, array.chunks, meta=array._meta)
        wrapped.placement = placement
        return wrapped

    def compute(self, **kwargs: Any) -> NDArray[Any]:
        """Fetch the chunks from the parties' workers, and concatenate them in this process."""
        with using_cluster():
            chunks = self.placement.pin(self).to_delayed(optimize_graph=False).ravel()
            return np.concatenate(dask.compute(*chunks, **kwargs))

    def persist(self, **kwargs: Any) -> Any:
        """Compute and keep the chunks on the parties' workers."""
        return da.Array.persist(self.placement.pin(self), **kwargs)

    def __dask_postpersist__(self) -> tuple[Callable[..., PartyArray], tuple[()]]:
        rebuild, arguments = super().__dask_postpersist__()

        def rebuild_wrapped(graph: Graph, rename: Mapping[str, str] | None = None) -> PartyArray:
            return PartyArray.wrap(rebuild(graph, *arguments, rename=rename), self.placement)

        return rebuild_wrapped, ()

    def __getitem__(self, index: Any) -> Any:
        """Select values. Columns and slices of rows, such as ``[:, 1]``, stay with the parties.

        Any other selection of rows gives an ordinary dask array.
        """
        selected = super().__getitem__(index)
        index_by_axis = replace_ellipsis(self.ndim, np.index_exp[index])
        row_index = index_by_axis[0] if index_by_axis else None
        if selected is self or not isinstance(row_index, slice):
            return selected
        if 0 in selected.chunks[0]:  # An empty chunk has no row that would tell us its party.
            return selected
        placement = self._place_slice(row_index, selected.chunks[0])
        selected = with_whole_samples(selected)
        if is_held_by_parties(self):  # Otherwise any worker could fetch the chunks to slice them.
            return placement.pin(selected)
        return PartyArray.wrap(selected, placement)

    def _place_slice(self, rows: slice, row_chunks: tuple[int, ...]) -> Placement:
        """Find the party of each chunk of ``self[rows]``, whose lengths are ``row_chunks``."""
        # Each chunk of a slice lies within one of ours, so any of its rows tells us its party.
        positions = range(len(self))[rows]
        last_rows = [positions[end - 1] for end in np.cumsum(row_chunks)]
        source_chunks = np.searchsorted(np.cumsum(self.chunks[0]), last_rows, side="right")
        parties = tuple(self.placement.chunk_parties[chunk] for chunk in source_chunks)
        return Placement(self.placement.reader, parties)

    def copy(self) -> Self:
        """Return a copy whose chunks belong to the same parties."""
        copied = self.wrap(self, self.placement)
        vars(copied).update(vars(self))
        return copied


def is_held_by_parties(array: da.Array) -> bool:
    """Whether an array is derived from results that are on the workers of parties."""
    return is_federated(array) and needs_cluster(dict(array.dask))


def refuse_party_results(values: object, argument: str) -> None:
    """Raise IncompatibleError if ordinary tasks on the values would take them to other parties."""
    if isinstance(values, da.Array) and is_held_by_parties(values):
        raise IncompatibleError(
            f"{argument} holds results for the rows of parties, which this call could send to "
            "another party's workers: fetch them with compute(), and use them in this process"
        )

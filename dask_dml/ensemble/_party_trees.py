"""Boosting and prediction if parties hold different columns, in the three `Phases`.

1. The owner of each split says on which *side* of it each row is. That is one bit.
2. The party with the target takes these bits for its binned features, and runs the usual queries on
   them. Only it has a training state. In place of histograms, it lists the gradients of each node.
3. Each party builds the histograms of its own features from those lists.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import chain
from typing import Any, Self

import dask.array as da
import numpy as np
from numpy.typing import DTypeLike, NDArray

from dask_dml._data.blocks.block_source import DaskSource, Source
from dask_dml._data.blocks.parties.masked_sums import add_at_parties
from dask_dml._data.blocks.parties.results import Placement
from dask_dml._data.collections.chunking import split_rows
from dask_dml._data.collections.dask_arrays import map_row_blocks
from dask_dml._data.parties.federated_dataset import OwnedDataset
from dask_dml._engine.executor import Executor, RoundResult
from dask_dml._engine.phases import Phase, TargetResult
from dask_dml._engine.query import Block, Query, QueryWrapper, StaleBlockError, Step
from dask_dml._math import kernels
from dask_dml._math.matrix.operations import BlockMatrix, take_rows
from dask_dml._utils.typing import Array
from dask_dml.ensemble._binning import BinLayout, Binner, map_to_bins
from dask_dml.ensemble._block_state import (
    BlockArrays,
    DenseBins,
    HistogramQuery,
    InitBlockState,
    Partition,
    SparseBins,
    StartTrees,
    partition_blocks,
)
from dask_dml.ensemble._boosting_queries import BuildHistograms, BuildResidualHistograms, Histograms
from dask_dml.ensemble._gradients import BoostingBlockState
from dask_dml.ensemble._grower import GrownTrees, Splits
from dask_dml.ensemble._predictor import Ensemble, Trees
from dask_dml.ensemble._quantization import Integers
from dask_dml.errors import FitError

# Shape (n, bytes). Bit k of a row's byte j is set if the row goes left at split 8 j + k.
Sides = NDArray[np.uint8]

_BYTE_BITS = 8
# If a byte of sides is taken for a bin, bitset k sends those rows left whose bit k is set.
_BITSETS = np.packbits(
    np.arange(kernels.NARROW_BINS) >> np.arange(_BYTE_BITS)[:, None] & 1, axis=1, bitorder="little"
).view(np.uint64)
# A fit ends if the training state is lost this many times without any progress in between.
_MAX_REPLAYS = 10


def _lay_out_sides(n_bytes: int) -> BinLayout:
    offsets = kernels.NARROW_BINS * np.arange(n_bytes + 1)
    return BinLayout(n_bytes, offsets, np.zeros(n_bytes, np.int64), np.zeros(n_bytes, np.uint8))


@dataclass(frozen=True)
class _ComputeSides(Phase):
    """Computes the sides of one party's splits. The other bits are 0, so that a sum has all."""

    layout: BinLayout | None
    n_bytes: int
    numbers: NDArray[np.intp]  # of its splits
    features: NDArray[np.intp]  # as its own binner numbers them
    bitsets: NDArray[np.uint64]

    def __call__(self, bins: BlockMatrix) -> Sides:
        sides = np.zeros((self.n_bytes, bins.shape[0]), np.uint8)
        for feature in np.unique(self.features).tolist():
            assert self.layout is not None
            column = self.layout.read_feature(bins, feature)
            for split in np.flatnonzero(self.features == feature):
                byte, bit = divmod(int(self.numbers[split]), _BYTE_BITS)
                goes_left = np.unpackbits(self.bitsets[split].view(np.uint8), bitorder="little")
                sides[byte] |= (goes_left << bit).take(column)
        return np.ascontiguousarray(sides.T)


@dataclass(frozen=True)
class PartyBinners:
    """Divides the features of a model's ``binner`` among the parties of a dataset."""

    binner: Binner
    dataset: OwnedDataset

    @cached_property
    def own(self) -> list[Binner | None]:
        """The binner of each party. It is None if no tree could split any of its columns."""
        return [self.binner.take(columns) for columns in self.dataset._locate_parts()]

    @cached_property
    def layouts(self) -> list[BinLayout | None]:
        return [None if binner is None else binner.layout for binner in self.own]

    @cached_property
    def holds_feature(self) -> list[NDArray[np.bool_]]:
        """For each party, a mask of the binned features."""
        return [np.isin(self.binner.columns, columns) for columns in self.dataset._locate_parts()]

    def bin(self, source: Source) -> Source:
        """Like `bin_source`, but each party keeps its own columns."""
        assert isinstance(source, DaskSource)
        no_columns = da.zeros((sum(source.row_chunks), 0), chunks=(source.row_chunks, (0,)))
        pairs = zip(source.parts, self.own, strict=True)
        parts = tuple(map_to_bins(X, binner) if binner else no_columns for X, binner in pairs)
        dense_nbytes = np.outer(source.row_chunks, [part.shape[1] for part in parts]).ravel()
        return replace(
            source,
            parts=parts,
            feature_names=tuple(f"bin{i}" for i in range(self.binner.width)),
            known_nbytes=tuple(np.minimum(dense_nbytes, source.column_block_nbytes).tolist()),
        )

    def ask_for_sides(self, splits: Splits) -> list[_ComputeSides]:
        """Give each party its own splits, and no others."""
        features = splits.table[:, kernels.SPLIT_COLUMN]
        n_bytes = max(len(features) - 1, 0) // _BYTE_BITS + 1
        phases = []
        for layout, holds in zip(self.layouts, self.holds_feature, strict=True):
            numbers = np.flatnonzero(holds[features])
            own_features = holds.cumsum()[features[numbers]] - 1
            bitsets = splits.bitsets[numbers]
            phases.append(_ComputeSides(layout, n_bytes, numbers, own_features, bitsets))
        return phases

    def restate(self, trees: Trees) -> GrownTrees:
        """Describe finished trees as if they had just been grown."""
        n_nodes = len(trees.columns)
        node_ids = len(trees) + np.arange(n_nodes)
        node_ids[trees.roots[:, 0]] = np.arange(len(trees))  # Node t is the root of tree t.
        parents = np.flatnonzero(trees.is_split)
        leaves = np.flatnonzero(~trees.is_split)
        columns = node_ids[parents], node_ids[trees.children[parents]], trees.columns[parents]
        # Beyond the end of a short bitset come the words of the next, which may be another party's.
        layout = self.binner.layout
        positions = np.arange(layout.max_words)
        words = trees.words.take(trees.rules[parents, None] + positions, mode="clip")
        words[positions >= layout.n_words[trees.columns[parents], None]] = 0
        table = np.column_stack(columns).astype(np.int32)
        splits = Splits(first=0, n_nodes=len(trees) + n_nodes, table=table, bitsets=words)
        return GrownTrees(
            n_trees=len(trees),
            splits=splits,
            n_known=0,
            leaves=node_ids[leaves],
            outputs=trees.roots[trees.tree_of_node[leaves], 1],
            values=trees.values[leaves, None],
        )


# -- training -------------------------------------------------------------------------------------


def _refer_to_sides(splits: Splits) -> Splits:
    """Return the same splits for the matrix of their sides, without features or thresholds."""
    bytes_, bits = np.divmod(np.arange(len(splits.table)), _BYTE_BITS)
    table = splits.table.copy()
    table[:, kernels.SPLIT_COLUMN] = bytes_
    return splits._replace(table=table, bitsets=_BITSETS[bits])


class _TargetState(BoostingBlockState):
    """A block's training state at the party with the target, whose features are the sides."""

    def attach(self, bins: BlockMatrix) -> None:
        self.layout = _lay_out_sides(bins.shape[1])
        self._dense = DenseBins(np.asarray(bins))


def _count_gradient_words(scales: NDArray[Any]) -> int:
    """Return how many int32 a row's gradient and hessian take; see `choose_scales`."""
    return 1 if scales[0]["hessian_bits"] else 2


@dataclass(frozen=True)
class _ListGradients(HistogramQuery[Any]):
    """Lists the number of rows of each node, and then each node's rows and their gradients."""

    scales: NDArray[Any]

    def _build_level(
        self, states: Sequence[BoostingBlockState], n_threads: int
    ) -> NDArray[np.int32]:
        (state,) = states
        ((partition, contributions, *_),) = partition_blocks(states, self.splits, n_threads)
        state.quantize(self.scales, self.start)
        n_words = _count_gradient_words(self.scales)
        spans = partition.spans[self.nodes[:, 0], kernels.IN_BAG]
        lists = [np.diff(spans).ravel()]
        for (start, stop), tree in zip(spans, self.nodes[:, 1], strict=True):
            rows = partition.sample_indices.ravel()[start:stop]
            lists += [rows, contributions[tree].reshape(-1, n_words).take(rows, axis=0).ravel()]
        return np.concatenate(lists, dtype=np.int32)


@dataclass(frozen=True)
class _AtTarget(Phase):
    """Evaluates a query on the sides. Its sums are (result,), or (None,) if the block is stale."""

    query: Query[Any]

    def __call__(self, block: Block, sides: Sides) -> TargetResult:
        try:
            result = self.query(block._replace(X=sides))
        except StaleBlockError:
            return TargetResult((None,), None)
        if isinstance(self.query, _ListGradients):
            return TargetResult((0,), result)
        return TargetResult((result,), None)


@dataclass(frozen=True)
class _SumGradients(Phase):
    """Builds the histograms of one party's features from the result of `_ListGradients`."""

    layout: BinLayout | None
    scales: NDArray[Any]  # the `GradientScale` of each node's tree
    dtype: np.dtype[Any]

    def __call__(
        self, block: int, bins: BlockMatrix, lists: NDArray[np.int32] | None
    ) -> Integers | None:
        layout = self.layout
        if lists is None or layout is None:
            return None
        counts, rest = np.split(lists, [len(self.scales)])
        sums = np.empty((len(counts), 1, 3, layout.offsets[-1]), self.dtype)
        root = np.zeros((1, 2), np.int64)
        n_words = _count_gradient_words(self.scales)
        for node, n_rows in enumerate(counts.tolist()):
            rows, words, rest = np.split(rest, [n_rows, (1 + n_words) * n_rows])
            arrays = _as_root(take_rows(bins, rows.astype(np.intp)), words, layout)
            kernels.build_histograms([arrays], layout, self.scales[[node]], root, sums[node])
        return sums[:, 0]


def _as_root(bins: Any, words: NDArray[np.int32], layout: BinLayout) -> BlockArrays:
    """Present the rows of a node as a block whose only tree has no splits."""
    n_rows = bins.shape[0]
    spans = np.array([[[0, n_rows], [n_rows, n_rows]]], np.int64)
    partition = Partition(np.arange(n_rows, dtype=np.int32)[None], spans)
    contributions = np.zeros((1, 2 * n_rows), np.int32)
    contributions[0, : len(words)] = words
    if isinstance(bins, np.ndarray):
        return BlockArrays(partition, contributions, dense=DenseBins(bins), sparse=None)
    return BlockArrays(partition, contributions, dense=None, sparse=SparseBins.unpack(bins, layout))


@dataclass(frozen=True)
class InPhases(QueryWrapper[Any]):
    """The `Phases` of a query of boosting that has no finished trees. Its total may be None."""

    inner: StartTrees | BuildHistograms
    binners: PartyBinners

    is_aggregate = True
    is_bulky = True  # Each shard costs a task at each party in each phase.
    has_scores = True

    @property
    def _splits(self) -> Splits:
        query = self.inner
        if isinstance(query, BuildHistograms):
            return query.splits
        return (query.last or self.binners.restate(Trees.none())).splits

    @property
    def _needs_features(self) -> bool:
        return not isinstance(self.inner, StartTrees | BuildResidualHistograms)

    def phases(self, edges: tuple[int, ...]) -> Self:
        return self

    def scores_phase(self, column_block: int) -> _ComputeSides:
        return self.binners.ask_for_sides(self._splits)[column_block]

    def target_phase(self) -> _AtTarget:
        query = self.inner
        splits = _refer_to_sides(self._splits)
        if isinstance(query, StartTrees):
            return _AtTarget(replace(query, last=query.last and query.last._replace(splits=splits)))
        if not self._needs_features:
            return _AtTarget(replace(query, splits=splits))
        return _AtTarget(
            _ListGradients(query.start, splits, query.n_known, query.nodes, query.scales)
        )

    def sums_phase(self, column_block: int) -> _SumGradients:
        query = self.inner
        if isinstance(query, StartTrees):
            return _SumGradients(layout=None, scales=np.empty(0), dtype=np.dtype(np.int32))
        layout = self.binners.layouts[column_block]
        return _SumGradients(layout, query.scales[query.nodes[:, 1]], query.dtype)

    def merge(self, target_sums: tuple[Any], column_sums: Sequence[Integers | None]) -> tuple[Any]:
        query = self.inner
        if target_sums[0] is None or not self._needs_features:
            return target_sums
        assert isinstance(query, BuildHistograms)
        sizes = self.binners.binner.sizes
        sums = np.empty((len(query.nodes), 3, sizes.sum()), query.dtype)
        for holds, own_sums in zip(self.binners.holds_feature, column_sums, strict=True):
            if own_sums is not None:
                sums[:, :, np.repeat(holds, sizes)] = own_sums
        return (Histograms(sums),)

    def finish(self, total: tuple[Any]) -> Any:
        return total[0]


class BoostingAtParties(Executor):
    """Runs the queries of `BoostingSolver` on the result of `PartyBinners.bin`."""

    def __init__(self, inner: Executor, binners: PartyBinners) -> None:
        super().__init__(inner)
        self._binners = binners

    def derive(self, step: Step) -> None:
        assert isinstance(step, InitBlockState)
        self.inner.derive(replace(step, kind=_TargetState, layout=_lay_out_sides(1)))

    def run_round(self, query: Query[Any], round: int = -1) -> RoundResult[Any]:
        if not isinstance(query, StartTrees | BuildHistograms):
            return self.inner.run_round(query, round)
        results = [self.inner.run_round(InPhases(query.delta, self._binners), round)]
        n_replays = 0
        while results[-1].total is None:
            if n_replays == _MAX_REPLAYS:
                raise FitError(
                    f"the workers of party {self._binners.dataset.target_party.name!r} have lost "
                    f"the state of the fit {n_replays} times in a row: check their logs and memory"
                )
            n_replays += 1
            for earlier in self._replay(query):
                results.append(self.inner.run_round(InPhases(earlier, self._binners), round))
                if results[-1].total is None:
                    break
        return replace(
            results[-1],
            seconds=sum(result.seconds for result in results),
            nbytes=sum(result.nbytes for result in results),
            faults=tuple(chain.from_iterable(result.faults for result in results)),
        )

    def _replay(self, query: StartTrees | BuildHistograms) -> Iterator[Any]:
        """Yield the queries that rebuild a lost state, and then the query with all its splits.

        They go through the iterations one by one, since the sides of all trees take much memory.
        """
        start = query if isinstance(query, StartTrees) else query.start
        assert start.trees is not None
        yield StartTrees(start.objective, n_finished=0, trees=Trees.none(), last=None)
        n_trees = len(start.objective.baseline)
        for stop in range(n_trees, start.n_finished + 1, n_trees):
            last = self._binners.restate(start.trees.take(stop - n_trees, stop))
            yield StartTrees(start.objective, n_finished=stop, trees=None, last=last)
        if isinstance(query, BuildHistograms):
            yield replace(query, n_known=0).delta


# -- prediction -----------------------------------------------------------------------------------


def predict_at_parties(
    ensemble: Ensemble,
    dataset: OwnedDataset,
    placement: Placement,
    convert: Callable[[Array], NDArray[Any]],
    dtype: DTypeLike,
    row_shape: tuple[int, ...],
) -> da.Array:
    """Lazily compute ``convert(raw predictions)`` at the party with the target."""
    binners = PartyBinners(ensemble.binner, dataset)
    phases = binners.ask_for_sides(binners.restate(ensemble.trees).splits)
    n_bytes = phases[0].n_bytes

    # The sides of a large model can take far more memory than the rows, so these are cut shorter.
    lengths = dataset.grid.row_chunks
    pieces = split_rows(lengths, [n_rows * n_bytes for n_rows in lengths], min_parts=1)
    shorter = tuple(chain.from_iterable(pieces))
    regions = [
        region for region, cut in zip(dataset.chunk_parties, pieces, strict=True) for _ in cut
    ]
    sides = [
        map_row_blocks(
            partial(_compute_sides, binner, phase),
            part.rechunk({0: shorter}, method="tasks"),
            np.uint8,
            (n_bytes,),
        )
        for part, binner, phase in zip(dataset.parts, binners.own, phases, strict=True)
    ]
    predictions = add_at_parties(
        sides,
        holders=[[party.name for party in region] for region in regions],
        finish=partial(_predict, _read_sides(ensemble.trees), ensemble.baseline, convert),
        placement=Placement(
            placement.reader, tuple(region[dataset.target_part].name for region in regions)
        ),
        like=da.empty((dataset.n_rows, *row_shape), chunks=(shorter, *row_shape), dtype=dtype),
    )
    return placement.pin(predictions.rechunk({0: lengths}, method="tasks"))


def _compute_sides(binner: Binner | None, phase: _ComputeSides, X: BlockMatrix) -> Sides:
    return phase(X if binner is None else binner(X))


def _read_sides(trees: Trees) -> Trees:
    """Like `_refer_to_sides`, for finished trees."""
    bytes_, bits = np.divmod(np.maximum(trees.is_split.cumsum() - 1, 0), _BYTE_BITS)
    rules = _BITSETS.shape[1] * np.arange(len(bits))
    return replace(trees, columns=bytes_, rules=rules, words=_BITSETS[bits].ravel())


def _predict(
    trees: Trees, baseline: Array, convert: Callable[[Array], NDArray[Any]], sides: Sides
) -> NDArray[Any]:
    raw_predictions = np.repeat(baseline[:, None], len(sides), axis=1)
    trees.add_predictions(sides, _lay_out_sides(sides.shape[1]), raw_predictions)
    return np.asarray(convert(raw_predictions.T))

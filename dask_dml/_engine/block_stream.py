"""The blocks of a shard, of which some are in memory and the others are loaded when needed."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from dask_dml._engine.query import Block, Step
from dask_dml._numerics.matrix.operations import matrix_nbytes
from dask_dml._partitions.block_source import READ_AHEAD, BlockLoader, RawBlock, read_ahead

# A batch ends once its streamed blocks take this much memory.
BATCH_BYTES = 2**25


class StreamedBlock(Block):
    """A block that is loaded anew for each query, so that nothing should hold on to its X."""

    __slots__ = ()


@dataclass(frozen=True)
class BlockStream:
    """An iterable of blocks, which holds only a few streamed ones at a time.

    - ``sources``: each block or its loader, by number.
    - ``steps``: the steps to run on each block after it is loaded.
    - ``states``: the values of stateful steps, by block and then by the index of the step. They
      outlive the stream, which adds those that are missing.
    - ``n_ahead``: see `read_ahead`.
    - ``request_room``: tells whether there is memory for the state of one more block.
    - ``before_block``: may raise to end the stream early.
    """

    sources: Mapping[int, Block | BlockLoader]
    steps: Mapping[int, Sequence[Step]]
    states: dict[int, dict[int, object]]
    n_ahead: int = READ_AHEAD
    request_room: Callable[[], bool] = lambda: True
    before_block: Callable[[], None] = lambda: None

    def __iter__(self) -> Iterator[Block]:
        return map(self._open_next, self.sources, read_ahead(self.sources.values(), self.n_ahead))

    def load(self, number: int) -> Block:
        """Return one block."""
        source = self.sources[number]
        return source if isinstance(source, Block) else self._open(number, source())

    def _open_next(self, number: int, loaded: Block | RawBlock) -> Block:
        self.before_block()
        return self._open(number, loaded)

    def _open(self, number: int, loaded: Block | RawBlock) -> Block:
        """Run the steps on a block that was just read. A resident block has their results."""
        if isinstance(loaded, Block):
            return loaded
        block = StreamedBlock(number, *loaded)
        for index, step in enumerate(self.steps[number]):
            value = self._run_step(step, index, block)
            block = block._replace(kept={**block.kept, step.name: value})
        return block

    def _run_step(self, step: Step, step_index: int, block: Block) -> object:
        """Return a step's value. That of a stateful step is computed once, if there is room."""
        is_kept = step.is_stateful and (block.number in self.states or self.request_room())
        if not is_kept:
            return step(block)
        kept_values = self.states.setdefault(block.number, {})
        if step_index not in kept_values:
            kept_values[step_index] = step(block)
        return kept_values[step_index]


class _BlocksByNumber(Mapping[int, Block]):
    def __init__(self, stream: BlockStream) -> None:
        self._stream = stream

    def __getitem__(self, number: int) -> Block:
        return self._stream.load(number)

    def __iter__(self) -> Iterator[int]:
        return iter(self._stream.sources)

    def __len__(self) -> int:
        return len(self._stream.sources)


def index_blocks(blocks: Iterable[Block]) -> Mapping[int, Block]:
    """Return a shard's blocks by number. A streamed block is loaded each time it is looked up."""
    if isinstance(blocks, BlockStream):
        return _BlocksByNumber(blocks)
    return {block.number: block for block in blocks}


def take_batch(blocks: Iterator[Block]) -> list[Block]:
    """Take blocks from the iterator until the streamed ones among them fill `BATCH_BYTES`."""
    batch = []
    streamed_bytes = 0
    for block in blocks:
        batch.append(block)
        if isinstance(block, StreamedBlock):
            streamed_bytes += matrix_nbytes(block.X)
        if streamed_bytes >= BATCH_BYTES:
            break
    return batch

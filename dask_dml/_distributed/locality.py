"""Decides whether to move the data before a fit. Three kinds of move are considered.

Data in the client's memory is sent to the cluster only if that can save time; see
`is_worth_sending`.

Small data may be fetched into this process. Communicating with a cluster adds a few tenths of a
second to any fit, and a small problem is solved locally in less time. The data keeps its block
boundaries, so the result is bit-for-bit identical.

Data that is split by columns (partitioned vertically) may be joined into whole rows. Most solvers
are fastest on whole rows, and Newton's method requires them. Joining moves the data once, whereas
leaving it in place means sending raw predictions and residuals in every round. The choice depends
on the size of the data and on the workers' memory.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from concurrent.futures import CancelledError
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import dask
from dask.utils import format_bytes, parse_bytes
from distributed import Client

from dask_dml._data.blocks.block_source import (
    BlockLoader,
    DaskSource,
    RawBlock,
    Source,
    WholeRows,
    make_raw_block,
    slice_block,
)
from dask_dml._data.collections.chunking import MIN_PARTS
from dask_dml._data.collections.dask_arrays import advise_rechunking
from dask_dml._distributed.loading import annotations_of
from dask_dml._distributed.tasks import keep_value
from dask_dml._distributed.worker_registry import WorkerRegistry
from dask_dml._faults.client import current_client, is_in_task, wait_for_futures
from dask_dml._faults.policy import Restriction
from dask_dml._faults.scope import using_cluster
from dask_dml._faults.shortage import WORKER_WAIT_S
from dask_dml._utils.batches import split_by_lengths
from dask_dml._utils.compat.distributed import in_loop, runs_its_workers
from dask_dml._utils.config import read_setting
from dask_dml._utils.packing import as_layered, pack_graph
from dask_dml._utils.resources import free_memory_bytes, n_cores
from dask_dml._utils.worker_memory import MemoryBudget
from dask_dml.errors import IncompatibleError

logger = logging.getLogger(__name__)

# Default of ``dml.small-bytes``, the size up to which data is fetched and fitted locally. Fetching
# this much takes 0.07 s on a 1 Gb/s network, and fitting it takes about as long.
_SMALL_BYTES = "8 MB"
# Data in memory is not sent unless each of this process's cores would have more than this. Boosting
# 100 trees takes a core 5 s on so much, which is what their rounds cost on a cluster.
_CORE_BYTES = 100_000_000
# With the upload, a fit takes up to this many times as much CPU time on a cluster.
_CLUSTER_COST = 2
# Timeout for fetching a small dataset into this process, in seconds. If it expires, the fit runs on
# the cluster instead, where slow workers can be worked around.
_FETCH_S = 5.0
# Typical number of rounds of a gradient-based solver.
_ROUNDS = 50
# If the data stays split by columns, workers exchange this many bytes per row in every round: one
# raw prediction and one residual.
_ROW_BYTES = 16
# If the data does not fit in memory, it is read one block at a time. One block with all its columns
# may take this fraction of a worker's memory. It is small because further blocks are prefetched.
_READ_FRACTION = 0.1


@dataclass(frozen=True, eq=False)
class FetchedSource(WholeRows):
    """A data `Source` whose blocks were fetched from the cluster into this process."""

    blocks: list[RawBlock]
    feature_names: Sequence[str]
    row_chunks: tuple[int, ...]
    block_nbytes: tuple[float, ...]

    def loaders(self) -> list[BlockLoader]:
        """Return one loader per block, which simply returns the block from memory."""
        return [partial(keep_value, block) for block in self.blocks]


def read_small_bytes() -> int:
    """Return the size up to which data is fitted in the driver's process, not on the cluster."""
    return read_setting("dml.small-bytes", _SMALL_BYTES, parse_bytes)


def is_worth_sending(n_bytes: int, client: Client) -> bool:
    """Whether a cluster can be expected to fit data in this process's memory sooner than we do."""
    if dask.config.get("dml.small-bytes", None) is not None:
        return n_bytes > read_small_bytes()
    if n_bytes <= _CORE_BYTES * n_cores() or runs_its_workers(client):
        return False
    n_threads = sum(client.nthreads().values())
    is_starting = not n_threads  # Its size is not known yet.
    return is_starting or n_threads > _CLUSTER_COST * n_cores()


def load_into_this_process(source: Source) -> Source | None:
    """Load a small dataset into this process, so that the fit can skip the cluster.

    Returns None, so that the fit runs as usual, in any of these cases:

    - there is no cluster, its client is asynchronous, or this call runs in one of its tasks;
    - the data is large, belongs to parties or is partitioned vertically;
    - `dask.annotate` restricts the fit or the data to certain workers;
    - fetching the data fails.
    """
    limit_bytes = read_small_bytes()
    client = None if is_in_task() else current_client()
    if source.columns.n_parts > 1 or source.columns.is_owned:
        return None
    if client is None or client.asynchronous or sum(source.block_nbytes) > limit_bytes:
        return None
    has_chosen_workers = Restriction.current() != Restriction() or annotations_of(source)
    if has_chosen_workers:
        return None
    if not isinstance(source, DaskSource):
        return source  # It is in this process already.
    with using_cluster(client):
        return _fetch_source(source, client)


def _fetch_source(source: DaskSource, client: Client) -> Source | None:
    """Compute and fetch all blocks, or return None if that fails or takes too long."""
    chunks = source.loaded_chunks(is_local=False)
    parts = [part for chunk in chunks for part in chunk]
    futures = client.get(as_layered(pack_graph(parts)), [part.key for part in parts], sync=False)
    try:
        wait_for_futures(client, futures, _FETCH_S)
        if any(future.status != "finished" for future in futures):
            raise TimeoutError
        values = in_loop(client, client.gather(futures, asynchronous=True)).result(_FETCH_S)
    except (TimeoutError, CancelledError, OSError):
        # The fit on the cluster will run into the same problem and report it properly.
        logger.info("a small problem stays on the cluster: its rows could not be fetched")
        return None
    finally:
        for future in futures:
            future.release()
    # The values come as one flat list, which is regrouped into the X, y and weights of each chunk.
    fetched = list(map(make_raw_block, split_by_lengths(values, map(len, chunks))))
    blocks = [slice_block(fetched[cut.chunk], cut.rows) for cut in source.chunk_slices]
    return FetchedSource(blocks, source.feature_names, source.row_chunks, source.block_nbytes)


class Fleet(NamedTuple):
    """The number of workers and their smallest memory limit, which is inf if no limit is set."""

    n_workers: int
    memory_bytes: float


class Arrangement(NamedTuple):
    """The decision whether to join data that is split by columns into whole rows.

    - ``is_together``: whether to join the columns.
    - ``is_recut``: whether to rechunk the rows, because too few chunks would leave workers idle.
    - ``why``: the reason for the decision, for use in messages.
    """

    is_together: bool
    is_recut: bool
    why: str


def describe_grid(source: DaskSource) -> str:
    """Describe the block grid of vertically partitioned data, for use in messages."""
    return f"a grid of {len(source.row_chunks)} x {source.columns.n_parts} blocks"


def arrange(source: DaskSource, fleet: Fleet, needs_rows: str) -> Arrangement:
    """Decide whether to join vertically partitioned, non-federated data into whole rows.

    ``needs_rows`` names the method that requires whole rows, for use in messages. It is empty if
    whole rows are optional. Raises IncompatibleError if they are required but too large.
    """
    grid = describe_grid(source)
    n_row_chunks = len(source.row_chunks)
    nbytes = sum(source.block_nbytes)
    largest_nbytes = max(source.block_nbytes)
    # While they are joined, the values exist twice.
    room_bytes = fleet.n_workers * MemoryBudget(fleet.memory_bytes).get_room_below("spill")
    fits_in_memory = 2 * nbytes <= room_bytes
    can_stream = not source.is_on_cluster and largest_nbytes <= _READ_FRACTION * fleet.memory_bytes
    can_join = fits_in_memory or can_stream
    has_few_chunks = n_row_chunks < max(MIN_PARTS, fleet.n_workers)

    if needs_rows and not can_join:
        raise IncompatibleError(
            f"{needs_rows} needs whole rows, but one row of {grid} takes "
            f"{format_bytes(int(largest_nbytes))} and a worker has "
            f"{format_bytes(int(fleet.memory_bytes))}: "
            f"{advise_rechunking(nbytes / sum(source.row_chunks))}. Most linear models also "
            "work on column chunks, with solver='lbfgs'"
        )
    if needs_rows:
        why = f"{grid}: rows are brought together, as {needs_rows} needs"
        return Arrangement(is_together=True, is_recut=fits_in_memory and has_few_chunks, why=why)
    if not can_join:
        why = f"{grid} whose rows are too large to be brought together"
        return Arrangement(is_together=False, is_recut=False, why=why)
    if can_stream and n_row_chunks >= fleet.n_workers:
        why = f"{grid} is read row by row, which moves nothing"
        return Arrangement(is_together=True, is_recut=False, why=why)
    return _arrange_by_traffic(source, fleet, is_recut=has_few_chunks)


def _arrange_by_traffic(source: DaskSource, fleet: Fleet, is_recut: bool) -> Arrangement:
    """Choose what sends less: moving the columns once, or exchanging scores in every round."""
    grid = describe_grid(source)
    nbytes = sum(source.block_nbytes)
    # Of the columns, only the fraction 1 / n_workers is on the right worker already.
    joining_bytes = nbytes * (1.0 - 1.0 / fleet.n_workers)
    n_workers_per_row = min(source.columns.n_parts, fleet.n_workers)
    n_senders_per_row = n_workers_per_row - 1  # One of them has the target, and receives.
    staying_bytes = _ROUNDS * _ROW_BYTES * sum(source.row_chunks) * n_senders_per_row
    is_together = joining_bytes <= staying_bytes
    decision = "rows are brought together" if is_together else "columns stay where they are"
    why = (
        f"{grid}: moving it sends {format_bytes(int(joining_bytes))} and {_ROUNDS} rounds of "
        f"scores {format_bytes(staying_bytes)}, so {decision}"
    )
    return Arrangement(is_together=is_together, is_recut=is_recut, why=why)


def describe_fleet(client: Client | None, patience_s: float = WORKER_WAIT_S) -> Fleet:
    """Return the number of workers and their smallest memory limit, waiting for the first worker.

    If ``client`` is None, this process counts as the only worker, and its free memory as the limit.
    """
    if client is None:
        return Fleet(n_workers=1, memory_bytes=float(free_memory_bytes()))
    workers = WorkerRegistry(client, patience_s)
    return Fleet(len(workers.threads), min(workers.memory_limits().values(), default=math.inf))

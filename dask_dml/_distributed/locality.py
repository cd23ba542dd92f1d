"""Whether data moves before a fit: small data into this process, and columns into whole rows.

Messages to a cluster take some tenths of a second in any fit. A small problem is solved faster than
that here. It keeps its blocks, so the results have the same bits.

Most methods are fastest on whole rows, and Newton's method needs them, but joining columns that are
in several parts moves the data once. If they stay apart, scores and residuals are sent in every
round. The sizes of the data and the workers' memory decide which costs less.
"""

from __future__ import annotations

import logging
import math
from concurrent.futures import CancelledError
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from dask.utils import parse_bytes
from distributed import Client

from dask_dml._data.block_source import (
    BlockLoader,
    DaskSource,
    RawBlock,
    Source,
    WholeRows,
    make_raw_block,
    slice_block,
)
from dask_dml._data.chunking import FEWEST_PARTS
from dask_dml._data.compute import PATIENCE_S
from dask_dml._distributed.client import current_client, in_loop, is_in_task, settle
from dask_dml._distributed.faults.policy import Restriction, annotations_of
from dask_dml._distributed.tasks import keep_value
from dask_dml._distributed.worker_registry import WorkerRegistry
from dask_dml._utils.config import read_setting
from dask_dml._utils.resources import free_memory_bytes
from dask_dml.errors import IncompatibleError

logger = logging.getLogger(__name__)

# Largest data that is fetched, unless ``dml.small-bytes`` is set. A network of 1 Gb/s takes 0.07 s
# for it, and a fit about as long.
_SMALL_BYTES = "8 MB"
# Seconds that fetching may take. After that, the fit on the cluster deals with slow workers.
_FETCH_S = 5.0
# Usual number of rounds of a gradient method.
_ROUNDS = 50
# Bytes that a row sends in a round: a score and a residual.
_ROW_BYTES = 16
# Share of the workers' memory that data may fill while it is joined.
_RESIDENT_SHARE = 0.35
# Share of a worker's memory for one row of blocks that is read at once. Others are read ahead.
_READ_SHARE = 0.1


@dataclass(frozen=True, eq=False)
class FetchedSource(WholeRows):
    """Blocks that were fetched into this process; see `Source`."""

    blocks: list[RawBlock]
    feature_names: tuple[str, ...]
    row_chunks: tuple[int, ...]
    block_nbytes: tuple[float, ...]

    def loaders(self) -> list[BlockLoader]:
        """Return a function for each block that returns it."""
        return [partial(keep_value, block) for block in self.blocks]


def load_into_this_process(source: Source) -> Source | None:
    """Load the rows of a small problem into this process, if the fit would go to a cluster.

    Returns None if there is no cluster, if the data is large, has owners or is in several column
    parts, if `dask.annotate` chooses workers for the fit or the data, or if fetching the data
    fails.
    """
    limit_bytes = read_setting("dml.small-bytes", _SMALL_BYTES, parse_bytes)
    client = None if is_in_task() else current_client()
    if source.columns.n_parts > 1 or source.columns.is_owned:
        return None
    if client is None or client.asynchronous or sum(source.block_nbytes) > limit_bytes:
        return None
    lazy = source.arrays if isinstance(source, DaskSource) and not source.is_on_cluster else ()
    if Restriction.current() != Restriction() or annotations_of(lazy):
        return None  # the caller has chosen workers
    return _fetch_source(source, client) if isinstance(source, DaskSource) else source


def _fetch_source(source: DaskSource, client: Client) -> Source | None:
    chunks = source.chunks()
    futures = client.compute([part for chunk in chunks for part in chunk])
    try:
        settle(client, futures, _FETCH_S)
        if any(future.status != "finished" for future in futures):
            raise TimeoutError
        values = in_loop(client, client.gather(futures, asynchronous=True)).result(_FETCH_S)
    except (TimeoutError, CancelledError, OSError):
        # The fit on the cluster will meet the same problem, and report it.
        logger.info("a small problem stays on the cluster: its rows could not be fetched")
        return None
    finally:
        for future in futures:
            future.release()
    column = iter(values)
    fetched = [make_raw_block([next(column) for _ in chunk]) for chunk in chunks]
    blocks = [slice_block(fetched[cut.chunk], cut.rows) for cut in source.cuts]
    return FetchedSource(blocks, source.feature_names, source.row_chunks, source.block_nbytes)


class Fleet(NamedTuple):
    """The processes of a fit, and their smallest memory limit; infinite if there is none."""

    n_workers: int
    memory_bytes: float


class Arrangement(NamedTuple):
    """Whether columns are joined into whole rows, and why.

    `is_recut` says whether row chunks are cut anew, as they are too few for all workers.
    """

    is_together: bool
    is_recut: bool
    why: str


def describe_grid(source: DaskSource) -> str:
    """Describe columns in several parts, for messages."""
    return f"a grid of {len(source.row_chunks)} x {source.columns.n_parts} blocks"


def arrange(source: DaskSource, fleet: Fleet, needs_rows: str) -> Arrangement:
    """Decide whether columns without owners are joined into whole rows.

    ``needs_rows`` is the method that needs whole rows, for messages; empty if they are not needed.
    """
    shape, is_held = describe_grid(source), source.is_on_cluster
    n_down, n_across = len(source.row_chunks), source.columns.n_parts
    nbytes, row_nbytes = sum(source.block_nbytes), max(source.block_nbytes)
    is_read_at_once = row_nbytes <= _READ_SHARE * fleet.memory_bytes
    is_recut = n_down < max(FEWEST_PARTS, fleet.n_workers)
    is_shared = n_down >= fleet.n_workers and not is_held
    fits = nbytes <= _RESIDENT_SHARE * fleet.n_workers * fleet.memory_bytes
    if not (fits or (is_read_at_once and not is_held)):
        if needs_rows:
            raise IncompatibleError(
                f"{needs_rows} needs whole rows, and those of one row of {shape} are "
                f"{row_nbytes / 1e9:.3g} GB where a worker has "
                f"{fleet.memory_bytes / 1e9:.3g} GB: use solver='lbfgs', or repartition the "
                "dataset into smaller row chunks with dataset.repartition(...)"
            )
        return Arrangement(False, False, f"{shape} whose rows are too large to be brought together")
    if needs_rows:
        why = f"{shape}: rows are brought together, as {needs_rows} needs"
        return Arrangement(True, fits and is_recut, why)
    if is_shared and is_read_at_once:
        return Arrangement(True, False, f"{shape} is read row by row, which moves nothing")
    moved = nbytes * (1.0 - 1.0 / fleet.n_workers)
    parts = min(n_across, fleet.n_workers)
    sent = _ROUNDS * _ROW_BYTES * sum(source.row_chunks) * (parts - 1)
    costs = (
        f"moving it sends {moved / 1e9:.2g} GB and {_ROUNDS} rounds of scores {sent / 1e9:.2g} GB"
    )
    is_together = moved <= sent
    where = "rows are brought together" if is_together else "columns stay where they are"
    return Arrangement(is_together, is_recut, f"{shape}: {costs}, so {where}")


def describe_fleet(client: Client | None, patience_s: float = PATIENCE_S) -> Fleet:
    """Describe a cluster, waiting for its first worker, or this process without a client."""
    if client is None:
        return Fleet(1, float(free_memory_bytes()))
    workers = WorkerRegistry(client, patience_s)
    limits = [float(limit) for limit in workers.memory_limits().values() if limit]
    return Fleet(len(workers.threads), min(limits, default=math.inf))

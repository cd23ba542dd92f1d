"""Lazy rows that are read once for all fits, and results that outlive this process."""

from __future__ import annotations

import json
import logging
import pickle
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from copy import copy
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from uuid import uuid4

import dask
import numpy as np
from dask.base import is_dask_collection, tokenize
from dask.delayed import Delayed, delayed
from dask.sizeof import sizeof
from numpy.typing import NDArray
from sklearn.metrics._scorer import _BaseScorer, _PassthroughScorer

from dask_dml._data.block_source import GraphLoader, merge_graphs, needs_cluster
from dask_dml._data.compute import current_workers, run, using_cluster
from dask_dml._data.dask_collections import (
    find_chunk_sizes,
    is_dask_frame,
    join_chunks,
    settle_frames,
    unchanged,
    unwrap_array,
    warn_of_order,
)
from dask_dml._data.inputs import open_rows
from dask_dml._data.zarr.atomic_write import load_arrays, save_arrays
from dask_dml._data.zarr.locations import Place, find_place
from dask_dml._distributed.client import worker_folder
from dask_dml._engine.checkpoint import Checkpoint
from dask_dml._utils.version import __version__
from dask_dml.errors import CorruptChunkError, StoreFormatError

logger = logging.getLogger(__name__)

# Share of the memory that kept rows may fill. Fits need as much again for transformed rows.
_KEPT_SHARE = 0.25
_FEW_PARTS = 4
_KIND = {"kind": "result", "version": __version__}


@contextmanager
def keep_rows(X: Any, *beside: Any) -> Iterator[list[Any]]:
    """Read lazy rows, and what belongs to them, once; yield them in the same containers.

    The workers of the current cluster keep them, or else this process: in memory if they fit, and
    otherwise in temporary files.
    """
    rows = open_rows(X)
    rows.refuse_pinned("splitting into folds")
    dataset = rows.dataset
    with ExitStack() as files:
        if dataset is None:
            yield _keep([X, *beside], files)
        elif hasattr(dataset, "owners"):  # rows stay with their owners
            yield [dataset, *beside]
        else:
            names = [n for n in ("X", "y", "sample_weight") if getattr(dataset, n) is not None]
            kept = _keep([*(getattr(dataset, name) for name in names), *beside], files)
            dataset = copy(dataset)
            vars(dataset).update(zip(names, kept, strict=False))
            yield [dataset, *kept[len(names) :]]


def _keep(given: list[Any], files: ExitStack) -> list[Any]:
    warn_of_order(*given)
    opened = [settle_frames(v)[0] if is_dask_frame(v) else unwrap_array(v, "X") for v in given]
    lazy = [n for n, values in enumerate(opened) if is_dask_collection(values)]
    # Without optimisation, what the graphs share is computed once.
    grids = [_split(opened[n]) for n in lazy]
    parts = [part for grid in grids for part in grid.ravel()]
    with using_cluster() as client:
        graph = merge_graphs([tuple(parts)])
        room_bytes = _KEPT_SHARE * sum(worker.memory_bytes for worker in current_workers())
        sizes = [_estimate_nbytes(opened[n], grid) for n, grid in zip(lazy, grids, strict=True)]
        is_bound = client is not None and (needs_cluster(graph) or _is_shuffled(graph, grids))
        if is_bound or sum(map(max, run(sizes, is_local=False))) <= room_bytes:
            kept = iter(dask.persist(*parts))
        else:
            kept = iter(_write_parts(parts, graph, files.enter_context(_temporary_prefix(client))))
    found = list(given)
    for n, grid in zip(lazy, grids, strict=True):
        for place in np.ndindex(grid.shape):
            grid[place] = next(kept)
        found[n] = _collect(opened[n], grid)
    return found


def _split(values: Any) -> NDArray[Any]:
    return np.array(values.to_delayed(optimize_graph=False))


def _is_shuffled(graph: Mapping[Any, Any], grids: Sequence[NDArray[Any]]) -> bool:
    """Whether a part needs many tasks of the others, so that no worker can compute it alone."""
    parts = (grid.flat[0] for grid in grids if grid.size > _FEW_PARTS)
    most = len(graph) / _FEW_PARTS
    return any(len(GraphLoader(graph, (part.key,)).culled().graph) > most for part in parts)


def _estimate_nbytes(values: Any, parts: NDArray[Any]) -> list[Any]:
    """Return the size of an array in bytes, or tasks that estimate it from single parts."""
    is_dense = type(values._meta) is np.ndarray and values.dtype != object
    if is_dense and not np.isnan(values.nbytes):
        return [values.nbytes]
    numbers = sorted({0, parts.size // 2, parts.size - 1})  # some may be empty
    return [delayed(_measure_nbytes)(parts.flat[number], parts.size) for number in numbers]


def _measure_nbytes(part: Any, n_parts: int) -> int:
    return n_parts * int(sizeof(part))


def _collect(like: Any, parts: NDArray[Any]) -> Any:
    """Make an array or a frame of parts that are kept."""
    if is_dask_frame(like):
        import dask.dataframe as dd

        loaded = [delayed(unchanged)(part) for part in parts]
        return dd.from_delayed(loaded, like._meta, like.divisions, verify_meta=False)
    kept = join_chunks(parts.ravel().tolist(), unchanged, like.chunks, like._meta)
    return find_chunk_sizes(kept)[0]


@contextmanager
def _temporary_prefix(client: Any) -> Iterator[Path]:
    """Yield a prefix for the paths of temporary files, which are removed afterwards.

    On a cluster they are in each worker's own folder, which Dask removes if the worker dies.
    """
    if client is None:
        with TemporaryDirectory(prefix="dask-dml-") as folder:
            yield Path(folder, "part")
        return
    name = f"dask-dml-{uuid4().hex}"

    def remove(dask_worker: Any) -> None:
        for path in Path(dask_worker.local_directory).glob(f"{name}-*"):
            path.unlink(missing_ok=True)

    try:
        yield Path(name)
    finally:
        # Started without waiting for its end, since a worker may hang.
        client.loop.add_callback(client.run, remove, on_error="ignore")


def _write_parts(parts: Sequence[Delayed], graph: Mapping[Any, Any], name: Path) -> list[Delayed]:
    """Write parts to temporary files, and return the tasks that read them."""
    files = [
        _PartFile(Path(f"{name}-{number}"), GraphLoader(graph, (part.key,)))
        for number, part in enumerate(parts)
    ]
    write, read = delayed(_write, pure=False), delayed(_PartFile.read, pure=False)
    run([write(file.name, part) for file, part in zip(files, parts, strict=True)], is_local=False)
    return [*map(read, files)]


class _PartFile:
    """A part of the rows in a temporary file. Machines without the file compute the part again."""

    def __init__(self, name: Path, compute: GraphLoader) -> None:
        self.name, self._compute = name, compute

    def __reduce__(self) -> Any:
        # Workers get only the tasks that this part needs.
        return _PartFile, (self.name, self._compute.culled())

    def read(self) -> Any:
        """Return the part; the workers of one machine read each other's files."""
        own = worker_folder() / self.name
        others = () if own == self.name else own.parent.parent.glob(f"*/{self.name}")
        for path in chain([own], others):
            with suppress(OSError):
                return _read(path)
        part = self._compute().X
        _write(self.name, part)
        return part


def _write(name: Path, part: Any) -> None:
    path = worker_folder() / name
    if not (path.is_absolute() and path.parent.is_dir()):  # on a client, or after the search
        return
    draft = Path(f"{path}-{uuid4().hex}")
    try:
        with draft.open("wb") as file:
            pickle.dump(part, file, protocol=5)
        draft.replace(path)
    except OSError as error:  # such as a full disk
        draft.unlink(missing_ok=True)
        logger.warning("some rows are read again for each fit, as they cannot be kept: %s", error)


def _read(path: Path) -> Any:
    with path.open("rb") as file:
        return pickle.load(file)  # noqa: S301 (a private file of this search)


class Results:
    """Results of fits to some rows, at the place of a `Checkpoint`."""

    def __init__(self, checkpoint: Checkpoint | str | Path, *rows: Any) -> None:
        place = checkpoint if isinstance(checkpoint, Checkpoint) else Checkpoint(checkpoint)
        self._place = find_place(place.store, place.storage_options)
        dataset = open_rows(rows[0]).dataset
        if hasattr(dataset, "owners"):  # who may not want their rows to be read here
            rows = dataset.url, dataset.feature_names, *rows[1:]
        elif dataset is not None:
            rows = dataset.X, dataset.y, dataset.sample_weight, *rows[1:]
        parts = [p for v in rows for p in (_split(v).ravel() if is_dask_collection(v) else [v])]
        self._rows = run([delayed(tokenize, pure=False)(part) for part in parts], is_local=False)

    def _find(self, fit: Sequence[Any]) -> Place:
        """Return the place of a fit's result, which is the same in every process."""
        return self._place.at(f"fit-{tokenize(self._rows, _checkpoint_key(fit))}")

    def read(self, fit: Sequence[Any]) -> Any:
        """Return the result of a fit, given all that it depends on; None if there is none."""
        try:
            arrays, attributes = load_arrays(self._find(fit))
        except (StoreFormatError, CorruptChunkError):
            return None
        return json.loads(arrays["record"].tobytes()) if attributes == _KIND else None

    def write(self, fit: Sequence[Any], result: Mapping[str, Any]) -> None:
        """Keep the result of a fit."""
        text = json.dumps(result, default=np.generic.item).encode()
        save_arrays(self._find(fit), {"record": np.frombuffer(text, np.uint8)}, _KIND, True)


def _checkpoint_key(value: Any) -> Any:
    """Replace classes and unfitted estimators by their names, and scorers by their attributes.

    A fit lists the parameters of its estimators itself. Dask tells functions apart by their code.
    """
    if isinstance(value, dict):
        return {name: _checkpoint_key(each) for name, each in value.items()}
    if isinstance(value, list | tuple):
        return [*map(_checkpoint_key, value)]
    if isinstance(value, _BaseScorer):
        return _checkpoint_key(
            [value._score_func, value._sign, value._kwargs, value._response_method]
        )
    if isinstance(value, _PassthroughScorer):
        return "score"
    if isinstance(value, type):
        return repr(value)
    is_unfitted = hasattr(value, "get_params") and not any(n.endswith("_") for n in vars(value))
    return repr(type(value)) if is_unfitted else value

"""Joining the stores of several owners: their columns by the ids of the rows, or their rows.

A `Site` reads the data of each owner where that is allowed: in this process, or on workers of the
owner.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain, count, pairwise
from typing import TYPE_CHECKING, Any, TypeVar

import dask.array as da
import numpy as np
from numpy.typing import NDArray

from dask_dml._data.chunking import BlockGrid, Layout
from dask_dml._data.dataset import Dataset, open_dataset
from dask_dml._data.dtypes import default_names
from dask_dml._data.indexing import DatasetView, choose_row_chunks, select_rows
from dask_dml._data.parties.federated_dataset import (
    MARKS,
    OwnedDataset,
    Owner,
    TransformedRows,
    require_target,
)
from dask_dml._data.zarr.locations import find_place, options_of
from dask_dml.errors import DataError, IncompatibleError

if TYPE_CHECKING:
    import pandas as pd  # late, since workers import this module: it takes 65 MB

logger = logging.getLogger(__name__)
Result = TypeVar("Result")

# With 16 bytes, the probability that any two of 10^9 ids have the same hash is 1e-21.
HASH_BYTES = 16


@dataclass(eq=False)
class Site:
    """Reads the data of all owners in this process; subclasses read it elsewhere.

    ``is_pinned`` says whether the owners were named, so that only their workers may read the data.
    """

    is_pinned: bool

    def open(self, owner: str, store: Any, storage_options: Mapping[str, Any] | None) -> Dataset:
        """Open the store of an owner, and check that all its processes can read it."""
        return open_dataset(store, storage_options)

    def run(self, owner: str, function: Callable[..., Result], *arguments: Any) -> Result:
        """Call a function in one of the owner's processes."""
        return function(*arguments)

    def pin(self, owner: str, array: da.Array) -> da.Array:
        """Return the array with its blocks bound to the owner's processes."""
        return array


def name_owners(
    stores: Sequence[Any], storage_options: Mapping[str, Any] | None = None
) -> list[str]:
    """Name owners after the last parts of their stores' places, and number equal names."""
    names: list[str] = []
    for store in stores:
        name = find_place(store, options_of(store, storage_options)).name.removesuffix(".zarr")
        numbered = (f"{name}-{number}" for number in count(2))
        names.append(name if name not in names else next(n for n in numbered if n not in names))
    return names


def check_owner_names(names: Sequence[str], n_stores: int) -> None:
    """Raise IncompatibleError unless each store has a name by which its workers can be found.

    Names must be unique and not empty. "a" and "a-b" do not go together, since a worker named "a-b"
    would belong to both.
    """
    if isinstance(names, str) or len(names) != n_stores:
        found = repr(names) if isinstance(names, str) else f"{len(names)} names"
        raise IncompatibleError(
            f"owners must have a name for each of the {n_stores} stores, in their order, found "
            f"{found}"
        )
    for name in names:
        if not isinstance(name, str) or not name:
            raise IncompatibleError(f"owners must be names, found {name!r}")
        if list(names).count(name) > 1:
            raise IncompatibleError(f"owners must have different names, found {name!r} twice")
        longer = [n for n in names if str(n).startswith(tuple(name + mark for mark in MARKS))]
        if longer:
            raise IncompatibleError(
                f"owners {name!r} and {longer[0]!r} cannot be told apart by the names of their "
                f"workers: {longer[0]} could be a worker of {name!r}. Rename one"
            )


def join_stores(
    stores: Mapping[str, Any],
    key: bytes | str | None,
    target: str | None,
    site: Site,
    storage_options: Mapping[str, Any] | None = None,
) -> OwnedDataset:
    """Open the stores of several owners as one dataset; see `dask_dml.open_dataset`.

    ``stores`` has the store of each owner by name. Without a ``key``, ids are compared themselves
    and not as hashes. Without a ``target``, all owners who have one must agree on it, and the first
    of them is used.
    """
    secret = key.encode() if isinstance(key, str) else key
    if secret is not None and not (isinstance(secret, bytes) and 1 <= len(secret) <= 64):
        raise DataError(
            "key must be text or bytes, from 1 to 64 of them: choose a secret that all owners share"
        )
    if target is not None and target not in stores:
        raise IncompatibleError(
            f"target={target!r} is none of the owners: use one of {', '.join(map(repr, stores))}"
        )
    datasets = {
        name: site.open(name, store, options_of(store, storage_options))
        for name, store in stores.items()
    }
    ids = _require_ids(datasets)
    names = _join_feature_names(datasets)
    with_target = _find_targets(datasets, target)
    first = with_target[0]
    read = {name: site.run(name, read_ids, values, secret) for name, values in ids.items()}
    rows = align(read, first)
    n_usual = min(max(dataset.grid.row_chunks) for dataset in datasets.values())
    row_chunks = choose_row_chunks(rows[first], datasets[first].grid.row_chunks, n_usual)
    if len(with_target) > 1:
        digests = {
            name: site.run(name, target_digests, datasets[name].y, rows[name], row_chunks)
            for name in with_target
        }
        _check_agreement(digests, datasets)
    for name, dataset in datasets.items():
        if name != first and dataset.sample_weight is not None:
            logger.warning("sample weights of %r do not count: those of %r do", name, first)

    selected = [select_rows(dataset, rows[n], row_chunks) for n, dataset in datasets.items()]
    of_target = selected[[*datasets].index(first)]
    widths = [dataset.n_columns for dataset in datasets.values()]
    edges = np.cumsum([0, *widths]).tolist()
    parts = tuple(each.X for each in selected)
    row_nbytes = sum(sum(each.block_nbytes) / each.n_rows for each in datasets.values())
    return OwnedDataset(
        X=da.concatenate(parts, axis=1),
        owners=tuple(
            Owner(name, dataset, columns, name == first, site.is_pinned)
            for (name, dataset), columns in zip(datasets.items(), pairwise(edges), strict=True)
        ),
        parts=parts,
        y=require_target(of_target),
        sample_weight=of_target.sample_weight,
        ids=None if secret is not None else of_target.ids,
        grid=BlockGrid(row_chunks, tuple(widths)),
        block_nbytes=tuple(round(n_rows * row_nbytes) for n_rows in row_chunks),
        feature_names=names,
        target=of_target.target,
        classes=of_target.classes,
        url=", ".join(dataset.url for dataset in datasets.values()),
        alignment=_count_matches(datasets, rows),
    )


def _require_ids(datasets: Mapping[str, Dataset]) -> dict[str, da.Array]:
    """Return the ids of each owner; refuse those that are missing or cannot be compared."""
    ids, kinds = {}, {}
    for name, dataset in datasets.items():
        if dataset.ids is None:
            raise DataError(
                f"owner {name!r} has no ids in {dataset.url}, by which its rows could be matched: "
                "write it with ids, write_dataset(..., ids=...) or ingest(..., ids='column')"
            )
        ids[name] = dataset.ids
        kinds[name] = "integers" if dataset.ids.dtype.kind in "iu" else "strings"
    if len(set(kinds.values())) > 1:
        found = ", ".join(f"those of {name!r} are {kind}" for name, kind in kinds.items())
        raise DataError(
            f"ids of owners cannot be compared: {found}. Write the stores with ids of one kind"
        )
    return ids


def _count_matches(
    datasets: Mapping[str, Dataset], rows: Mapping[str, NDArray[np.int64]]
) -> pd.DataFrame:
    """Return the table `OwnedDataset.alignment`, and log how many rows the joined dataset lacks."""
    import pandas as pd

    table = pd.DataFrame(index=pd.Index(datasets, name="owner"))
    table["rows"] = [dataset.n_rows for dataset in datasets.values()]
    table["matched"] = [len(rows[name]) for name in datasets]
    table["dropped"] = table["rows"] - table["matched"]
    table["reordered"] = [bool(np.any(np.diff(rows[name]) < 0)) for name in datasets]
    dropped = table[table["dropped"] > 0]
    if len(dropped):
        counts = ", ".join(
            f"{row.dropped:,} of {row.rows:,} rows of {name!r}" for name, row in dropped.iterrows()
        )
        logger.warning("left out, since their ids are missing at another owner: %s", counts)
    return table


def _join_feature_names(datasets: Mapping[str, Dataset]) -> list[str]:
    """Return the names of all columns; two owners cannot have the same one."""
    joined: list[str] = []
    owner_of: dict[str, str] = {}
    for name, dataset in datasets.items():
        own = dataset.feature_names
        if own == default_names(dataset.n_columns):
            own = [f"x{len(joined) + j}" for j in range(dataset.n_columns)]
        twice = [column for column in own if column in owner_of]
        if twice:
            shown = ", ".join(map(repr, twice[:5])) + (", ..." if len(twice) > 5 else "")
            raise DataError(
                f"owners {owner_of[twice[0]]!r} and {name!r} both have a column {shown}: write one "
                "of their stores with other feature_names, or without these columns"
            )
        owner_of.update(dict.fromkeys(own, name))
        joined += own
    return joined


def _find_targets(datasets: Mapping[str, Dataset], asked: str | None) -> list[str]:
    """Return the owner that was asked for, or all owners with a target."""
    found = [name for name, dataset in datasets.items() if dataset.y is not None]
    if not found:
        raise DataError(
            f"none of {', '.join(map(repr, datasets))} has a target: one of the stores has to be "
            "written with y"
        )
    if asked is None:
        return found
    if asked not in found:
        raise DataError(
            f"target={asked!r} has no target in {datasets[asked].url}: use one of the owners with "
            f"a target, {', '.join(map(repr, found))}"
        )
    return [asked]


def _check_agreement(digests: Mapping[str, Sequence[str]], datasets: Mapping[str, Dataset]) -> None:
    first, *others = digests
    for other in others:
        pairs = zip(digests[first], digests[other], strict=True)
        differ = [i for i, (one, another) in enumerate(pairs) if one != another]
        if differ:
            raise DataError(
                f"owners {first!r} and {other!r} disagree on the target, "
                f"{datasets[first].target or 'y'!r} and {datasets[other].target or 'y'!r}: their "
                f"values at the same ids differ in {len(differ):,} of {len(digests[first]):,} "
                f"blocks of rows, first in block {differ[0]}. Say whose counts, "
                f"target={first!r} or target={other!r}"
            )


def align(ids: Mapping[str, NDArray[Any]], first: str) -> dict[str, NDArray[np.int64]]:
    """Match rows by id, in the order of one owner: an inner join.

    ``ids`` has the ids of each owner: all integers, all strings, or all hashes from `keyed_hashes`.
    The result has the numbers of each owner's matched rows. Rows at the same position have the same
    id, and the numbers of the owner ``first`` ascend. DataError refuses an id that an owner has
    twice, and ids that have no match.

    Examples
    --------
    >>> import numpy as np
    >>> rows = align({"bank": np.array([7, 5, 9]), "shop": np.array([4, 9, 7])}, "bank")
    >>> {name: at.tolist() for name, at in rows.items()}
    {'bank': [0, 2], 'shop': [2, 1]}
    """
    known = {name: _index_ids(name, values) for name, values in ids.items()}
    rows = {name: index.get_indexer(known[first]) for name, index in known.items()}
    is_common = np.all([at >= 0 for at in rows.values()], axis=0)
    if not is_common.any():
        found = ", ".join(
            f"{name!r} has {(at >= 0).sum():,} of them among {len(ids[name]):,}"
            for name, at in rows.items()
            if name != first
        )
        raise DataError(
            f"no id is with all owners: {first!r} has {len(ids[first]):,} ids, {found}. Give ids "
            "that mean the same rows at all owners, and the same key if they are hashed"
        )
    return {name: at[is_common] for name, at in rows.items()}


def _index_ids(name: str, ids: NDArray[Any]) -> pd.Index[Any]:
    """Return the ids of an owner as an index; refuse repeated ones."""
    import pandas as pd

    index: pd.Index[Any] = pd.Index(ids, dtype=None if ids.dtype.kind in "iu" else object)
    if index.is_unique:
        return index
    again = index[index.duplicated()].unique().tolist()
    rows = np.flatnonzero(index == again[0]).tolist()
    shown = again[0].hex() if isinstance(again[0], bytes) else repr(again[0])
    raise DataError(
        f"owner {name!r} has {len(again):,} ids more than once: {shown} is there {len(rows)} "
        f"times, in rows {', '.join(map(str, rows[:3]))}{', ...' if len(rows) > 3 else ''}. An id "
        "names one row: drop the others, or make one of them"
    )


def keyed_hashes(ids: NDArray[Any], key: bytes) -> NDArray[np.bytes_]:
    """Return BLAKE2b hashes of ids (RFC 7693), of 16 bytes each.

    Without the key they show only which ids are equal. Integers are hashed by their digits, so
    their type does not matter.
    """
    blake2b = hashlib.blake2b
    hashes = (
        blake2b(str(value).encode(), key=key, digest_size=HASH_BYTES).digest()
        for value in ids.tolist()
    )
    return np.frombuffer(b"".join(hashes), dtype=f"S{HASH_BYTES}")


def read_ids(ids: da.Array, key: bytes | None) -> NDArray[Any]:
    """Read the ids of an owner, shape (n,); with a key, return their hashes."""
    plain: NDArray[Any] = ids.compute(scheduler="synchronous")
    return plain if key is None else keyed_hashes(plain, key)


def target_digests(y: da.Array, rows: NDArray[np.int64], row_chunks: Sequence[int]) -> list[str]:
    """Return a BLAKE2b digest of the values of y in each chunk of the given rows."""
    y = y.compute(scheduler="synchronous")[rows]
    if y.dtype.kind in "biuf":
        y = y.astype(np.float64) + 0.0  # -0.0 becomes 0.0, which equals it
    return [
        hashlib.blake2b(repr(part.tolist()).encode()).hexdigest()
        for part in np.split(y, np.cumsum(row_chunks)[:-1])
    ]


@dataclass(frozen=True, repr=False, eq=False)
class JoinedRows(DatasetView):
    """A dataset whose rows are in several stores, one after the other.

    `dask_dml.open_dataset([store_a, store_b, ...], join="rows")` returns one. It has the columns
    of the first store, in their order. Computing ``X``, ``y``, ``sample_weight`` or ``ids`` takes
    rows away from their owners.

    Attributes
    ----------
    owners : tuple of Owner
        Owners in the order of their rows.
    X, y, sample_weight, ids, layout, grid, feature_names, target, classes
        See `Dataset`. None if a store has none.
    """

    owners: tuple[Owner, ...]
    layout: Layout = "horizontal"

    @property
    def block_owners(self) -> tuple[str, ...]:
        """The owner of each block of rows; empty if all workers may read all rows."""
        if not self.is_pinned:
            return ()
        return tuple(o.name for o in self.owners for _ in o.dataset.grid.row_chunks)

    @property
    def is_pinned(self) -> bool:
        """Whether rows stay with the workers of their owners."""
        return any(owner.is_pinned for owner in self.owners)

    def keep_with_owners(self, site: Site, blocks: da.Array) -> da.Array:
        """Compute an array on the workers of the owners of its rows, and keep it there.

        The array has one chunk for each block of the grid.
        """
        edges = np.cumsum([0, *(len(owner.dataset.grid.row_chunks) for owner in self.owners)])
        pairs = zip(self.owners, pairwise(edges.tolist()), strict=True)
        parts = [site.pin(owner.name, blocks.blocks[slice(*rows)]) for owner, rows in pairs]
        kept: da.Array = da.concatenate(parts)
        return kept

    def with_features(self, X: da.Array) -> TransformedRows:
        """Mark dense features, which were computed from these rows, as the same parties' rows."""
        marked = TransformedRows(X.dask, X.name, X.chunks, meta=X._meta)
        row_chunks, n_columns = self.grid.row_chunks, X.shape[1]
        marked.joined = replace(
            self,
            X=X,
            grid=BlockGrid(row_chunks, (n_columns,)),
            block_nbytes=tuple(n * n_columns * X.dtype.itemsize for n in row_chunks),
            feature_names=default_names(n_columns),
        )
        return marked

    def __repr__(self) -> str:
        rows = " + ".join(f"{o.dataset.n_rows:,} of {o.name!r}" for o in self.owners)
        return (
            f"<JoinedRows: {rows} rows x {self.n_columns:,} columns, "
            f"{len(self.grid.row_chunks)} blocks, target {self.target or 'y'}>"
        )

    def __dask_tokenize__(self) -> tuple[Any, ...]:
        return "dask_dml.JoinedRows", self.X.name, [(o.name, o.dataset) for o in self.owners]


def join_rows(
    stores: Mapping[str, Any], site: Site, storage_options: Mapping[str, Any] | None = None
) -> JoinedRows:
    """Open several stores as one dataset with the rows of all; see `dask_dml.open_dataset`.

    ``stores`` has the store of each owner by name.
    """
    owners = []
    for name, store in stores.items():
        dataset = site.open(name, store, options_of(store, storage_options))
        columns = (0, dataset.n_columns)
        owners.append(Owner(name, dataset, columns, dataset.y is not None, site.is_pinned))
    first, *others = owners
    for other in others:
        _check_columns(first, other)
        theirs = _describe(other.dataset)
        for what, expected in _describe(first.dataset).items():
            if theirs[what] != expected:
                raise DataError(
                    f"{what} of {first.name!r} and {other.name!r} do not go together, {expected} "
                    f"and {theirs[what]}: write both stores alike, with or without sample_weight"
                )
    datasets = [owner.dataset for owner in owners]
    names = datasets[0].feature_names
    row_chunks = chain.from_iterable(dataset.grid.row_chunks for dataset in datasets)
    classes = [dataset.classes for dataset in datasets if dataset.classes is not None]
    return JoinedRows(
        X=da.concatenate([_select_columns(dataset, names) for dataset in datasets]),
        y=_join_column("y", datasets),
        sample_weight=_join_column("sample_weight", datasets),
        ids=_join_column("ids", datasets),
        grid=BlockGrid(tuple(row_chunks), (len(names),)),
        block_nbytes=tuple(chain.from_iterable(dataset.block_nbytes for dataset in datasets)),
        feature_names=names,
        target=datasets[0].target,
        classes=np.unique(np.concatenate(classes)) if len(classes) == len(datasets) else None,
        url=", ".join(dataset.url for dataset in datasets),
        owners=tuple(owners),
    )


def _select_columns(dataset: Dataset, names: list[str]) -> da.Array:
    """Return the features of one store, in the order of these names."""
    X: da.Array = dataset.X.rechunk({1: -1})
    if dataset.feature_names != names:
        at = {name: j for j, name in enumerate(dataset.feature_names)}
        X = X[:, [at[name] for name in names]]
    return X


def _join_column(name: str, datasets: Sequence[Dataset]) -> da.Array | None:
    columns = [getattr(dataset, name) for dataset in datasets]
    return None if any(column is None for column in columns) else da.concatenate(columns)


def _check_columns(first: Owner, other: Owner) -> None:
    names, others = first.dataset.feature_names, other.dataset.feature_names
    for has, lacks in ((first, other), (other, first)):
        there = set(lacks.dataset.feature_names)
        missing = [name for name in has.dataset.feature_names if name not in there]
        if missing:
            shown = ", ".join(map(repr, missing[:5])) + (", ..." if len(missing) > 5 else "")
            raise DataError(
                f"{lacks.name!r} lacks {len(missing):,} of the columns of {has.name!r}: {shown}. "
                "Rows are joined by the names of their columns: write both stores with the same "
                "feature_names, and the same categories"
            )
    if names != others and first.dataset.storage == "categorical":
        raise DataError(
            f"{other.name!r} has the columns of {first.name!r} in another order, and columns with "
            "categories cannot be put in order here: write both stores with the same order"
        )


def _describe(dataset: Dataset) -> dict[str, str]:
    """Describe what has to be alike in all stores."""
    target = "none"
    if dataset.y is not None:
        kind = "numbers" if dataset.y.dtype.kind in "biuf" else "labels"
        target = f"{dataset.target or 'y'!r} with {kind}"
    return {
        "features": f"{dataset.storage} {dataset.X.dtype}",
        "targets": target,
        "weights": "none" if dataset.sample_weight is None else "sample_weight",
    }

"""Join the stores of several parties, either column-wise by row id or by concatenating rows.

A `PartyReader` reads each party's data where that is permitted: in this process, or on the party's
own workers.
"""

from __future__ import annotations

import hashlib
import logging
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain, pairwise
from operator import methodcaller
from typing import TYPE_CHECKING, Any, TypeVar, cast

import dask.array as da
import numpy as np
from numpy.typing import NDArray

from dask_dml._data.blocks.block_source import needs_cluster
from dask_dml._data.blocks.parties.access import (
    MIN_GROUP_ROWS,
    require_access,
    require_enough_rows,
)
from dask_dml._data.blocks.parties.results import PartyArray, SummedRows
from dask_dml._data.collections.base_dataset import BaseDataset
from dask_dml._data.collections.chunking import BlockGrid
from dask_dml._data.collections.conversion import compute_columns
from dask_dml._data.collections.dask_arrays import concatenate_columns, cull_array
from dask_dml._data.collections.indexing import choose_row_chunks, select_rows
from dask_dml._data.collections.integer_features import widen_integers
from dask_dml._data.collections.raw_columns import RawColumns, rearrange
from dask_dml._data.collections.raw_table import RawTable
from dask_dml._data.parties.common_columns import unite_classes, unite_columns
from dask_dml._data.parties.federated_dataset import (
    JoinedRows,
    OwnedDataset,
    Party,
    join_part_columns,
    merge_tiny_chunks,
    require_features,
)
from dask_dml._data.values.names import NumberedNames
from dask_dml._data.zarr.dataset import (
    Dataset,
    list_classes,
    lock_dataset,
    open_party_dataset,
    open_single_dataset,
)
from dask_dml._data.zarr.feature_formats import working_type
from dask_dml._data.zarr.locations import resolve_location
from dask_dml._utils.batches import chunk_edges, split_by_lengths
from dask_dml._utils.objects import group_by, join_reprs, shorten_reprs
from dask_dml._utils.party_names import NAME_SEPARATORS
from dask_dml._utils.remote_access import options_of
from dask_dml.errors import DataError, IncompatibleError

if TYPE_CHECKING:
    import pandas as pd  # Imported lazily, because pandas would cost every worker 65 MB.

logger = logging.getLogger(__name__)
Result = TypeVar("Result")

# Length of a hashed row id. With 16 bytes, the probability of a collision among 10^9 ids is 1e-21.
HASH_BYTES = 16
_MAX_KEY_BYTES = hashlib.blake2b.MAX_KEY_SIZE


@dataclass(eq=False)
class PartyReader:
    """Reads the data of all parties in this process; subclasses read it on workers.

    ``is_pinned`` is True if each party's data may be read only by that party's workers. This is
    the case if the user named the parties with ``owners=``.
    """

    is_pinned: bool

    def open(self, party: str, store: object, storage_options: Mapping[str, Any] | None) -> Dataset:
        """Open a party's store. That of a pinned party is locked, as a cluster may come later."""
        if not self.is_pinned:
            return open_single_dataset(store, storage_options)
        require_access(party)  # Opening reads the target, and this may be a task on any worker.
        return lock_dataset(open_party_dataset(party, store, storage_options), party)

    def run(self, party: str, function: Callable[..., Result], *arguments: object) -> Result:
        """Call a function in one of the party's processes."""
        return function(*arguments)

    def read(self, party: str, array: da.Array) -> NDArray[Any]:
        """Fetch an array from a party, without leaving it anywhere that Dask could copy it from."""
        if needs_cluster(dict(array.dask)):  # The user has put these values on the cluster.
            return compute_columns(values=array)["values"]
        array = cull_array(array)
        return np.asarray(self.run(party, methodcaller("compute", scheduler="synchronous"), array))

    def pin(self, array: da.Array, chunk_parties: Sequence[str]) -> da.Array:
        """Return the array unchanged. Subclasses compute each row chunk at the party given."""
        return array

    def collect(self, sums: PartyArray, rows: SummedRows) -> list[Any]:
        """Fetch the sum that each chunk of rows has given."""
        return list(np.asarray(sums))


def default_party_names(
    stores: Sequence[object], storage_options: Mapping[str, Any] | None = None
) -> list[str]:
    """Name each party after the last path component of its store, numbering any duplicates."""
    locations = (resolve_location(store, options_of(store, storage_options)) for store in stores)
    return number_duplicates([location.name.removesuffix(".zarr") for location in locations])


def number_duplicates(stems: Sequence[str]) -> list[str]:
    """Make names unique, as "bank" and "bank-2"."""
    names: list[str] = []
    for stem in stems:
        name = stem
        number = 1
        while name in names:
            number += 1
            name = f"{stem}-{number}"
        names.append(name)
    return names


def check_party_names(names: Sequence[str], n_stores: int) -> None:
    """Raise IncompatibleError unless there is one valid party name for each store.

    Names must be unique and non-empty. Workers are matched to parties by name prefix, so "a" and
    "a-b" also conflict: a worker named "a-b" would belong to both parties.
    """
    if isinstance(names, str) or len(names) != n_stores:
        given = repr(names) if isinstance(names, str) else f"{len(names)} names"
        raise IncompatibleError(
            f"owners must have a name for each of the {n_stores} stores, in their order, found "
            f"{given}"
        )
    for name in names:
        if not isinstance(name, str) or not name:
            raise IncompatibleError(f"owners must be names, found {name!r}")
        if list(names).count(name) > 1:
            raise IncompatibleError(f"owners must have different names, found {name!r} twice")
        prefixes = tuple(name + separator for separator in NAME_SEPARATORS)
        longer = [other for other in names if str(other).startswith(prefixes)]
        if longer:
            raise IncompatibleError(
                f"owners {name!r} and {longer[0]!r} cannot be told apart by the names of their "
                f"workers: {longer[0]} could be a worker of {name!r}. Rename one"
            )


def join_stores(
    stores: Mapping[str, object],
    key: bytes | str | None,
    target: str | None,
    reader: PartyReader,
    storage_options: Mapping[str, Any] | None = None,
) -> OwnedDataset:
    """Join the columns of several parties' stores by row id; see `dask_dml.open_dataset`.

    - ``stores`` maps party names to stores.
    - ``key`` is the secret with which ids are hashed. If it is None, those of pinned parties are
      hashed with a random one, and others are compared directly.
    - ``target`` names the party that provides y. If it is None, all parties that have a y must
      agree on its values, and the first such party provides it. That party sets the order of the
      rows; if no party has a y, the first one does.
    """
    secret = None if key is None else _encode_key(key)
    if secret is None and reader.is_pinned:
        # The rows follow the order of a store, so nothing that the dataset keeps depends on it.
        secret = secrets.token_bytes(_MAX_KEY_BYTES)
    if target is not None and target not in stores:
        raise IncompatibleError(
            f"target={target!r} is not one of the parties: use one of {join_reprs(stores)}"
        )
    datasets = _open_stores(stores, reader, storage_options)
    url = ", ".join(dataset.url for dataset in datasets.values())
    if not any(dataset.n_columns or dataset.unencoded_columns for dataset in datasets.values()):
        raise DataError(
            f"none of the stores {url} has columns: add the store of a party that holds features"
        )
    ids = _require_ids(datasets)
    part_columns = _list_part_columns(datasets)
    check_distinct_stores(datasets)
    columns = join_part_columns(part_columns)
    feature_names = columns.feature_names
    parties_with_target = _select_target_parties(datasets, target)
    target_holder = parties_with_target[0] if parties_with_target else None
    leader = next(iter(datasets)) if target_holder is None else target_holder

    # Match the rows, in the order of the party `leader`.
    id_values = {name: reader.run(name, read_ids, values, secret) for name, values in ids.items()}
    row_indices = align(id_values, leader)
    chunk_size_by_party = [max(dataset.grid.row_chunks) for dataset in datasets.values()]
    row_chunks = choose_row_chunks(
        row_indices[leader], datasets[leader].grid.row_chunks, target_size=min(chunk_size_by_party)
    )
    if reader.is_pinned and target_holder is not None:  # A single row may still be predicted.
        require_enough_rows(leader, sum(row_chunks), "in common with the others")
        row_chunks = merge_tiny_chunks(row_chunks)

    def digest(name: str, values: da.Array | None) -> list[str]:
        return reader.run(name, digest_chunks, values, row_indices[name], row_chunks)

    if len(parties_with_target) > 1:
        digests = {name: digest(name, datasets[name].y) for name in parties_with_target}
        _check_agreement(digests, datasets)
    weight_holders = _select_weight_parties(datasets, leader, target, reader.is_pinned)
    if len(weight_holders) > 1:
        weights = {tuple(digest(name, datasets[name].sample_weight)) for name in weight_holders}
        if len(weights) > 1:
            raise DataError(
                f"parties {join_reprs(weight_holders)} have different sample weights for the same "
                "ids: write only one of their stores with sample_weight"
            )

    # Put the matched rows of all parties side by side.
    matched = {
        name: select_rows(datasets[name], row_indices[name], row_chunks) for name in datasets
    }
    leader_rows = matched[leader]
    widths = [dataset.n_columns for dataset in datasets.values()]
    column_ranges = pairwise(chunk_edges(widths))
    owners = tuple(
        Party(name, dataset, span, holds_target=name == target_holder, is_pinned=reader.is_pinned)
        for (name, dataset), span in zip(datasets.items(), column_ranges, strict=True)
    )
    parts = tuple(widen_integers(subset._matrix) for subset in matched.values())
    row_nbytes = sum(sum(dataset.block_nbytes) / dataset.n_rows for dataset in datasets.values())
    return OwnedDataset(
        _matrix=concatenate_columns(parts),
        _table=RawTable.side_by_side(leader_rows._table, [own._table for own in matched.values()]),
        regions=(owners,),
        parts=parts,
        y=leader_rows.y,
        sample_weight=matched[weight_holders[0]].sample_weight if weight_holders else None,
        ids=leader_rows.ids if key is None else None,
        grid=BlockGrid(row_chunks, tuple(widths)),
        block_nbytes=tuple(round(n_rows * row_nbytes) for n_rows in row_chunks),
        feature_names=feature_names,
        sample_shape=(len(feature_names),),
        target=leader_rows.target,
        classes=leader_rows.classes,
        url=url,
        alignment=_count_matches(datasets, row_indices),
        _raw_columns=columns,
        _part_columns=tuple(part_columns),
        _chunk_regions=(0,) * len(row_chunks),
    )


def _open_stores(
    stores: Mapping[str, object], reader: PartyReader, storage_options: Mapping[str, Any] | None
) -> dict[str, Dataset]:
    return {
        name: reader.open(name, store, options_of(store, storage_options))
        for name, store in stores.items()
    }


def _encode_key(key: object) -> bytes:
    """Return the secret for hashing ids as bytes, or raise DataError if it is unsuitable."""
    secret = key.encode() if isinstance(key, str) else key
    if not (isinstance(secret, bytes) and 1 <= len(secret) <= _MAX_KEY_BYTES):
        raise DataError(
            f"key must be text or bytes, from 1 to {_MAX_KEY_BYTES} of them: choose a secret that "
            "all parties share"
        )
    return secret


def _require_ids(datasets: Mapping[str, Dataset]) -> dict[str, da.Array]:
    """Return each party's ids. Raises DataError if a party has none, or if their types differ."""
    ids = {}
    kinds = {}
    for name, dataset in datasets.items():
        if dataset.ids is None:
            raise DataError(
                f"party {name!r} has no ids in {dataset.url}, by which its rows could be matched: "
                "write it with ids, write_dataset(..., ids=...) or ingest(..., ids='column')"
            )
        ids[name] = dataset.ids
        kinds[name] = "integers" if dataset.ids.dtype.kind in "iu" else "strings"
    if len(set(kinds.values())) > 1:
        details = ", ".join(f"those of {name!r} are {kind}" for name, kind in kinds.items())
        raise DataError(
            f"ids of parties cannot be compared: {details}. Write the stores with ids of one kind"
        )
    return ids


def _count_matches(
    datasets: Mapping[str, Dataset], rows: Mapping[str, NDArray[np.int64]]
) -> pd.DataFrame:
    """Build the table `OwnedDataset.alignment`, and log how many rows the join dropped."""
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
        logger.warning("left out, since their ids are missing at another party: %s", counts)
    return table


def _list_part_columns(datasets: Mapping[str, Dataset]) -> list[RawColumns]:
    """Return the columns of each party. Raises DataError if two parties share a name.

    Default names (x0, x1, ...) are renumbered by their position in the joined dataset.
    """
    parts = []
    edges = chunk_edges([dataset.n_columns for dataset in datasets.values()])
    for dataset, span in zip(datasets.values(), pairwise(edges), strict=True):
        is_unnamed = dataset._has_default_names
        parts.append(
            RawColumns(NumberedNames(range(*span))) if is_unnamed else dataset._raw_columns
        )
    if all(isinstance(part.names, NumberedNames) for part in parts):
        return parts
    party_of: dict[str, str] = {}
    for (party, dataset), part in zip(datasets.items(), parts, strict=True):
        columns = [*part.names, *dataset.unencoded_columns]
        twice = [column for column in columns if column in party_of]
        if twice:
            raise DataError(
                f"parties {party_of[twice[0]]!r} and {party!r} both have a column "
                f"{shorten_reprs(twice)}: write one of their stores with other feature_names, or "
                "without these columns"
            )
        party_of.update(dict.fromkeys(columns, party))
    return parts


def _select_target_parties(datasets: Mapping[str, Dataset], requested: str | None) -> list[str]:
    """List the parties that may provide y: only ``requested`` if given, else all that have a y."""
    with_target = [name for name, dataset in datasets.items() if dataset.y is not None]
    if requested is None:
        return with_target
    if not with_target:
        raise DataError(
            f"target={requested!r} has no target in {datasets[requested].url}, and neither has "
            "any other party: leave out target=..., or write that store with y"
        )
    if requested not in with_target:
        raise DataError(
            f"target={requested!r} has no target in {datasets[requested].url}: use one of the "
            f"parties with a target, {join_reprs(with_target)}"
        )
    return [requested]


def _select_weight_parties(
    datasets: Mapping[str, Dataset], leader: str, requested: str | None, is_pinned: bool
) -> list[str]:
    """List the parties that may provide the weights, which must then agree on them."""
    holders = [name for name, dataset in datasets.items() if dataset.sample_weight is not None]
    if requested in holders:
        return [leader]
    if not is_pinned or holders in ([], [leader]):
        return holders
    if datasets[leader].y is None:  # Pinned parties can only predict then, which needs no weights.
        return []
    raise DataError(
        f"there are sample weights at {join_reprs(holders)}, but with owners= they come from the "
        f"target's store: write that of {leader!r} with sample_weight, and the others without"
    )


def _check_agreement(digests: Mapping[str, Sequence[str]], datasets: Mapping[str, Dataset]) -> None:
    """Raise DataError unless all parties have the same `digest_chunks`."""
    first, *others = digests
    for other in others:
        pairs = zip(digests[first], digests[other], strict=True)
        differ = [i for i, (one, another) in enumerate(pairs) if one != another]
        if differ:
            raise DataError(
                f"parties {first!r} and {other!r} disagree on the target, "
                f"{datasets[first].target or 'y'!r} and {datasets[other].target or 'y'!r}: their "
                f"values at the same ids differ in {len(differ):,} of {len(digests[first]):,} "
                f"blocks of rows, first in block {differ[0]}. Choose which one to use, "
                f"target={first!r} or target={other!r}"
            )


def align(ids: Mapping[str, NDArray[Any]], first: str) -> dict[str, NDArray[np.int64]]:
    """Match rows by id with an inner join, keeping the row order of the party ``first``.

    ``ids`` holds each party's ids: all integers, all strings, or all hashes from `keyed_hashes`.
    Returns an array of row indices for each party, where element i of every array refers to the
    same id. Raises DataError if a party has a duplicate id, or if no id is common to all parties.

    Examples
    --------
    >>> import numpy as np
    >>> rows = align({"bank": np.array([7, 5, 9]), "shop": np.array([4, 9, 7])}, "bank")
    >>> {name: at.tolist() for name, at in rows.items()}
    {'bank': [0, 2], 'shop': [2, 1]}
    """
    id_indexes = {name: _index_ids(name, values) for name, values in ids.items()}
    # For each id of `first`, these are its positions at every party, with -1 if it is absent.
    rows = {name: index.get_indexer(id_indexes[first]) for name, index in id_indexes.items()}
    is_common = np.all([positions >= 0 for positions in rows.values()], axis=0)
    if not is_common.any():
        details = ", ".join(
            f"{name!r} has {(positions >= 0).sum():,} of them among {len(ids[name]):,}"
            for name, positions in rows.items()
            if name != first
        )
        raise DataError(
            f"no id is common to all parties: {first!r} has {len(ids[first]):,} ids, {details}. "
            "Give ids that identify the same rows at all parties"
        )
    return {name: positions[is_common] for name, positions in rows.items()}


def _index_ids(name: str, ids: NDArray[Any]) -> pd.Index[Any]:
    """Return a party's ids as a pandas Index. Raises DataError for duplicates."""
    import pandas as pd

    index: pd.Index[Any] = pd.Index(ids, dtype=None if ids.dtype.kind in "iu" else object)
    if index.is_unique:
        return index
    duplicates = index[index.duplicated()].unique().tolist()
    rows = np.flatnonzero(index == duplicates[0]).tolist()
    is_hashed = ids.dtype.kind == "S"
    shown = "the first" if is_hashed else repr(duplicates[0])
    raise DataError(
        f"party {name!r} has {len(duplicates):,} ids more than once: {shown} occurs {len(rows)} "
        f"times, in rows {shorten_reprs(rows)}. An id identifies one row: drop the duplicates, or "
        "merge them"
    )


def keyed_hashes(ids: NDArray[Any], key: bytes) -> NDArray[np.bytes_]:
    """Return the keyed 16-byte BLAKE2b hash (RFC 7693) of each id.

    Without the key, the hashes reveal only which ids are equal. Integers are hashed as decimal
    strings, so their dtype does not matter.
    """
    blake2b = hashlib.blake2b
    hashes = (
        blake2b(str(value).encode(), key=key, digest_size=HASH_BYTES).digest()
        for value in ids.tolist()
    )
    return np.frombuffer(b"".join(hashes), dtype=f"S{HASH_BYTES}")


def read_ids(ids: da.Array, key: bytes | None) -> NDArray[Any]:
    """Read a party's ids, of shape (n,). If a key is given, return their hashes instead."""
    plain: NDArray[Any] = ids.compute(scheduler="synchronous")
    return plain if key is None else keyed_hashes(plain, key)


def digest_chunks(
    column: da.Array, rows: NDArray[np.int64], row_chunks: Sequence[int]
) -> list[str]:
    """Split ``column[rows]`` into chunks of the sizes ``row_chunks``, and digest each."""
    values = column.compute(scheduler="synchronous")[rows]
    if values.dtype.kind in "biuf":
        values = values.astype(np.float64) + 0.0  # This turns -0.0 into 0.0, so both hash alike.
    return [
        hashlib.blake2b(repr(part.tolist()).encode()).hexdigest()
        for part in split_by_lengths(values, row_chunks)
    ]


def join_rows(
    stores: Mapping[str, Any], reader: PartyReader, storage_options: Mapping[str, Any] | None = None
) -> JoinedRows:
    """Concatenate the rows of several stores into one dataset; see `dask_dml.open_dataset`.

    ``stores`` maps party names to stores.
    """
    opened = _open_stores(stores, reader, storage_options)
    datasets = list(opened.values())
    for name, dataset in opened.items():
        require_features(dataset)
        if reader.is_pinned:
            require_enough_rows(name, dataset.n_rows, "in its store")
    check_distinct_stores(opened)
    table = join_tables(datasets)
    # A column that is text in any store is text in all.
    unencoded = {name for dataset in datasets for name in dataset.unencoded_columns}
    columns = unite_columns(
        {name: dataset._raw_columns.without(unencoded) for name, dataset in opened.items()}
    )
    n_columns = len(columns.feature_names)
    parties = [
        Party(
            name,
            dataset,
            (0, n_columns),
            holds_target=dataset.y is not None,
            is_pinned=reader.is_pinned,
        )
        for name, dataset in opened.items()
    ]
    first = parties[0]
    check_formats({name: describe_formats(dataset) for name, dataset in opened.items()})

    row_chunks = chain.from_iterable(dataset.grid.row_chunks for dataset in datasets)
    sample_shape = first.dataset.sample_shape
    joined = JoinedRows(
        _matrix=da.concatenate(
            [rearrange(each._matrix, each._raw_columns, columns) for each in datasets]
        ),
        _table=table,
        y=join_column("y", datasets),
        sample_weight=join_column("sample_weight", datasets),
        ids=join_column("ids", datasets),
        grid=BlockGrid(tuple(row_chunks), (n_columns,)),
        block_nbytes=tuple(chain.from_iterable(dataset.block_nbytes for dataset in datasets)),
        feature_names=columns.feature_names,
        sample_shape=sample_shape if len(sample_shape) > 1 else (n_columns,),
        target=first.dataset.target,
        classes=join_classes(opened, reader),
        url=", ".join(dataset.url for dataset in datasets),
        owners=tuple(parties),
        _chunk_owners=tuple(name for name in opened for _ in opened[name].grid.row_chunks),
        _raw_columns=columns,
    )
    if reader.is_pinned and min(joined.grid.row_chunks) < MIN_GROUP_ROWS:
        return cast(JoinedRows, joined[:])  # A selection merges tiny chunks.
    return joined


def join_column(name: str, datasets: Sequence[BaseDataset]) -> da.Array | None:
    """Concatenate "y", "sample_weight" or "ids", or return None if any dataset lacks it."""
    columns = [getattr(dataset, name) for dataset in datasets]
    return None if any(column is None for column in columns) else da.concatenate(columns)


def join_tables(datasets: Sequence[BaseDataset]) -> RawTable:
    """Concatenate the columns that any dataset holds apart from its features."""
    tables = [dataset._table for dataset in datasets]
    # Features whose dtypes differ, as those of integers with and without blanks, stay as stored.
    dtypes = {
        name: dtype if all(table.dtypes.get(name) == dtype for table in tables) else None
        for name, dtype in tables[0].dtypes.items()
    }
    dtypes |= {name: table.dtypes[name] for table in tables for name in table.arrays}
    arrays = {
        name: da.concatenate([dataset._read_column(name) for dataset in datasets])
        for name in dict.fromkeys(name for table in tables for name in table.arrays)
    }
    return replace(tables[0], dtypes=dtypes, arrays=arrays)


def join_classes(datasets: Mapping[str, Dataset], reader: PartyReader) -> NDArray[Any] | None:
    """Compare how the parties code the target, and return its classes if all stores list them."""
    listed = {party: dataset.classes for party, dataset in datasets.items()}
    unlisted = [party for party, classes in listed.items() if classes is None]
    if not any(dataset._has_amounts or dataset.y is None for dataset in datasets.values()):
        listed |= {party: reader.run(party, list_classes, datasets[party]) for party in unlisted}
    united = unite_classes(listed)
    return None if unlisted else united


def check_distinct_stores(datasets: Mapping[str, Dataset]) -> None:
    """Refuse a store that is listed twice, under any path or as a copy of its files."""
    for names in group_by(datasets, lambda name: datasets[name]._first_uid).values():
        if len(names) > 1:
            raise DataError(
                f"the store {datasets[names[0]].url} is listed twice, or beside a copy, as "
                f"{join_reprs(names)}, so its data would count twice: list each store once"
            )


def check_formats(formats: Mapping[str, Mapping[str, str]]) -> None:
    """Raise DataError unless all parties have the same `describe_formats`."""
    first, *others = formats
    for other in others:
        for aspect, expected in formats[first].items():
            if formats[other][aspect] != expected:
                raise DataError(
                    f"{aspect} of {first!r} and {other!r} are incompatible, {expected} and "
                    f"{formats[other][aspect]}: write both stores alike, with or without "
                    "sample_weight"
                )


def describe_formats(dataset: Dataset) -> dict[str, str]:
    """Describe a dataset's features, target and weights. These must match in all joined stores."""
    target = "none"
    if dataset.y is not None:
        kind = "numbers" if dataset.y.dtype.kind in "biuf" else "labels"
        target = f"{dataset.target or 'y'!r} with {kind}"
    storage = "sparse" if dataset.storage == "sparse" else "dense"  # `unite_columns` sees to codes.
    return {
        "features": f"{storage} {working_type(dataset._matrix.dtype)}",
        "sample shapes": str(dataset.sample_shape) if len(dataset.sample_shape) > 1 else "flat",
        "targets": target,
        "weights": "none" if dataset.sample_weight is None else "sample_weight",
    }

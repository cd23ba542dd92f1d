"""Opening a dataset, or the stores of several owners as one dataset."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, overload

from dask_dml._data.dataset import Dataset
from dask_dml._data.dataset import open_dataset as open_store
from dask_dml._data.parties.federated_dataset import OwnedDataset
from dask_dml._data.zarr.locations import check_options
from dask_dml._utils.paths import without_secrets
from dask_dml.errors import IncompatibleError

if TYPE_CHECKING:
    from dask_dml._data.parties.join import JoinedRows


@overload
def open_dataset(
    store: list[Any] | tuple[Any, ...],
    join: Literal["id"],
    owners: Sequence[str] | None = ...,
    key: bytes | str | None = ...,
    target: str | None = ...,
    *,
    storage_options: Mapping[str, Any] | None = ...,
) -> OwnedDataset: ...


@overload
def open_dataset(
    store: list[Any] | tuple[Any, ...],
    join: Literal["rows"],
    owners: Sequence[str] | None = ...,
    *,
    storage_options: Mapping[str, Any] | None = ...,
) -> JoinedRows: ...


@overload
def open_dataset(store: Any, *, storage_options: Mapping[str, Any] | None = ...) -> Dataset: ...


def open_dataset(
    store: Any,
    join: Literal["id", "rows"] | None = None,
    owners: Sequence[str] | None = None,
    key: bytes | str | None = None,
    target: str | None = None,
    *,
    storage_options: Mapping[str, Any] | None = None,
) -> Dataset | OwnedDataset | JoinedRows:
    """Open a dataset that `write_dataset` or `ingest` wrote, or join the stores of several owners.

    Parameters
    ----------
    store : str, Path or zarr store, or a list of two or more
        A path, an fsspec URL such as ``s3://bucket/name.zarr``, or a zarr store. A list has the
        store of each owner, who holds some of the columns or some of the rows. The other
        parameters, except ``storage_options``, apply to lists only.
    join : {"id", "rows"}
        "id": the owners have other columns of the same rows. Rows are matched by the ids that
        `write_dataset` or `ingest` wrote. Rows whose id is missing at one owner are left out; the
        log and ``alignment`` count them.
        "rows": the owners have other rows with the same columns, which are matched by name.
    owners : sequence of str, optional
        Names of the owners, in the order of the stores. Naming an owner pins its data to its own
        workers: those with a Dask resource of that name, or else those whose name equals it or
        begins with it and a ``-``, ``_``, ``.`` or ``/``. Without a client, this process reads all
        data. By default owners are named after their stores, and are not pinned.
    key : bytes or str, optional
        A secret of the owners, from 1 to 64 bytes. Ids are then compared as keyed hashes. Workers
        of a pinned owner compute them, so its ids stay with them. Only with ``join="id"``.
    target : str, optional
        Owner whose target is used. By default it is the first owner who has one; owners must agree
        on the targets of common ids. Only with ``join="id"``.
    storage_options : dict, optional
        Options of a URL's filesystem, such as ``{"key": ..., "secret": ...}``, as in pandas and
        Dask. With a list, they apply to all stores that are URLs. They are sent to workers.

    Returns
    -------
    Dataset, OwnedDataset or JoinedRows
        An `OwnedDataset` joins columns; its rows are in the order of the target's owner. A
        `JoinedRows` has the rows of all stores, one store after the other.

    Raises
    ------
    StoreFormatError
        If the store is missing, foreign, incomplete, damaged or of a newer format; the message says
        which.
    StoreError
        If the store refuses access or does not answer, or workers of a pinned owner cannot read it.
    NoWorkersError
        If a pinned owner has no worker.
    IncompatibleError
        If arguments do not go together, such as ``storage_options`` and a local folder.
    DataError
        If ids are missing, repeated, of different kinds or without a match, if two owners have a
        column of the same name or different targets, or if nobody has a target. With
        ``join="rows"``, if columns, types, kinds of target or weights of the stores differ.

    Notes
    -----
    This process matches the ids, or their hashes, and sends row numbers to the workers. If all rows
    of an owner match, in the same order and blocks, its blocks are read as they are stored.
    Otherwise each joined block is assembled from all blocks that have some of its rows.

    Pinning and hashing are no protection from attackers: whoever runs other code on the same
    cluster can read the workers' data, and whoever knows ``key`` can hash guessed ids.
    """
    if not isinstance(store, list | tuple):
        given = {"join": join, "owners": owners, "key": key, "target": target}
        for name, value in given.items():
            if value is not None:
                raise IncompatibleError(
                    f"open_dataset({name}=...) needs the stores of several owners, and got one "
                    f"store: leave it out, or give a list, [{without_secrets(repr(store))}, ...]"
                )
        return open_store(store, storage_options)
    if len(store) < 2:
        raise IncompatibleError(
            f"open_dataset joins a list of two or more stores, and {len(store)} were given: give "
            "the stores of all owners, or one store that is not in a list"
        )
    if join not in ("id", "rows"):
        raise IncompatibleError(
            "open_dataset of a list needs join='id', which matches rows by the ids of each store, "
            f"or join='rows', which puts all rows into one dataset, and got join={join!r}"
        )
    if join == "rows" and not (key is None and target is None):
        raise IncompatibleError(
            "open_dataset(join='rows') matches no ids, and every store has a target: leave out "
            "key=... and target=..., or use join='id'"
        )
    check_options(storage_options, store, "store")
    from dask_dml._data.parties.join import (
        Site,
        check_owner_names,
        join_rows,
        join_stores,
        name_owners,
    )

    site = Site(is_pinned=False)
    if owners is None:
        owners = name_owners(store, storage_options)
    else:
        from dask_dml._distributed.client import current_client
        from dask_dml._distributed.party_workers import pinned_site

        check_owner_names(owners, len(store))
        site = pinned_site(owners, current_client())
    stores = dict(zip(owners, store, strict=True))
    if join == "rows":
        return join_rows(stores, site, storage_options)
    return join_stores(stores, key, target, site, storage_options)

"""Opens a dataset, or joins the stores of several parties into one federated dataset."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal, overload

from dask_dml._data.collections.base_dataset import BaseDataset, Parties
from dask_dml._data.parties.federated_dataset import OwnedDataset
from dask_dml._data.zarr.dataset import Dataset, open_single_dataset
from dask_dml._faults.scope import current_policy
from dask_dml._utils.paths import check_options, without_secrets
from dask_dml.errors import IncompatibleError

if TYPE_CHECKING:
    from dask_dml._data.blocks.parties.results import Placement
    from dask_dml._data.parties.federated_dataset import JoinedRows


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
def open_dataset(store: Sequence[OwnedDataset], join: Literal["rows"]) -> OwnedDataset: ...


@overload
def open_dataset(
    store: list[Any] | tuple[Any, ...],
    join: Literal["rows"],
    owners: Sequence[str] | None = ...,
    *,
    storage_options: Mapping[str, Any] | None = ...,
) -> JoinedRows: ...


@overload
def open_dataset(
    store: Any, *, owners: Sequence[str], storage_options: Mapping[str, Any] | None = ...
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
    """Open a dataset written by `write_dataset` or `ingest`, or join the stores of several parties.

    Parameters
    ----------
    store : str, Path or zarr store, or a list of them
        A path, an fsspec URL such as ``s3://bucket/name.zarr``, or a zarr store. For federated
        learning, pass a list with one store per party, where each party holds some of the columns
        or some of the rows. One store can have an owner too.
    join : {"id", "rows"}
        "id": the parties hold different columns of the same rows. Rows are matched by the ids that
        `write_dataset` or `ingest` stored. Rows whose id is missing at any party are dropped, and
        their number is reported in the log and in ``alignment``.
        "rows": the parties hold different rows with the same columns, which are matched by name.
        A column gets the categories of all parties. The list may also hold *regions*: datasets
        that were joined by id, and that all divide their columns in the same way.
    owners : sequence of str, optional
        Names of the parties, in the same order as the stores. A named party is *pinned*: only its
        own workers read its data. Its workers are those with a Dask resource named after the party.
        If there are none, workers are matched by name: party "bank" gets the worker "bank" and
        those whose names start with ``bank-``, ``bank_``, ``bank.`` or ``bank/``. This holds
        whenever there is a client, also one that is created later. While there is none, this
        process reads all the data. By default, parties are named after their stores and are not
        pinned.
    key : bytes or str, optional
        A secret of 1 to 64 bytes with which ids are hashed before they are compared. The dataset
        then has no ``ids``. With ``owners``, each party's own workers hash its ids, by default with
        a random key; only matched ids leave them, if you compute ``ids``. The key has no effect on
        the rows or their order. Only used with ``join="id"``.
    target : str, optional
        The party whose target is used. Defaults to the first party that has one; the parties must
        agree on the targets of their common ids. Only used with ``join="id"``.
    storage_options : dict, optional
        Filesystem options for a URL, such as ``{"key": ..., "secret": ...}``, as in pandas and
        Dask. With a list, they apply to every store that is a URL. They are sent to the workers.

    Returns
    -------
    Dataset, OwnedDataset or JoinedRows
        An `OwnedDataset` joins the parties' columns, with the rows in the order of the party that
        holds the target. Stores without any target can be joined for prediction, in the order of
        the first store. A `JoinedRows` concatenates the rows of all stores.

    Raises
    ------
    StoreFormatError
        If the store is missing, incomplete, corrupt, in a newer format or not written by this
        package. The message says which.
    StoreError
        If the store denies access or does not respond, or a pinned party's workers cannot read it.
    NoWorkersError
        If a pinned party has no worker.
    IncompatibleError
        If the arguments are incompatible, such as ``storage_options`` with a local directory, or if
        a pinned party has fewer than three rows.
    DataError
        If ids are missing, duplicated, of different types or have no matches, if two parties have a
        column with the same name or disagree on the target or the weights, if no party has
        columns, or if a store is listed twice. With ``join="rows"``, if the stores differ in their
        columns, float types, sample shapes, type of target or weights, or evidently in the coding
        of classes or categories.

    Warns
    -----
    DataWarning
        With ``join="rows"``, if one party's classes or categories might be another coding.

    Notes
    -----
    This process matches the ids (or their hashes) and sends row indices to the workers. If all of a
    party's rows match, in the same order and with the same blocks, its blocks are read as stored.
    Otherwise each joined block is assembled from every stored block that contains some of its rows.

    Pinning and hashing do not protect against attackers. Anyone who can run code on the cluster can
    read the workers' data, and anyone who sees the key can hash guessed ids.

    Examples
    --------
    >>> import tempfile
    >>> import dask_dml as dml
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     store = f"{directory}/train.zarr"
    ...     _ = dml.write_dataset(store, [[1.0, 2.0], [3.0, 4.0], [5.0, 6.0]], [0, 1, 0])
    ...     dataset = dml.open_dataset(store)
    ...     dataset.X.compute().tolist()
    [[1.0, 2.0], [3.0, 4.0], [5.0, 6.0]]
    """
    if owners is not None and not isinstance(store, list | tuple):
        store = [store]
    if not isinstance(store, list | tuple):
        given = {"join": join, "key": key, "target": target}
        for name, value in given.items():
            if value is not None:
                raise IncompatibleError(
                    f"open_dataset({name}=...) needs the stores of several parties, but got one "
                    f"store: leave it out, or give a list, [{without_secrets(repr(store))}, ...]"
                )
        return open_single_dataset(store, storage_options)
    if len(store) == 1 and owners is not None and join is None:
        join = "rows"
    _check_join(len(store), join, key, target)
    if any(isinstance(each, BaseDataset) for each in store):
        if join != "rows" or owners is not None or storage_options is not None:
            raise IncompatibleError(
                "open_dataset joins opened datasets only with join='rows', and they keep their own "
                "owners and storage_options: leave these out, or list the paths of stores"
            )
        return _open_regions(store)
    check_options(storage_options, store, "store")
    from dask_dml._data.parties.join import (
        PartyReader,
        check_party_names,
        default_party_names,
        join_rows,
        join_stores,
    )

    if owners is None:
        reader = PartyReader(is_pinned=False)
        owners = default_party_names(store, storage_options)
    else:
        from dask_dml._distributed.party_workers import pinned_site
        from dask_dml._faults.client import current_client

        check_party_names(owners, len(store))
        reader = pinned_site(owners, current_client(), current_policy())
    stores = dict(zip(owners, store, strict=True))
    if join == "rows":
        return replace(join_rows(stores, reader, storage_options), _place=_place_parties)
    joined = join_stores(stores, key, target, reader, storage_options=storage_options)
    return replace(joined, _place=_place_parties)


def _place_parties(parties: Parties) -> Placement:
    from dask_dml._call.runtime.runtime import default_runtime

    return default_runtime().place(parties)


def _open_regions(regions: Sequence[Any]) -> OwnedDataset:
    from dask_dml._data.parties.join import PartyReader
    from dask_dml._data.parties.regions import join_regions
    from dask_dml._distributed.party_workers import pinned_site
    from dask_dml._faults.client import current_client

    for region in regions:
        if not (isinstance(region, OwnedDataset) and len(region.regions) == 1):
            raise IncompatibleError(
                f"{without_secrets(repr(region))} is not one region: list either the paths of "
                "stores, or only datasets from open_dataset([...], join='id')"
            )
    if owners := [party.name for region in regions for party in region.owners if party.is_pinned]:
        return join_regions(regions, pinned_site(owners, current_client(), current_policy()))
    return join_regions(regions, PartyReader(is_pinned=False))


def _check_join(
    n_stores: int, join: str | None, key: bytes | str | None, target: str | None
) -> None:
    if n_stores < (1 if join == "rows" else 2):
        raise IncompatibleError(
            f"open_dataset joins a list of two or more stores, and {n_stores} were given: give "
            "the stores of all parties, or use join='rows' for a single one"
        )
    if join not in ("id", "rows"):
        raise IncompatibleError(
            "open_dataset of a list needs join='id', which matches rows by the ids of each store, "
            f"or join='rows', which puts all rows into one dataset, and got join={join!r}"
        )
    if join == "rows" and (key is not None or target is not None):
        raise IncompatibleError(
            "open_dataset(join='rows') matches no ids, and every store has a target: leave out "
            "key=... and target=..., or use join='id'"
        )

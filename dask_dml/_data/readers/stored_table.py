"""Reads a dataset as the table that it holds, for `read_frame` and `ingest`."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pandas as pd

from dask_dml._data.collections.base_dataset import BaseDataset
from dask_dml._data.readers.listing import SUFFIXES, has_file, is_glob, plain_suffix
from dask_dml._data.values.filters import RowFilter
from dask_dml._utils.objects import get_library
from dask_dml._utils.paths import without_secrets
from dask_dml._utils.remote_access import options_of
from dask_dml.errors import IngestError

if TYPE_CHECKING:
    import dask.dataframe as dd


def open_if_dataset(source: Any, storage_options: Mapping[str, Any] | None) -> BaseDataset | None:
    """Return the dataset that a source is or names, or None for files and frames."""
    if isinstance(source, BaseDataset):
        return source
    if isinstance(source, list | tuple):
        if len(source) == 1:
            return open_if_dataset(source[0], storage_options)
        if stores := [each for each in source if plain_suffix(str(each)) == ".zarr"]:
            raise IngestError(
                f"{without_secrets(stores[0])} is a store, and a list must hold files: read one "
                "store at a time, or pass open_dataset([...], join='rows')"
            )
        return None
    if not _is_store(source, storage_options):
        return None
    # Imported here because zarr is slow to import.
    from dask_dml._data.zarr.dataset import open_single_dataset

    return open_single_dataset(source, options_of(source, storage_options))


def _is_store(source: object, storage_options: Mapping[str, Any] | None) -> bool:
    if not isinstance(source, str | os.PathLike):
        return get_library(source) == "zarr" and not hasattr(source, "shape")
    url = os.fspath(source)
    suffix = plain_suffix(url)
    if suffix in SUFFIXES or is_glob(url):
        return False
    return suffix == ".zarr" or has_file(url, "zarr.json", storage_options)


def read_table(dataset: BaseDataset, row_filter: RowFilter) -> dd.DataFrame:
    """Return the rows of a dataset that match a filter. They keep their positions as labels."""
    frame = dataset.to_frame()
    if row_filter.keeps_all:
        return frame
    row_filter.check_columns(list(frame.columns))
    matching: dd.DataFrame = frame.map_partitions(_keep_matches, row_filter, meta=frame._meta)
    return matching


def _keep_matches(part: pd.DataFrame, row_filter: RowFilter) -> pd.DataFrame:
    names = row_filter.columns
    return part[row_filter.match_values(names, *(part[name].array for name in names))]


def name_hidden_columns(dataset: BaseDataset) -> tuple[BaseDataset, dict[str, str]]:
    """Make columns of the ids and weights that `write_dataset` has stored without names.

    Returns a view with these columns, and their names by the arguments of `ingest`.
    """
    from dask_dml._data.collections.indexing import view_all_rows

    roles = [role for role in ("ids", "sample_weight") if getattr(dataset, role) is not None]
    names = {role: f"<{role}>" for role in roles if role not in dataset._table.roles}
    if not names or dataset.parties is not None:
        return dataset, {}
    table = replace(dataset._table, roles={**dataset._table.roles, **names})
    return replace(view_all_rows(dataset), _table=table), names

"""Opens the files and datasets that a command is given."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import click
import pandas as pd
from sklearn.base import BaseEstimator

from dask_dml import open_dataset
from dask_dml._data.collections.compute import compute
from dask_dml._data.parties.federated_dataset import OwnedDataset
from dask_dml._data.readers.file_schema import CsvOptions
from dask_dml._data.readers.read_frame import (
    OpenedTable,
    are_table_files,
    open_for_model,
)
from dask_dml._data.values.filters import RowFilter, parse_filters
from dask_dml._data.zarr.dataset import Dataset
from dask_dml._tools.cli.common import (
    get_csv_arguments,
    get_option,
)
from dask_dml._utils.html.formats import format_count
from dask_dml._utils.objects import shorten_list
from dask_dml.errors import DataError


def get_filter() -> RowFilter:
    """Return the conditions of the current command's --filter."""
    return parse_filters(get_option("filters"))


def refuse_filter() -> None:
    """Raise an error if an option for files is given. Call this if the input is a dataset."""
    if get_option("filters"):
        raise click.UsageError("--filter is for files: filter a dataset's rows when you ingest it")
    CsvOptions(**get_csv_arguments()).require_defaults("a dataset")


def require_matches(frame: Any) -> None:
    """Raise DataError if --filter has left no rows of a table."""
    row_filter = get_filter()
    if row_filter.keeps_all:
        return
    (n_rows,) = compute(frame[frame.columns[0]].size)
    if not n_rows:
        raise DataError(
            f"no rows match the filter {row_filter}: check --filter, and that these rows have "
            "been written"
        )


def open_files(paths: Sequence[str], fitted: BaseEstimator | None = None) -> OpenedTable:
    """Open the rows that --filter selects, parsed like the training data of a model, if any."""
    opened = open_for_model(fitted, list(paths), get_filter(), **get_csv_arguments())
    require_matches(opened.frame)
    return opened


def open_stores(stores: tuple[str, ...]) -> Dataset | OwnedDataset:
    """Open the STORE... arguments as one dataset; several stores are joined by row id."""
    refuse_filter()
    owners = get_option("owner")
    key_file = get_option("key")
    if len(stores) == 1 and not owners and key_file is None:
        return open_dataset(stores[0])
    key = None if key_file is None else key_file.read().strip()
    return open_dataset(stores, join="id", owners=owners or None, key=key)


def open_inputs(
    stores: tuple[str, ...],
    target: str | None,
    drop: Sequence[str] = (),
    missing: str = "drop",
    fitted: BaseEstimator | None = None,
) -> tuple[Any, Any]:
    """Open the inputs. Return (X, y) for table files, or (dataset, None) for Zarr stores.

    A dataset already contains its target, so the other arguments apply only to files. ``drop``
    lists columns to leave out, and ``missing`` says what to do about rows without a target: "drop"
    or "error". If a ``fitted`` model is given, files are parsed in the same way as its training
    data.
    """
    if not are_table_files(stores):
        dataset = open_stores(stores)
        if drop:
            raise click.UsageError(
                "--drop is for files: drop a dataset's columns when you ingest it"
            )
        if target is not None and dataset.target not in (None, target):
            raise click.UsageError(
                f"--target {target}: the target of this dataset is {dataset.target!r}; leave the "
                "option out, or ingest the files again"
            )
        return dataset, None
    if target is None:
        raise click.UsageError(f"{stores[0]} is a table: name the column to predict with --target")
    frame = open_files(stores, fitted).frame
    require_columns(frame, "--target", [target])
    require_columns(frame, "--drop", drop)
    if missing == "drop":
        frame = _drop_rows_without_target(frame, target)
    y = frame[target]
    if missing == "error":
        y = y.map_partitions(_refuse_missing, meta=y._meta)
    return frame.drop(columns=[target, *drop]), y


def _drop_rows_without_target(frame: Any, target: str) -> Any:
    has_target = frame[target].notnull()
    (n_missing,) = compute((~has_target).sum())
    if not n_missing:
        return frame
    click.echo(f"dropped {format_count(n_missing, 'row')} with a missing target", err=True)
    return frame[has_target]


def require_columns(frame: Any, option: str, names: Sequence[str]) -> None:
    """Raise a usage error if an option names a column that the files do not have."""
    if unknown := [name for name in names if name not in frame.columns]:
        raise click.UsageError(
            f"{option} {unknown[0]}: there is no such column; the columns are "
            f"{shorten_list(frame.columns)}"
        )


def _refuse_missing(y: pd.Series[Any]) -> pd.Series[Any]:
    """Raise an error if any target is missing.

    In the message, `format_for_command` replaces ``missing='drop'`` with ``--missing drop``.
    """
    if n_missing := int(y.isna().sum()):
        raise DataError(
            f"the target {y.name!r} has {n_missing:,} missing labels in one partition: "
            "drop those rows with missing='drop'"
        )
    return y

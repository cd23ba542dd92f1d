"""The command `dask dml split`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import click

from dask_dml._call.monitoring.stages import report_stage, with_progress
from dask_dml._call.runtime.io import ingest, write_dataset
from dask_dml._data.collections.indexing import DatasetRows
from dask_dml._data.readers.file_schema import CsvOptions
from dask_dml._data.readers.listing import list_files
from dask_dml._data.readers.read_frame import are_table_files, open_tables
from dask_dml._data.write_tables import write_tables
from dask_dml._data.zarr.locations import resolve_location
from dask_dml._data.zarr.overwrite import check_free
from dask_dml._tools.cli.common import (
    cluster_options,
    columns_option,
    file_options,
    get_csv_arguments,
    output_options,
    overwrite_option,
    print_result,
    use_cluster,
)
from dask_dml._tools.cli.inputs import get_filter, refuse_filter, require_matches
from dask_dml._utils.paths import is_within, without_secrets
from dask_dml.model_selection import train_test_split


@click.command("split")
@click.argument("sources", nargs=-1, required=True, metavar="SOURCE...")
@click.option("--train", required=True, metavar="PATH", help="Output path for the training set.")
@click.option("--test", required=True, metavar="PATH", help="Output path for the test set.")
@click.option(
    "--test-size",
    type=click.FloatRange(0.0, 1.0),
    default=0.25,
    help="Fraction of rows in the test set.",
)
@click.option("--stratify", metavar="COLUMN", help="Column to stratify the split by.")
@click.option("--groups", metavar="COLUMN", help="Column of group labels; groups are never split.")
@click.option("--time", metavar="COLUMN", help="Time column; the latest rows become the test set.")
@click.option("--seed", type=int, default=0, help="Random seed, for a reproducible split.")
@columns_option("--as-text", "Column of ids or codes, such as 1.10, that must not become numbers.")
@file_options
@cluster_options
@overwrite_option
@output_options
def split_command(
    sources: tuple[str, ...],
    train: str,
    test: str,
    as_text: tuple[str, ...],
    overwrite: bool,
    seed: int,
    **rules: Any,
) -> None:
    """Split files or a dataset into a training set and a test set.

    Files become folders of Parquet files, and a dataset becomes two datasets. The types of CSV
    columns are inferred. Use --as-text for ID columns whose values look like decimal numbers.

    --overwrite replaces only what an earlier split wrote, and never the source. A folder that holds
    other CSV or Parquet files is refused.
    """
    if is_within(train, test) or is_within(test, train):
        raise click.UsageError(
            f"--train {without_secrets(train)} and --test {without_secrets(test)} overlap, so one "
            "would replace the other: choose two separate paths"
        )
    _check_sources_survive(sources, train=train, test=test)
    use_cluster()
    n_train, n_test = split(
        sources, train, test, as_text=as_text, overwrite=overwrite, random_state=seed, **rules
    )
    print_result({"train": train, "test": test, "train_rows": n_train, "test_rows": n_test})


@with_progress("reading the rows")
def split(
    sources: Sequence[str],
    train: str,
    test: str,
    as_text: Sequence[str],
    overwrite: bool,
    **rules: Any,
) -> list[int]:
    """Write both sets, and return their numbers of rows. ``rules`` go to `train_test_split`."""
    source: Any = sources[0]
    if are_table_files(list(sources)):
        file_format, files = list_files(sources, given=None, row_filter=get_filter())
        _check_sources_survive([file.url for file in files], train=train, test=test)
        dtype = dict.fromkeys(as_text, str) or None
        options = CsvOptions(**get_csv_arguments())
        source = open_tables(file_format, files, options, dtype, get_filter()).frame
        require_matches(source)
    elif as_text:
        raise click.UsageError(f"--as-text is for files, but {source} is a dataset: leave it out")
    elif len(sources) > 1:
        raise click.UsageError(f"expected one dataset, got {len(sources)}: split each by itself")
    else:
        refuse_filter()
    parts = dict(zip((train, test), train_test_split(source, **rules), strict=True))
    if not isinstance(parts[train], DatasetRows):
        return write_tables(parts, overwrite)
    # Both are checked first, so that a refusal does not leave the halves of two different splits.
    for location in parts:
        check_free(resolve_location(location), overwrite, "dataset")
    n_rows: list[int] = []
    for name, (location, rows) in zip(("train", "test"), parts.items(), strict=True):
        report_stage(f"writing the {name} set", len(n_rows), len(parts))
        n_rows.append(_write_rows(location, rows, overwrite))
    return n_rows


def _check_sources_survive(sources: Sequence[str], train: str, test: str) -> None:
    """Refuse an output that would replace a source, which is read once for each output."""
    for option, output in (("--train", train), ("--test", test)):
        for source in sources:
            if is_within(source, output):
                raise click.UsageError(
                    f"{option} {without_secrets(output)} would replace the source "
                    f"{without_secrets(source)}, which has yet to be read: choose another path"
                )


def _write_rows(location: str, rows: DatasetRows, overwrite: bool) -> int:
    """Write rows as a dataset, with samples in their original shape, and return their number."""
    if rows._table.dtypes:  # It was ingested, and its parts are to be raw tables too.
        options: dict[str, Any] = {**rows._table.roles, "dtype": rows._raw_columns.dtype}
        table = rows.to_frame()
        ingest(
            table,
            location,
            rows.target,
            categorical=list(rows.categories),
            overwrite=overwrite,
            **options,
        )
        return rows.n_rows
    is_flattened = len(rows.sample_shape) > 1
    write_dataset(
        location,
        rows.X.reshape(-1, *rows.sample_shape) if is_flattened else rows.X,
        rows.y,
        feature_names=rows.feature_names,
        sample_weight=rows.sample_weight,
        ids=rows.ids,
        target=rows.target,
        overwrite=overwrite,
    )
    return rows.n_rows

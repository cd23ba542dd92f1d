"""The `dask dml` commands for datasets: ingest, info, repartition, profile and compare."""

from __future__ import annotations

from dataclasses import asdict, replace
from functools import partial
from typing import Any

import click
import pandas as pd
from dask.utils import parse_bytes

from dask_dml._call.runtime.io import ingest
from dask_dml._data.collections.chunking import Layout
from dask_dml._data.models.persistence import load_model
from dask_dml._data.readers.read_frame import are_table_files
from dask_dml._data.values.names import NumberedNames
from dask_dml._data.zarr.archive import open_model
from dask_dml._data.zarr.commit import atomic_path
from dask_dml._data.zarr.dataset import Dataset, open_single_dataset
from dask_dml._data.zarr.job_folder import locate_model
from dask_dml._data.zarr.overwrite import check_output_file
from dask_dml._data.zarr.saved_arrays import load_arrays
from dask_dml._data.zarr.store import read_manifest
from dask_dml._tools.cli.common import (
    cluster_options,
    columns_option,
    file_options,
    get_csv_arguments,
    get_option,
    output_options,
    overwrite_option,
    print_result,
    print_status,
    use_cluster,
    wants_json,
)
from dask_dml._tools.cli.inputs import open_files, refuse_filter
from dask_dml._tools.cli.model_text import describe_model
from dask_dml._utils.objects import shorten_list
from dask_dml._utils.paths import without_secrets
from dask_dml._utils.stopwatch import Stopwatch
from dask_dml.inspection._drift import Drift, compare
from dask_dml.inspection._effects import SEVERITIES
from dask_dml.inspection._profile import Profile, profile


def _parse_chunks(value: str) -> str | int | tuple[int, ...]:
    if value == "auto":
        return value
    parts = value.split(",")
    if len(parts) > 2 or not all(part.strip().isdecimal() for part in parts):
        raise click.BadParameter(f"{value!r} is not auto, ROWS or ROWS,COLUMNS")
    sizes = tuple(int(part) for part in parts)
    return sizes if len(sizes) == 2 else sizes[0]


def _parse_bytes(value: str) -> int:
    try:
        return int(parse_bytes(value))
    except ValueError as error:
        raise click.BadParameter(f"{value!r} is not a number of bytes, such as 500MB") from error


layout_option = partial(
    click.option,
    "--layout",
    type=click.Choice(["horizontal", "vertical", "hybrid"]),
    help="How to partition the data into blocks: by rows, by columns, or both.",
)
chunks_option = click.option(
    "--chunks",
    default="auto",
    metavar="auto|ROWS|ROWS,COLUMNS",
    type=_parse_chunks,
    help="Size of a block; auto makes blocks of about 32 MB.",
)


@click.command("ingest")
@click.argument("sources", nargs=-1, required=True)
@click.argument("store")
@click.option(
    "--target",
    help="Column to predict, if there is one. Omit it for svmlight files.",
)
@file_options
@columns_option("--drop", "Column to exclude.")
@columns_option("--categorical", "Column of categories, which models see as one-hot features.")
@click.option("--ids", metavar="COLUMN", help="Column of row ids.")
@click.option("--sample-weight", metavar="COLUMN", help="Column of sample weights.")
@click.option(
    "--missing",
    type=click.Choice(["error", "drop", "keep"]),
    default="keep",
    help="On missing values: raise an error, drop their rows, or keep them.",
)
@click.option(
    "--dtype",
    type=click.Choice(["float32", "float64"]),
    help="Feature dtype; by default float32 if all numeric columns are float32, else float64.",
)
@click.option(
    "--format",
    type=click.Choice(["csv", "parquet", "svmlight"]),
    help="File format; by default it is inferred from the file extension.",
)
@layout_option(default="horizontal")
@chunks_option
@overwrite_option
@click.option(
    "--append",
    is_flag=True,
    help="Add the rows to an existing dataset, which keeps its target and encodings.",
)
@output_options
def ingest_command(sources: tuple[str, ...], store: str, **options: Any) -> None:
    """Convert CSV, Parquet or svmlight files to a dataset.

    SOURCES are paths, quoted globs, folders or URLs, or one other dataset; the last argument is
    the STORE to write.
    """
    print_status(f"reading {', '.join(sources)}")
    stopwatch = Stopwatch()
    source = sources[0] if len(sources) == 1 else list(sources)
    dataset = ingest(source, store, filters=get_option("filters"), **get_csv_arguments(), **options)
    print_status(f"wrote {dataset.url} in {stopwatch.seconds:.1f} s")
    _print_dataset(dataset)


@click.command("info")
@click.argument("store")
@cluster_options
@output_options
def info_command(store: str) -> None:
    """Describe a dataset or a model.

    For a dataset, this includes its block layout, its size on each worker, and tuning advice. Use
    `dask dml profile` for column statistics. For a model, it lists the steps and the columns.
    """
    location = locate_model(open_model(store))
    if read_manifest(location).get("kind") == "model":
        _, attributes = load_arrays(location)
        print_result(attributes, describe_model(load_model(location)))
        return
    dataset = open_single_dataset(store)
    use_cluster()
    _print_dataset(dataset)


@click.command("repartition")
@click.argument("store")
@click.argument("target")
@layout_option(required=True)
@chunks_option
@click.option(
    "--memory",
    metavar="BYTES",
    type=_parse_bytes,
    help="Memory for blocks in this process, or in each worker, such as 500MB; by default half of "
    "the free memory, or 30 % of a worker's memory limit.",
)
@cluster_options
@overwrite_option
@output_options
def repartition_command(
    store: str, target: str, layout: Layout, chunks: Any, memory: int | None, overwrite: bool
) -> None:
    """Copy the dataset at STORE to TARGET with a different layout or block size.

    If the copy is interrupted, run the same command again to resume it.
    """
    dataset = open_single_dataset(store)
    stopwatch = Stopwatch()
    use_cluster()
    print_status(f"copying {dataset.url}")
    copied = dataset.repartition(target, layout, chunks, overwrite, memory_bytes=memory)
    print_status(f"wrote {copied.url} in {stopwatch.seconds:.1f} s")
    _print_dataset(copied)


def _print_dataset(dataset: Dataset) -> None:
    """Print a dataset's description and size: in full as JSON, or the main fields as text."""
    grid = dataset.grid
    n_values = dataset.n_values
    overview = dataset.overview()
    is_unnamed = isinstance(dataset.feature_names, NumberedNames)  # There may be millions.
    fields = {
        "kind": "dataset",
        "url": dataset.url,
        "n_rows": dataset.n_rows,
        "n_columns": dataset.n_columns,
        "dtype": str(dataset._matrix.dtype),
        "storage": dataset.storage,
        "values": n_values,
        "density": None if n_values is None else n_values / (dataset.n_rows * dataset.n_columns),
        "layout": dataset.layout,
        "grid": grid.shape,
        "block": [grid.row_chunks[0], grid.column_chunks[0]],
        "target": dataset.target,
        "classes": dataset.classes,
        "has_sample_weight": dataset.sample_weight is not None,
        "has_ids": dataset.ids is not None,
        "feature_names": None if is_unnamed else dataset.feature_names,
    }
    if dataset.unencoded_columns:
        fields["unencoded_columns"] = dataset.unencoded_columns
    if wants_json():
        sizes = asdict(overview)
        total_bytes = sizes.pop("total_bytes")
        fields |= {"bytes": total_bytes, **sizes}
        print_result({**fields, "row_chunks": grid.row_chunks, "column_chunks": grid.column_chunks})
        return
    print_result({**fields, **overview.lines()})
    for sentence in overview.advice:
        click.echo(f"\nadvice: {sentence}")


plot_option = click.option(
    "--plot", metavar="FILE", help="Also draw the columns to this file, such as columns.png."
)
drop_option = columns_option("--drop", "Column of the input files to exclude.")


def _open_sources(sources: list[str], drop: tuple[str, ...] = ()) -> list[Any]:
    """Read each source as a frame of the rows of --filter, without the columns in ``drop``.

    Each of these columns must occur in at least one source. If nothing is left out, the paths
    are returned as they are.
    """
    if not drop and not get_option("filters"):
        return sources
    if not are_table_files(sources):
        refuse_filter()
        raise click.UsageError("--drop is for CSV and Parquet files, not datasets: leave it out")
    frames = [open_files([source]).frame for source in sources]
    columns = {name for frame in frames for name in frame.columns}
    if unknown := [name for name in drop if name not in columns]:
        raise click.UsageError(f"--drop {unknown[0]}: neither table has such a column")
    return [frame.drop(columns=list(drop), errors="ignore") for frame in frames]


def _save_plot(result: Profile | Drift, path: str | None) -> None:
    if path is not None:
        check_output_file(path)
        figure = result.plot()
        with atomic_path(path) as temporary:
            figure.savefig(temporary, dpi=150)


@click.command("profile")
@click.argument("store")
@click.option("--target", metavar="COLUMN", help="Show how each column bears on this one.")
@file_options
@plot_option
@cluster_options
@output_options
def profile_command(store: str, target: str | None, plot: str | None) -> None:
    """Summarize the columns and blocks of a dataset, or of CSV or Parquet files.

    This computes the counts, moments and quantiles of numbers, the most frequent categories, the
    range of times and the class proportions, and detects outlier blocks. --json also includes the
    statistics of every block.
    """
    print_status(f"reading {without_secrets(store)}")
    use_cluster()
    (table,) = _open_sources([store])
    result = profile(table, target)
    if table is not store:  # `profile` was given a frame, so it does not know its path.
        result.source = without_secrets(store)
    _save_plot(result, plot)
    tables = (
        "overview",
        "columns",
        "categories",
        "times",
        "class_fractions",
        "target",
        "outliers",
        "blocks",
    )
    fields = {"source": result.source, "n_rows": result.n_rows, "hints": result.hints}
    print_result(fields | {name: _records(getattr(result, name)) for name in tables}, repr(result))


@click.command("compare")
@click.argument("old")
@click.argument("new")
@click.option(
    "--fail-on",
    type=click.Choice(SEVERITIES[1:].tolist()),  # all except "none"
    help="Exit with status 1 if a column or the target has drifted at least this much.",
)
@file_options
@drop_option
@plot_option
@cluster_options
@output_options
def compare_command(
    old: str, new: str, fail_on: str | None, drop: tuple[str, ...], plot: str | None
) -> None:
    """Measure how NEW data has drifted from OLD data. Each is a dataset, or CSV or Parquet files.

    This computes each column's population stability index, the changes in its mean, variance and
    fraction of missing values, and the changes in the target. The largest changes are listed first.
    """
    print_status(f"reading {without_secrets(old)} and {without_secrets(new)}")
    use_cluster()
    old_table, new_table = _open_sources([old, new], drop)
    drift = compare(old_table, new_table)
    if old_table is not old:  # `compare` was given frames, so it does not know their paths.
        drift = replace(drift, old=without_secrets(old), new=without_secrets(new))
    _save_plot(drift, plot)
    tables = {"columns": _records(drift.columns), "target": _records(drift.target)}
    print_result({"old": drift.old, "new": drift.new, **tables}, repr(drift))
    if fail_on is None:
        return
    if drifted := drift.drifted(fail_on):
        click.echo(f"Error: drift is {fail_on} or worse in {shorten_list(drifted)}", err=True)
        click.get_current_context().exit(1)


def _records(table: pd.DataFrame | None) -> list[dict[Any, Any]] | None:
    """Convert a table to records, with the index if it has a name."""
    if table is None:
        return None
    flat = table if table.index.names == [None] else table.reset_index()
    return flat.to_dict("records")

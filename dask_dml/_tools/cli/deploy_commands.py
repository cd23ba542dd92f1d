"""The `dask dml` commands that hand a saved model to others: export and report."""

from __future__ import annotations

from typing import Any

import click

from dask_dml._data.models.persistence import load_model
from dask_dml._data.readers.read_frame import are_table_files
from dask_dml._tools.cli.common import (
    check_output_free,
    cluster_options,
    columns_option,
    file_options,
    get_option,
    output_options,
    overwrite_option,
    print_result,
    use_cluster,
)
from dask_dml._tools.cli.evaluate_command import parse_pos_label, pos_label_option
from dask_dml._tools.cli.inputs import open_files, open_inputs, refuse_filter
from dask_dml._tools.cli.on_mismatch import load_with_on_mismatch, on_mismatch_option
from dask_dml._tools.export.dialects import DIALECTS
from dask_dml._tools.export.files import export
from dask_dml._utils.paths import without_secrets
from dask_dml.inspection._report import write_report


@click.command("export")
@click.argument("model")
@click.argument("out")
@click.option("--dialect", type=click.Choice(list(DIALECTS)), help="For SQL, the database.")
@click.option("--table", metavar="NAME", help="For SQL, the table or view with the raw columns.")
@columns_option("--keep", "For SQL, a column to copy to the result.")
@click.option(
    "--check",
    metavar="FILE",
    help="Raw rows in CSV or Parquet, on which the export must predict what the model does.",
)
@click.option("--connection", metavar="URL", help="The PostgreSQL server that runs --check.")
@file_options
@overwrite_option
@output_options
def export_command(model: str, out: str, overwrite: bool, **options: Any) -> None:
    """Write a saved MODEL, from raw columns to predictions, as ONNX or as an SQL query.

    OUT is a file or URL that ends in .onnx or .sql.
    """
    if out.lower().endswith(".sql") and None in (options["dialect"], options["table"]):
        raise click.UsageError("SQL needs --dialect and --table")
    needs_server = options["dialect"] == "postgresql" and options["check"] is not None
    has_connection = options["connection"] is not None
    if needs_server != has_connection:
        raise click.UsageError("--connection goes together with --check and --dialect postgresql")
    check_output_free(out, overwrite)
    fitted = load_model(model)
    if get_option("filters"):
        if options["check"] is None:
            raise click.UsageError("--filter selects the rows of --check: give both or neither")
        options["check"] = open_files([options["check"]], fitted).frame
    check_output_free(out, overwrite)  # Another writer may have finished meanwhile.
    export(fitted, out, **options)
    print_result({"exported": without_secrets(out)})


@click.command("report")
@click.argument("model")
@click.argument("sources", nargs=-1, required=True, metavar="SOURCE...")
@click.option("--out", required=True, metavar="FILE", help="Output file or URL, in HTML.")
@click.option("--target", metavar="COLUMN", help="Target column, if the input is files.")
@click.option("--title", help="Title of the report.")
@file_options
@pos_label_option
@on_mismatch_option
@cluster_options
@overwrite_option
@output_options
def report_command(
    model: str,
    sources: tuple[str, ...],
    out: str,
    target: str | None,
    title: str | None,
    pos_label: str | None,
    on_mismatch: str | None,
    overwrite: bool,
) -> None:
    """Write a report on a saved MODEL, with its metrics, important columns and errors.

    SOURCE is the test set: a dataset, or CSV or Parquet files.
    """
    check_output_free(out, overwrite)
    fitted = load_with_on_mismatch(model, on_mismatch)
    label = parse_pos_label(pos_label, fitted)
    use_cluster()
    if are_table_files(sources):
        X, y = open_inputs(sources, target, fitted=fitted)
    elif len(sources) == 1 and target is None:
        refuse_filter()
        X = sources[0]
        y = None
    else:
        raise click.UsageError("give files with --target, or one dataset, which has its own target")
    check_output_free(out, overwrite)  # Another writer may have finished meanwhile.
    write_report(fitted, out, X, y, title=title, pos_label=label)
    print_result({"report": without_secrets(out)})

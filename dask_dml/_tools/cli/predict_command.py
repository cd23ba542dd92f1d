"""The command `dask dml predict`."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import click
import dask
from sklearn.base import BaseEstimator
from sklearn.pipeline import Pipeline

from dask_dml._call.monitoring.stages import report_stage, track_call
from dask_dml._data.collections.compute import to_parts
from dask_dml._data.inputs.containers import container_of
from dask_dml._data.memory.task_gate import gating_local_tasks
from dask_dml._data.readers.read_frame import are_table_files
from dask_dml._faults.client import current_client
from dask_dml._faults.scope import using_cluster
from dask_dml._tools.cli.common import (
    check_output_free,
    cluster_options,
    columns_option,
    output_options,
    overwrite_option,
    print_result,
    print_status,
    stores_argument,
    use_cluster,
)
from dask_dml._tools.cli.inputs import open_files, open_stores, require_columns
from dask_dml._tools.cli.on_mismatch import load_with_on_mismatch, on_mismatch_option
from dask_dml._tools.cli.prediction_files import WRITERS, prediction_frame, write_frames
from dask_dml._utils.csv_text import describe_escapes
from dask_dml._utils.paths import without_secrets
from dask_dml._utils.pipelines import is_wrapper, iter_steps
from dask_dml._utils.resources import n_cores
from dask_dml.wrappers import ParallelPostFit


def _parse_out(value: str) -> str:
    if Path(value).suffix.lower() not in WRITERS:
        raise click.BadParameter(
            f"expected a file, whose name must end in {', '.join(WRITERS)}; found {value!r}"
        )
    return value


@click.command("predict")
@click.argument("model")
@stores_argument
@click.option(
    "--out",
    required=True,
    metavar="FILE",
    type=_parse_out,
    help="Output file or URL; its extension selects the format: .csv, .parquet or .npy.",
)
@click.option("--proba", is_flag=True, help="Also write the probability of each class.")
@columns_option("--keep", "Column of the input files to copy to the output.")
@on_mismatch_option
@cluster_options
@overwrite_option
@output_options
def predict_command(
    model: str,
    stores: tuple[str, ...],
    out: str,
    proba: bool,
    keep: tuple[str, ...],
    on_mismatch: str | None,
    overwrite: bool,
) -> None:
    """Write a prediction for each row of a dataset or of files, in input order.

    CSV and Parquet output has the columns id (if the dataset has ids), prediction and, with
    --proba, proba_CLASS for each class. NPY output has the predictions, shape (n,), or with --proba
    the probabilities, shape (n, K), in the order of the model's classes.

    In CSV, text that a spreadsheet would run as a formula gets an apostrophe before it.
    """
    holds_single_array = Path(out).suffix.lower() == ".npy"
    if keep and holds_single_array:
        raise click.UsageError(
            f"--keep needs a table, but {out} would hold only the predictions: write .csv or "
            ".parquet"
        )
    fitted = load_with_on_mismatch(model, on_mismatch)
    if proba and not hasattr(fitted, "predict_proba"):
        raise click.UsageError(
            f"--proba needs a classifier with probabilities, but the {type(fitted).__name__} in "
            f"{model} has none: leave it out, or fit another model"
        )
    check_output_free(out, overwrite)
    use_cluster()

    if are_table_files(stores):
        # `outputs` starts with the columns that are copied from the input.
        rows, outputs = _open_table(stores, fitted, keep)
    elif keep:
        raise click.UsageError(
            "--keep copies columns of CSV or Parquet files, but the input is a dataset: leave it "
            "out, since a dataset's ids are always written"
        )
    else:
        rows, outputs = _open_dataset(stores)

    predictor, features = _apply_transformers(fitted, rows)
    outputs["prediction"] = predictor.predict(features)
    if proba:
        outputs["proba"] = predictor.predict_proba(features)

    if holds_single_array:
        only = "proba" if proba else "prediction"
        outputs = {only: outputs[only]}
    proba_names = [f"proba_{label}" for label in predictor.classes_] if proba else []
    for name in keep:
        if name in ("prediction", *proba_names):
            raise click.UsageError(
                f"--keep {name}: the output has a column of that name; rename it in the input"
            )
    frames = (prediction_frame(block, proba_names) for block in _compute(outputs))
    check_output_free(out, overwrite)  # Another writer may have finished meanwhile.
    with track_call(predictor.predict):
        n_rows, n_escaped = write_frames(out, frames)
    result = {"predictions": without_secrets(out), "n_rows": n_rows}
    if n_escaped:
        print_status(f"{describe_escapes(n_escaped, without_secrets(out))}; .parquet stays exact")
        result["escaped_cells"] = n_escaped
    print_result(result)


def _apply_transformers(model: BaseEstimator, rows: Any) -> tuple[BaseEstimator, Any]:
    """Return the estimator that predicts, and its lazy input.

    Transforming up front keeps `predict` and `predict_proba` from each validating the rows.
    """
    if any(map(is_wrapper, iter_steps(model))):  # scikit-learn's wrappers need blocks in memory.
        return ParallelPostFit(model), container_of(rows).share_reads()
    if isinstance(model, Pipeline) and len(model) > 1:
        features = model[:-1].transform(rows)
        return model[-1], container_of(features).share_reads()
    return model, container_of(rows).share_reads()


def _open_table(
    paths: tuple[str, ...], model: BaseEstimator, keep: tuple[str, ...]
) -> tuple[Any, dict[str, Any]]:
    """Return the rows to predict, and the lazy columns of --keep that go to the output.

    Those columns are a list of delayed DataFrames, one per partition, under the key "kept".
    """
    frame, parts, read_verbatim = open_files(paths, model)
    require_columns(frame, "--keep", keep)
    if not keep:
        return frame, {}
    distinct_names = list(dict.fromkeys(keep))
    # These columns are read separately, so that they are copied as they stand in the files.
    read = dask.delayed(partial(read_verbatim, columns=distinct_names))
    return frame, {"kept": [read(dask.delayed(part, traverse=False)) for part in parts]}


def _open_dataset(stores: tuple[str, ...]) -> tuple[Any, dict[str, Any]]:
    """Return the rows to predict, and their lazy ids if they have any."""
    dataset = open_stores(stores)
    if dataset.ids is None:
        return dataset, {}
    # A party's ids can be read only on its own workers, where `persist` puts them.
    ids = dataset.ids if dataset.parties is None else dataset.ids.persist()
    return dataset, {"id": ids}


def _compute(columns: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Compute lazy columns and yield their blocks in order, with only a few in memory at a time.

    Each block is a dict with the keys of ``columns``, and their values for some of the rows.
    """
    # Each column is a Dask collection, or already a list of delayed blocks.
    blocks_by_column = [
        values if isinstance(values, list) else to_parts(values).ravel()
        for values in columns.values()
    ]
    row_blocks = [
        dict(zip(columns, pieces, strict=True)) for pieces in zip(*blocks_by_column, strict=True)
    ]
    client = current_client()
    n_threads = n_cores() if client is None else max(sum(client.nthreads().values()), 1)
    batch_size = 2 * n_threads
    for start in range(0, len(row_blocks), batch_size):
        report_stage("writing the blocks", start, len(row_blocks))
        with using_cluster(), gating_local_tasks():
            computed = dask.compute(*row_blocks[start : start + batch_size])
        yield from computed

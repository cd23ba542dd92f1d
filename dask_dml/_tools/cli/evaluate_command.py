"""The command `dask dml evaluate`."""

from __future__ import annotations

import ast
from contextlib import suppress

import click
from sklearn.base import BaseEstimator

from dask_dml._data.inputs.rows import open_rows
from dask_dml._tools.cli.common import (
    cluster_options,
    output_options,
    print_result,
    stores_argument,
    use_cluster,
)
from dask_dml._tools.cli.inputs import open_inputs
from dask_dml._tools.cli.on_mismatch import load_with_on_mismatch, on_mismatch_option
from dask_dml.metrics._evaluate import evaluate
from dask_dml.metrics._labels import Label
from dask_dml.metrics._outputs import describe_outputs

pos_label_option = click.option(
    "--pos-label",
    metavar="CLASS",
    help="For two classes, the one to which precision and recall refer; by default that of the "
    "model's threshold, or the one that the labels imply, such as 1 or yes.",
)


def parse_pos_label(text: str | None, model: BaseEstimator) -> Label | None:
    """Return the class that --pos-label names, which may be a number or a Boolean."""
    if text is None:
        return None
    label: Label = text
    classes = describe_outputs(model).classes
    if classes is not None and not isinstance(classes[0], str):
        with suppress(ValueError, SyntaxError):
            label = ast.literal_eval(text.capitalize())  # "true" becomes True.
    try:
        # This second call checks the label against the classes.
        return describe_outputs(model, label).pos_label
    except ValueError as error:
        raise click.UsageError(str(error).replace("pos_label=", "--pos-label ", 1)) from error


@click.command("evaluate")
@click.argument("model")
@stores_argument
@cluster_options
@click.option("--target", metavar="COLUMN", help="Target column, if the input is files.")
@pos_label_option
@on_mismatch_option
@output_options
def evaluate_command(
    model: str,
    stores: tuple[str, ...],
    target: str | None,
    pos_label: str | None,
    on_mismatch: str | None,
) -> None:
    """Evaluate a model on a dataset or on files with a known target.

    Classification metrics include log loss, accuracy, F1 and, for two classes, ROC AUC. Regression
    metrics include R2, RMSE and mean absolute error, or the pinball loss and the coverage for a
    quantile. The dataset's sample weights are used.
    """
    fitted = load_with_on_mismatch(model, on_mismatch)
    label = parse_pos_label(pos_label, fitted)
    use_cluster()
    X, y = open_inputs(stores, target, fitted=fitted)
    metrics = evaluate(fitted, X, y, pos_label=label)
    _, weight = open_rows(X, y).target_and_weight(fitted)
    result: dict[str, object] = {**metrics, "weighted": weight is not None}
    outputs = describe_outputs(fitted, label)
    if outputs.pos_label is not None and not outputs.is_positive_open:
        result["pos_label"] = str(outputs.pos_label)
    print_result(result)

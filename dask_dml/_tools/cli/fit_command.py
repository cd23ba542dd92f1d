"""The options of `dask dml fit`. Its work is in `fitting`, so that the help needs no models."""

from __future__ import annotations

from typing import Any

import click

from dask_dml._tools.cli.common import (
    Command,
    cluster_options,
    columns_option,
    output_options,
    overwrite_option,
    stores_argument,
)

_POSITIVE = click.FloatRange(min=0.0, min_open=True)
_NOT_NEGATIVE = click.FloatRange(min=0.0)
_FRACTION = click.FloatRange(0.0, 1.0)
# Options of `fit` that only some estimators accept, as {parameter: (option type, help text)}.
PARAMETERS: dict[str, tuple[click.ParamType[Any], str]] = {
    "C": (_POSITIVE, "Inverse regularization strength of classifiers and linear-svr, usually 1."),
    "alpha": (_NOT_NEGATIVE, "Regularization strength; for logistic-regression, it is 1 / C."),
    "l1_ratio": (_FRACTION, "Fraction of the L1 norm in the elastic net penalty."),
    "quantile": (_FRACTION, "Quantile that quantile-regression predicts; by default the median."),
    "power": (click.FLOAT, "Variance power for tweedie-regression."),
    "epsilon": (
        _NOT_NEGATIVE,
        "Error size up to which linear-svr ignores errors and huber-regression squares them.",
    ),
    "class_weight": (click.Choice(["balanced"]), "Weight classes inversely to their frequency."),
}
# Options of `fit` for the `TableVectorizer` that turns the columns of files into features.
VECTORIZER_OPTIONS: dict[str, dict[str, Any]] = {
    "min_frequency": {
        "type": click.IntRange(min=1),
        "help": "Minimum number of rows for a category to get its own feature; by default 2 to 50.",
    },
    "max_categories": {
        "type": click.IntRange(min=1),
        "help": "Maximum number of categories per column; by default 1000.",
    },
    "text": {
        "type": click.Choice(["words", "drop", "hash"]),
        "help": "Free text gets the target means of its words by default; or drop or hash it.",
    },
    "fold_by": {
        "metavar": "COLUMN",
        "help": "Column whose groups or weeks share a fold of the target means, or None.",
    },
    "groups": {"metavar": "COLUMN", "help": "Predictions are for new values of this column."},
    "time": {"metavar": "COLUMN", "help": "Predictions are for later times of this column."},
    "splines": {"is_flag": True, "help": "Bin numbers and times, for non-linear effects."},
    "interactions": {"is_flag": True, "help": "Add features for pairs of columns that interact."},
    "on_mismatch": {
        "type": click.Choice(["auto", "raise", "warn"]),
        "help": "What to do if new files do not match these; auto refuses unusable columns.",
    },
}


def parameter_options(command: Command) -> Command:
    """Add a command-line option for each entry of `PARAMETERS` and `VECTORIZER_OPTIONS`."""
    # Like decorators, the options are applied in the reverse of their order in the help.
    for name, settings in reversed(VECTORIZER_OPTIONS.items()):
        command = click.option(f"--{name.replace('_', '-')}", **settings)(command)
    for name, (kind, meaning) in reversed(PARAMETERS.items()):
        option = f"--{name.replace('_', '-')}"
        command = click.option(option, name, type=kind, help=meaning)(command)
    return command


@click.command("fit")
@click.option(
    "--target", metavar="COLUMN", help="Column to predict, if the input is CSV or Parquet."
)
@click.option(
    "--model",
    metavar="STORE",
    help="Output path for the fitted model. With --detach, a folder or URL that the workers write; "
    "the same command continues an interrupted job from there.",
)
@click.option(
    "--estimator",
    metavar="NAME",
    help="classifier or regressor for the boosted trees of tabular_pipeline, or a class from this "
    "package, such as LogisticRegression or Ridge. By default, the target decides.",
)
@columns_option("--drop", "Column of the input files to exclude.")
@columns_option("--categorical", "Column of the input files whose numbers are categories or ids.")
@click.option(
    "--set",
    "settings",
    multiple=True,
    metavar="NAME=VALUE",
    help="Any parameter of the class, such as max_leaf_nodes=63. Repeatable.",
)
@cluster_options
@overwrite_option
@output_options
@click.option(
    "--missing",
    type=click.Choice(["error", "drop"]),
    default="error",
    help="If rows of the input files have no target: raise an error, or drop them.",
)
@click.option("--sample-weight", metavar="COLUMN", help="Column with the weight of each row.")
@click.option(
    "--encode",
    multiple=True,
    metavar="COLUMN=KIND",
    help="How to encode a column, such as number, category, date, text or drop. Repeatable.",
)
@click.option(
    "--checkpoint",
    metavar="PATH",
    help="Path or URL for checkpoints; after an interruption the same command resumes the fit.",
)
@click.option(
    "--detach",
    is_flag=True,
    help="Start the fit on the cluster at --scheduler, and return at once; see `dask dml attach`.",
)
@click.option(
    "--name", metavar="NAME", help="Name of the detached fit; by default a generated one."
)
@parameter_options
@click.option(
    "--tol",
    type=_POSITIVE,
    help="Tolerance for the relative gap, (objective - optimum) / objective. By default 1e-8.",
)
@click.option("--max-iter", type=click.IntRange(min=1), help="Iteration limit.")
@click.option("--solver", metavar="NAME", help="Solver, such as newton or lbfgs; by default auto.")
@click.option(
    "--no-intercept",
    "fit_intercept",
    is_flag=True,
    callback=lambda context, option, is_given: False if is_given else None,
    help="Do not fit an intercept.",
)
@stores_argument
def fit_command(**options: Any) -> None:
    """Fit a model on a dataset or on files, and save it.

    The default model is boosted trees: a classifier if the target is text or has up to ten whole
    numbers, and otherwise a regressor. It is linear for parties, or with an option such as --C.

    Several stores are treated as parties that hold different columns of the same rows, and are
    joined by id. CSV and Parquet files may have columns of any type. The columns are converted to
    features automatically, and the saved model applies the same conversion when it predicts.
    """
    from dask_dml._tools.cli.fitting import fit_and_save

    # Options that were not given are None, or False for a vectorizer's flag, and are left out.
    of_vectorizer = {name: options.pop(name) for name in VECTORIZER_OPTIONS}
    fit_and_save({name: value for name, value in of_vectorizer.items() if value}, **options)

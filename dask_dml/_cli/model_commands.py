"""The `dask dml` commands for models: demo, split, fit, predict and evaluate."""

from __future__ import annotations

import ast
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import click
import dask
import numpy as np
import pandas as pd
from sklearn.base import BaseEstimator, is_classifier
from sklearn.pipeline import Pipeline, make_pipeline

from dask_dml import ensemble, linear_model, open_dataset
from dask_dml._base.persistence import load_model, save
from dask_dml._base.runtime import default_runtime
from dask_dml._cli.common import (
    Command,
    check_output_free,
    cluster_options,
    columns_option,
    get_option,
    json_option,
    overwrite_option,
    print_result,
    print_status,
    shared_option,
    use_cluster,
)
from dask_dml._cli.prediction_files import WRITERS, prediction_frame, write_frames
from dask_dml._compat.distributed import fetch_workers
from dask_dml._data.compute import compute
from dask_dml._data.dask_frames import EncodedRows, is_dask_frame
from dask_dml._data.dataset import Dataset, count_target_numbers
from dask_dml._data.indexing import DatasetRows
from dask_dml._data.inputs import open_rows
from dask_dml._data.io.read_frame import (
    are_table_files,
    check_frame_free,
    open_for_model,
    read_frame,
    write_frame,
)
from dask_dml._data.io.write_dataset import write_dataset
from dask_dml._data.parties.federated_dataset import OwnedDataset, require_target
from dask_dml._data.targets import count_numbers
from dask_dml._data.zarr.archive import check_model_free
from dask_dml._data.zarr.locations import resolve_location
from dask_dml._data.zarr.overwrite import check_free
from dask_dml._engine.loop import Event, FitStarted, RoundEnded
from dask_dml._jobs.api import submit
from dask_dml._monitoring.history import History
from dask_dml._supervision.client import current_client
from dask_dml._supervision.scope import using_cluster
from dask_dml._utils.config import shows_progress_bars
from dask_dml._utils.paths import without_secrets
from dask_dml._utils.pipelines import is_wrapper, iter_steps, walk_steps
from dask_dml._utils.resources import n_cores
from dask_dml.ensemble._base import TreeEstimator
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model._base import OWN_SOLVERS
from dask_dml.metrics._evaluate import evaluate
from dask_dml.metrics._labels import Label
from dask_dml.metrics._outputs import describe_outputs
from dask_dml.model_selection import train_test_split
from dask_dml.preprocessing import TableVectorizer
from dask_dml.wrappers import ParallelPostFit

# `--estimator` looks for supervised estimators in these packages.
_PACKAGES = (linear_model, ensemble)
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
        "type": click.Choice(["drop", "hash"]),
        "help": "Drop free text, which is the default, or hash its words.",
    },
    "splines": {"is_flag": True, "help": "Bin numbers and times, for non-linear effects."},
    "interactions": {"is_flag": True, "help": "Add features for pairs of columns that interact."},
    "on_mismatch": {
        "type": click.Choice(["warn", "raise"]),
        "help": "What the model does if new files do not match these; by default it warns.",
    },
}
# A classifier rejects a numeric target with more distinct values than this. For speed, the values
# are counted only in a sample of a dataset, or in the first partition if the input is files.
_MAX_CLASSES = 100


def stores_argument(command: Command) -> Command:
    """Add the STORE... argument and the --owner and --key options to a command.

    STORE... may be table files, one Zarr store, or one store for each of several parties.
    """
    key = "File with a secret shared by the parties; ids are then compared as keyed hashes."
    owner = "Party that owns a STORE; only its workers read it. Give one per store, in order."
    command = shared_option("--key", type=click.File("rb"), metavar="FILE", help=key)(command)
    command = shared_option("--owner", multiple=True, metavar="NAME", help=owner)(command)
    return click.argument("stores", nargs=-1, required=True, metavar="STORE...")(command)


def open_stores(stores: tuple[str, ...]) -> Dataset | OwnedDataset:
    """Open the STORE... arguments as one dataset; several stores are joined by row id."""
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
    fitted: Any = None,
) -> tuple[Any, Any]:
    """Open the inputs. Return (X, y) for table files, or (dataset, None) for Zarr stores.

    A dataset already contains its target. If a ``fitted`` model is given, files are parsed in the
    same way as its training data.
    """
    if not are_table_files(stores):
        return open_stores(stores), None
    if target is None:
        raise click.UsageError(f"{stores[0]} is a table: name the column to predict with --target")
    frame = open_for_model(fitted, list(stores)).frame
    require_columns(frame, "--target", [target])
    require_columns(frame, "--drop", drop)
    if missing == "drop":
        has_target = frame[target].notnull()
        n_missing = int(compute((~has_target).sum())[0])
        if n_missing:
            print_status(f"dropped {n_missing:,} rows with a missing target")
            frame = frame[has_target]
    y = frame[target]
    if missing == "error":
        y = y.map_partitions(_refuse_missing, meta=y._meta)
    return frame.drop(columns=[target, *drop]), y


def require_columns(frame: Any, option: str, names: Sequence[str]) -> None:
    """Raise a usage error if an option names a column that the files do not have."""
    if unknown := [name for name in names if name not in frame.columns]:
        raise click.UsageError(
            f"{option} {unknown[0]}: there is no such column; the columns are "
            f"{', '.join(map(str, frame.columns[:30]))}"
        )


def _refuse_missing(y: pd.Series[Any]) -> pd.Series[Any]:
    """Raise an error if any target is missing.

    Before the message is printed, `one_line` replaces ``missing='drop'`` with ``--missing drop``.
    """
    if n_missing := int(y.isna().sum()):
        raise DataError(
            f"the target {y.name!r} has {n_missing:,} missing labels in one partition: "
            "drop those rows with missing='drop'"
        )
    return y


@click.command("split")
@click.argument("sources", nargs=-1, required=True, metavar="SOURCE...")
@click.option("--train", required=True, metavar="PATH", help="Output path for the training set.")
@click.option("--test", required=True, metavar="PATH", help="Output path for the test set.")
@click.option("--test-size", type=_FRACTION, default=0.25, help="Fraction of rows in the test set.")
@click.option("--stratify", metavar="COLUMN", help="Column to stratify the split by.")
@click.option("--groups", metavar="COLUMN", help="Column of group labels; groups are never split.")
@click.option("--time", metavar="COLUMN", help="Time column; the latest rows become the test set.")
@click.option("--seed", type=int, default=0, help="Random seed, for a reproducible split.")
@columns_option("--as-text", "Column of ids or codes, such as 1.10, that must not become numbers.")
@cluster_options
@overwrite_option
@json_option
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
    """
    use_cluster()
    source: Any = sources[0]
    if are_table_files(list(sources)):
        source = read_frame(list(sources), dtype=dict.fromkeys(as_text, str) or None)
    elif as_text:
        raise click.UsageError(f"--as-text is for files, but {source} is a dataset: leave it out")
    parts = train_test_split(source, random_state=seed, **rules)
    # Both are checked first, so that a refusal does not leave the halves of two different splits.
    for location, rows in zip((train, test), parts, strict=True):
        if isinstance(rows, DatasetRows):
            check_free(resolve_location(location), overwrite, "dataset")
        else:
            check_frame_free(location, overwrite)
    counts = {}
    for name, location, rows in zip(("train", "test"), (train, test), parts, strict=True):
        if isinstance(rows, DatasetRows):
            counts[f"{name}_rows"] = _write_rows(location, rows, overwrite)
        else:
            write_frame(rows, location, overwrite)
            counts[f"{name}_rows"] = len(read_frame(location))
    print_result({"train": train, "test": test, **counts})


def _write_rows(location: str, rows: DatasetRows, overwrite: bool) -> int:
    is_flattened = len(rows.sample_shape) > 1
    write_dataset(
        location,
        rows.X.reshape(-1, *rows.sample_shape) if is_flattened else rows.X,
        rows.y,
        feature_names=rows.feature_names,
        sample_weight=rows.sample_weight,
        target=rows.dataset.target,
        overwrite=overwrite,
    )
    return rows.n_rows


@click.command("demo")
@click.option(
    "--directory",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path("demo-output"),
    help="Output folder for the data, model and plot; files of an earlier demo are overwritten.",
)
@click.option(
    "--days",
    type=click.IntRange(min=5, max=365),
    help="Use only this many days from the start of the year, for a quick run.",
)
@json_option
def demo_command(directory: Path, days: int | None) -> None:
    """Train on the New York flights of 2013, and kill a worker during the fit.

    Requires the example data and matplotlib: pip install 'dask-dml[examples]'.
    """
    from dask_dml._cli import demo

    print_result(demo.run(directory, days, print_status))


def parameter_options(command: Command) -> Command:
    """Add a command-line option for each entry of `PARAMETERS` and `VECTORIZER_OPTIONS`."""
    for name, settings in reversed(VECTORIZER_OPTIONS.items()):
        command = click.option(f"--{name.replace('_', '-')}", **settings)(command)
    for name, (kind, meaning) in reversed(PARAMETERS.items()):
        option = f"--{name.replace('_', '-')}"
        command = click.option(option, name, type=kind, help=meaning)(command)
    return command


def _get_estimator_class(name: str) -> Any:
    """Look up an estimator class by its name, or by an alias such as linear-regression."""

    def plain(name: str) -> str:
        return name.lower().replace("-", "").replace("regression", "regressor")

    classes = {n: package for package in _PACKAGES for n in package.__all__ if n[0].isupper()}
    for known, package in classes.items():
        if plain(known) == plain(name):
            return getattr(package, known)
    raise click.UsageError(f"--estimator {name}: unknown name; use one of {', '.join(classes)}")


def _read_settings(estimator_class: Any, settings: Sequence[str]) -> dict[str, Any]:
    """Parse the NAME=VALUE strings of `--set`, and validate the parameter names."""
    parsed = dict[str, Any]()
    known = estimator_class().get_params().keys() - {"runtime", "callbacks", "checkpoint"}
    for setting in settings:
        name, equals, text = setting.partition("=")
        if not equals or name not in known:
            raise click.UsageError(
                f"--set {setting}: use NAME=VALUE with a parameter of {estimator_class.__name__}, "
                f"which has {', '.join(sorted(known))}"
            )
        parsed[name] = text
        # The value stays a string unless it can be parsed. `literal_eval` runs last so that
        # integers stay integers; `float` is needed for values such as "inf".
        for read in (float, ast.literal_eval):
            with suppress(ValueError, SyntaxError):
                parsed[name] = read(text)
    return parsed


@click.command("fit")
@stores_argument
@click.option(
    "--model",
    metavar="STORE",
    help="Output path for the fitted model. With --detach, a folder or URL that the workers write; "
    "the same command continues an interrupted job from there.",
)
@click.option(
    "--detach",
    is_flag=True,
    help="Start the fit on the cluster at --scheduler, and return at once; see `dask dml attach`.",
)
@click.option(
    "--name", metavar="NAME", help="Name of the detached fit; by default a generated one."
)
@click.option(
    "--estimator",
    metavar="NAME",
    default="logistic-regression",
    help="Estimator class from this package, such as Ridge or HistGradientBoostingClassifier.",
)
@parameter_options
@click.option(
    "--tol",
    type=_POSITIVE,
    help="Tolerance for the relative gap, (objective - optimum) / objective. By default 1e-8.",
)
@click.option("--max-iter", type=click.IntRange(min=1), help="Iteration limit, usually 100.")
@click.option("--solver", type=click.Choice(OWN_SOLVERS), help="Solver to use; by default auto.")
@click.option(
    "--set",
    "settings",
    multiple=True,
    metavar="NAME=VALUE",
    help="Any parameter of the class, such as max_leaf_nodes=63. Repeatable.",
)
@click.option(
    "--no-intercept",
    "fit_intercept",
    is_flag=True,
    callback=lambda *given: False if given[-1] else None,
    help="Do not fit an intercept.",
)
@click.option(
    "--checkpoint",
    metavar="PATH",
    help="Path or URL for checkpoints; after an interruption the same command resumes the fit.",
)
@cluster_options
@click.option(
    "--target", metavar="COLUMN", help="Column to predict, if the input is CSV or Parquet."
)
@columns_option("--drop", "Column of the input files to exclude.")
@click.option(
    "--missing",
    type=click.Choice(["error", "drop"]),
    default="error",
    help="If rows of the input files have no target: raise an error, or drop them.",
)
@overwrite_option
@json_option
def fit_command(
    stores: tuple[str, ...],
    model: str | None,
    detach: bool,
    name: str | None,
    estimator: str,
    settings: tuple[str, ...],
    target: str | None,
    drop: tuple[str, ...],
    missing: str,
    overwrite: bool,
    **parameters: Any,
) -> None:
    """Fit a model on a dataset or on files, and save it.

    Several stores are treated as parties that hold different columns of the same rows, and are
    joined by id. CSV and Parquet files may have columns of any type. The columns are converted to
    features automatically, and the saved model applies the same conversion when it predicts.
    """
    if detach and get_option("scheduler") is None:
        raise click.UsageError("--detach needs --scheduler, a cluster that outlives this command")
    if detach and overwrite:
        raise click.UsageError(
            "--overwrite does not go with --detach, because a job continues what it finds at "
            "--model: to start again, remove that folder or choose another"
        )
    if detach and get_option("owner"):
        raise IncompatibleError(
            "--detach runs the fit on a worker, which would see the sums of all parties: leave it "
            "out for data with an --owner"
        )
    if not detach and (model is None or name is not None):
        raise click.UsageError("give --model to save the model, or --detach to --name the fit")
    encoding = {key: value for key in VECTORIZER_OPTIONS if (value := parameters.pop(key))}
    given = {option: value for option, value in parameters.items() if value is not None}
    kind = _get_estimator_class(estimator)
    options = {each.name: each.opts[0] for each in click.get_current_context().command.params}
    for option in given.keys() - kind().get_params().keys():
        raise click.UsageError(f"{options[option]} is not an option of {estimator}")
    if encoding and not are_table_files(stores):
        raise click.UsageError(
            f"{options[next(iter(encoding))]} is for CSV and Parquet files, but a dataset already "
            "has its features: leave it out"
        )
    for option in encoding.keys() & {"splines", "interactions"}:
        if issubclass(kind, TreeEstimator):
            raise click.UsageError(f"--{option} is for linear models, and trees do not need it")
    given |= _read_settings(kind, settings)
    if not detach:
        check_model_free(model, overwrite)
    fitted = kind(**given, callbacks=[_print_progress])
    client = use_cluster()
    # A job may wait for its first worker for hours, and this command must not wait with it.
    reads_locally = detach and client is not None and not fetch_workers(client)
    if reads_locally:
        print_status("the cluster has no worker yet, so this process checks the input")
    with dask.config.set({"scheduler": "threads"} if reads_locally else {}):
        X, y = open_inputs(stores, target, drop, missing)
        if is_classifier(fitted):
            _check_classes(X, y)
    table = TableVectorizer(for_trees=isinstance(fitted, TreeEstimator), **encoding)
    whole: Any = fitted if y is None else make_pipeline(table, fitted)
    if detach:
        job = submit(whole, X, y, name=name, output=model)
        print_result({"job": job.name} | ({} if job.output is None else {"model": job.output}))
        return
    started = time.perf_counter()
    whole.fit(X, y)
    elapsed_s = time.perf_counter() - started
    save(whole, model, overwrite=overwrite)
    summary = describe_fit(whole) | {"estimator": estimator, "seconds": round(elapsed_s, 3)}
    print_result({"model": without_secrets(model), **summary})


def describe_fit(model: BaseEstimator) -> dict[str, object]:
    """Describe the fit of a model's last step, with None for what that step does not record.

    Transformers, loaded models and the estimators of other libraries have no history.
    """
    *_, fitted = iter_steps(model)
    summary: dict[str, object] = {
        "estimator": type(fitted).__name__,
        "stopped": None,
        "objective": None,
        "gap": getattr(fitted, "gap_", None),
        "rounds": None,
        "passes": getattr(fitted, "n_passes_", None),
        "seconds": None,
        "n_rows": None,
        "n_features": getattr(fitted, "n_features_in_", None),
        "classes": getattr(fitted, "classes_", None),
        "faults": None,
    }
    if not isinstance(getattr(fitted, "_history", None), History):
        return summary
    fit = fitted._history.describe()
    rounds = fitted.history_
    return summary | {
        "stopped": fit["reason"],
        "objective": None if rounds.empty else rounds["objective"].iloc[-1],
        "rounds": len(rounds),
        "seconds": round(float(rounds["seconds"].sum()), 3),
        "n_rows": fit["n_rows"],
        "faults": fitted.faults_.astype({"when": str}).to_dict("records"),
    }


def _print_progress(event: Event) -> None:
    """Print a progress line for each round of a fit, unless a progress bar is shown."""
    if shows_progress_bars():
        return
    if isinstance(event, FitStarted):
        run = event.run
        print_status(f"{run.solver}: {run.n_rows:,} rows in {run.n_blocks} blocks")
    elif isinstance(event, RoundEnded):
        faults = "".join(f", {fault.kind}" for fault in event.result.faults)
        measures = {"validation": event.validation_loss, "gap": event.gap}
        known = "".join(f", {name} {v:.4g}" for name, v in measures.items() if not np.isnan(v))
        print_status(
            f"round {event.round}: objective {event.objective:.10g}{known}, "
            f"{event.result.seconds:.2f} s{faults}"
        )


def _check_classes(X: Any, y: Any) -> None:
    """Raise a usage error if a classifier's target is numeric with too many distinct values."""
    if y is not None:
        name = y.name
        n_values = count_numbers(compute(y.partitions[0])[0].dropna())
    else:
        require_target(X)
        name = X.target or "y"
        dataset = X.target_party.dataset if isinstance(X, OwnedDataset) else X
        if dataset.owner is None:
            n_values = count_target_numbers(dataset)
        else:
            reader = default_runtime().place(X.parties).reader
            n_values = reader.run(dataset.owner, count_target_numbers, dataset)
    if n_values > _MAX_CLASSES:
        raise click.UsageError(
            f"the target {name!r} is numeric with at least {n_values:,} distinct values, too many "
            "for classification: use --estimator ridge or another regressor, or convert the values "
            "to strings if they really are classes"
        )


def _parse_out(value: str) -> str:
    if Path(value).suffix.lower() not in WRITERS:
        raise click.BadParameter(f"{value} must end in {', '.join(WRITERS)}")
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
@columns_option("--keep", "Column of the input files to copy to the output unchanged.")
@click.option(
    "--on-mismatch",
    type=click.Choice(["warn", "raise"]),
    help="What to do if files do not match the training data; by default the model's setting.",
)
@cluster_options
@overwrite_option
@json_option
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
    """
    fitted = load_model(model)
    if proba and not is_classifier(fitted):
        raise click.UsageError(
            f"--proba needs a classifier, but {model} holds a {type(fitted).__name__}"
        )
    if on_mismatch is not None:
        vectorizers = [step for step in walk_steps(fitted) if hasattr(step, "on_mismatch")]
        if not vectorizers:
            raise click.UsageError(f"--on-mismatch needs a TableVectorizer, but {model} has none")
        for vectorizer in vectorizers:
            vectorizer.set_params(on_mismatch=on_mismatch)
    check_output_free(out, overwrite)
    use_cluster()
    columns: dict[str, Any] = {}
    if are_table_files(stores):
        rows, parts, read_verbatim = open_for_model(fitted, list(stores))
        require_columns(rows, "--keep", keep)
        if keep:
            read = dask.delayed(partial(read_verbatim, columns=[*dict.fromkeys(keep)]))
            columns["kept"] = [read(dask.delayed(part, traverse=False)) for part in parts]
    elif keep:
        raise click.UsageError(
            "--keep copies columns of CSV or Parquet files, but the input is a dataset: leave it "
            "out, since a dataset's ids are always written"
        )
    else:
        rows = open_stores(stores)
        if rows.ids is not None:
            # A party's ids can be read only on its own workers, where `persist` puts them.
            columns["id"] = rows.ids if rows.parties is None else rows.ids.persist()
    if any(map(is_wrapper, iter_steps(fitted))):
        fitted = ParallelPostFit(fitted)  # scikit-learn's wrappers need each block in memory.
    # Apply the pipeline's transformers up front. Otherwise `predict` and `predict_proba` would each
    # validate the input.
    if isinstance(fitted, Pipeline) and len(fitted) > 1:
        rows = fitted[:-1].transform(rows)
        fitted = fitted[-1]
    rows = _read_once(rows)
    columns["prediction"] = fitted.predict(rows)
    if proba:
        columns["proba"] = fitted.predict_proba(rows)
    if Path(out).suffix.lower() == ".npy":
        only = "proba" if proba else "prediction"
        columns = {only: columns[only]}
    labels = [f"proba_{label}" for label in fitted.classes_] if proba else []
    n_rows = write_frames(out, (prediction_frame(block, labels) for block in _compute(columns)))
    print_result({"predictions": without_secrets(out), "n_rows": n_rows})


def _read_once(rows: Any) -> Any:
    """Optimize the graph now, so that predictions and probabilities share one read of the files."""
    if isinstance(rows, EncodedRows):
        return EncodedRows.of_frame(replace(rows.encoding, frame=_read_once(rows.encoding.frame)))
    if not is_dask_frame(rows):
        return rows
    import dask.dataframe as dd

    return dd.from_delayed(rows.to_delayed(), rows._meta, verify_meta=False)


def _compute(columns: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Compute lazy columns and yield their blocks in order, with only a few in memory at a time."""
    parts = [
        values if isinstance(values, list) else np.ravel(values.to_delayed(optimize_graph=False))
        for values in columns.values()
    ]
    blocks = [dict(zip(columns, block, strict=True)) for block in zip(*parts, strict=True)]
    client = current_client()
    n_threads = n_cores() if client is None else sum(client.nthreads().values()) or 1
    with click.progressbar(length=len(blocks), label="predicting", file=sys.stderr) as bar:
        for start in range(0, len(blocks), 2 * n_threads):
            with using_cluster():
                computed = dask.compute(*blocks[start : start + 2 * n_threads])
            for block in computed:
                yield block
                bar.update(1)


pos_label_option = click.option(
    "--pos-label",
    metavar="CLASS",
    help="For two classes, the one to which precision and recall refer; by default that of the "
    "model's threshold, or else the greater label.",
)


def parse_pos_label(text: str | None, model: BaseEstimator) -> Label | None:
    """Return the class that --pos-label names, which may be a number or a Boolean."""
    if text is None:
        return None
    label: Label = text
    classes = describe_outputs(model).classes
    if classes is not None and not isinstance(classes[0], str):
        with suppress(ValueError, SyntaxError):
            label = ast.literal_eval(text.capitalize())
    try:
        return describe_outputs(model, label).pos_label
    except ValueError as error:
        raise click.UsageError(str(error).replace("pos_label=", "--pos-label ", 1)) from error


@click.command("evaluate")
@click.argument("model")
@stores_argument
@cluster_options
@click.option("--target", metavar="COLUMN", help="Target column, if the input is files.")
@pos_label_option
@json_option
def evaluate_command(
    model: str, stores: tuple[str, ...], target: str | None, pos_label: str | None
) -> None:
    """Evaluate a model on a dataset or on files with a known target.

    Classification metrics include log loss, accuracy, F1 and, for two classes, ROC AUC. Regression
    metrics include R2, RMSE and mean absolute error, or the pinball loss and the coverage for a
    quantile. The dataset's sample weights are used.
    """
    fitted = load_model(model)
    label = parse_pos_label(pos_label, fitted)
    use_cluster()
    X, y = open_inputs(stores, target, fitted=fitted)
    metrics = evaluate(fitted, X, y, pos_label=label)
    _, weight = open_rows(X, y).target_and_weight(fitted)
    result: dict[str, object] = {**metrics, "weighted": weight is not None}
    if (positive := describe_outputs(fitted, label).pos_label) is not None:
        result["pos_label"] = str(positive)
    print_result(result)

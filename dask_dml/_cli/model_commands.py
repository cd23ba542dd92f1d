"""The commands of `dask dml` on models and their rows: demo, split, fit, predict, evaluate."""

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
from sklearn.base import is_classifier
from sklearn.pipeline import Pipeline, make_pipeline

from dask_dml import ensemble, linear_model, open_dataset
from dask_dml._base.persistence import load_model, save
from dask_dml._cli.common import (
    Command,
    cluster_options,
    columns_option,
    json_option,
    overwrite_option,
    print_result,
    say,
    shared_option,
    use_cluster,
    value_of,
)
from dask_dml._data.dask_collections import EncodedRows, is_dask_frame
from dask_dml._data.dataset import Dataset
from dask_dml._data.indexing import DatasetRows
from dask_dml._data.io.read_frame import are_table_files, open_for, read_frame, write_frame
from dask_dml._data.io.write_dataset import write_dataset
from dask_dml._data.parties.federated_dataset import OwnedDataset, require_target
from dask_dml._data.zarr.locations import find_place
from dask_dml._data.zarr.store import check_free
from dask_dml._distributed.client import current_client
from dask_dml._engine.loop import Event, FitStarted, RoundEnded
from dask_dml._monitoring.history import History
from dask_dml._utils.config import shows_progress_bars
from dask_dml._utils.display import WRITERS, prediction_frame, write_frames
from dask_dml._utils.resources import n_cores
from dask_dml.ensemble._base import TreeEstimator
from dask_dml.errors import DataError, StoreExistsError
from dask_dml.linear_model._base import OWN_SOLVERS
from dask_dml.metrics._evaluate import measure, score_rows, walk_steps
from dask_dml.model_selection import train_test_split
from dask_dml.preprocessing import TableVectorizer

# Packages with estimators that predict a target.
_PACKAGES = (linear_model, ensemble)
_POSITIVE = click.FloatRange(min=0.0, min_open=True)
_NOT_NEGATIVE = click.FloatRange(min=0.0)
_SHARE = click.FloatRange(0.0, 1.0)
# Parameters that only some estimators have, with their type and meaning.
PARAMETERS: dict[str, tuple[click.ParamType[Any], str]] = {
    "C": (_POSITIVE, "Inverse strength of the penalty of classifiers and linear-svr, usually 1."),
    "alpha": (_NOT_NEGATIVE, "Strength of the penalty of regressions."),
    "l1_ratio": (_SHARE, "Share of the L1 norm in the penalty."),
    "quantile": (_SHARE, "Quantile that quantile-regression predicts; by default the median."),
    "power": (click.FLOAT, "Power of the variance, for tweedie-regression."),
    "epsilon": (_NOT_NEGATIVE, "Errors that linear-svr ignores, and huber-regression squares."),
    "class_weight": (click.Choice(["balanced"]), "Weight classes inversely to their frequency."),
}
# A target with more distinct numbers than this is no target of a classifier. They are counted in a
# sample, or in the first part of files.
_MOST_CLASSES = 100


def stores_argument(command: Command) -> Command:
    """Add an argument for files, a store, or the stores of several owners with their options."""
    key = "A secret of the owners: ids are then compared as keyed hashes."
    owner = "Owner of a STORE, whose own workers alone then read it. One for each store, in order."
    command = shared_option("--key", type=click.File("rb"), metavar="FILE", help=key)(command)
    command = shared_option("--owner", multiple=True, metavar="NAME", help=owner)(command)
    return click.argument("stores", nargs=-1, required=True, metavar="STORE...")(command)


def open_stores(stores: tuple[str, ...]) -> Dataset | OwnedDataset:
    """Open the dataset that `stores_argument` names."""
    owners, key_file = value_of("owner"), value_of("key")
    if len(stores) == 1 and not owners and key_file is None:
        return open_dataset(stores[0])
    key = None if key_file is None else key_file.read().strip()
    return open_dataset(stores, join="id", owners=owners or None, key=key)


def open_rows(
    stores: tuple[str, ...],
    target: str | None,
    drop: Sequence[str] = (),
    missing: str = "drop",
    fitted: Any = None,
) -> tuple[Any, Any]:
    """Open files as features and a target, or stores as a dataset, which has its own target.

    Given a ``fitted`` model, files are parsed in the same way as its training data.
    """
    if not are_table_files(stores):
        return open_stores(stores), None
    if target is None:
        raise click.UsageError(f"{stores[0]} is a table: name the column to predict with --target")
    frame = open_for(fitted, list(stores)).frame
    require_columns(frame, "--target", [target])
    require_columns(frame, "--drop", drop)
    if missing == "drop":
        has_target = frame[target].notnull()
        n_missing = int((~has_target).sum().compute())
        if n_missing:
            say(f"{n_missing:,} rows without a target are left out")
            frame = frame[has_target]
    y = frame[target]
    if missing == "error":
        y = y.map_partitions(_refuse_missing, meta=y._meta)
    return frame.drop(columns=[target, *drop]), y


def require_columns(frame: Any, option: str, names: Sequence[str]) -> None:
    """Refuse an option that names columns which files do not have."""
    if unknown := [name for name in names if name not in frame.columns]:
        raise click.UsageError(
            f"{option} {unknown[0]}: there is no such column; the columns are "
            f"{', '.join(map(str, frame.columns[:30]))}"
        )


def _refuse_missing(y: pd.Series[Any]) -> pd.Series[Any]:
    """Refuse rows without a target; `one_line` names the option that leaves them out."""
    if n_missing := int(y.isna().sum()):
        raise DataError(
            f"the target {y.name!r} has {n_missing:,} missing labels in a part of the files: leave "
            "out the rows without a target with missing='drop'"
        )
    return y


@click.command("split")
@click.argument("sources", nargs=-1, required=True, metavar="SOURCE...")
@click.option("--train", required=True, metavar="PLACE", help="Where the training rows go.")
@click.option("--test", required=True, metavar="PLACE", help="Where the test rows go.")
@click.option("--test-size", type=_SHARE, default=0.25, help="Share of the test rows.")
@click.option("--stratify", metavar="COLUMN", help="Column whose values have equal shares in both.")
@click.option("--groups", metavar="COLUMN", help="Column whose equal values stay together.")
@click.option("--time", metavar="COLUMN", help="Column by whose order the last rows are for tests.")
@click.option("--seed", type=int, default=0, help="Equal seeds split alike.")
@cluster_options
@overwrite_option
@json_option
def split_command(
    sources: tuple[str, ...], train: str, test: str, overwrite: bool, seed: int, **rules: Any
) -> None:
    """Split files or a dataset into rows to train on and rows to test on.

    Files become folders of Parquet files, and a dataset becomes two datasets.
    """
    use_cluster()
    source = list(sources) if are_table_files(list(sources)) else sources[0]
    parts = train_test_split(source, random_state=seed, **rules)
    counts = {}
    for name, place, rows in zip(("train", "test"), (train, test), parts, strict=True):
        if isinstance(rows, DatasetRows):
            counts[f"{name}_rows"] = _write_rows(place, rows, overwrite)
        else:
            write_frame(rows, place, overwrite)
            counts[f"{name}_rows"] = len(read_frame(place))
    print_result({"train": train, "test": test, **counts})


def _write_rows(place: str, rows: DatasetRows, overwrite: bool) -> int:
    write_dataset(
        place,
        rows.X,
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
    help="Where datasets, model and picture go; what an earlier demo left there is replaced.",
)
@click.option(
    "--days",
    type=click.IntRange(min=5, max=365),
    help="Use the first days of the year only, for a quick look.",
)
@json_option
def demo_command(directory: Path, days: int | None) -> None:
    """Fit the New York flights of 2013, killing a worker in mid-fit.

    Needs the data and matplotlib: pip install 'dask-dml[examples]'.
    """
    from dask_dml._cli import demo

    print_result(demo.run(directory, days, say))


def parameter_options(command: Command) -> Command:
    """Add an option for each of `PARAMETERS`."""
    for name, (kind, meaning) in reversed(PARAMETERS.items()):
        option = f"--{name.replace('_', '-')}"
        command = click.option(option, name, type=kind, help=meaning)(command)
    return command


def _find_estimator(name: str) -> Any:
    """Find a class by its name, or by one such as linear-regression."""

    def plain(name: str) -> str:
        return name.lower().replace("-", "").replace("regression", "regressor")

    classes = {n: package for package in _PACKAGES for n in package.__all__ if n[0].isupper()}
    for known, package in classes.items():
        if plain(known) == plain(name):
            return getattr(package, known)
    raise click.UsageError(f"--estimator {name}: there is none; use one of {', '.join(classes)}")


def _read_settings(kind: Any, settings: Sequence[str]) -> dict[str, Any]:
    """Read the texts NAME=VALUE of `--set`, and check the names."""
    found = dict[str, Any]()
    known = kind().get_params().keys() - {"runtime", "callbacks", "checkpoint"}
    for setting in settings:
        name, equals, text = setting.partition("=")
        if not equals or name not in known:
            raise click.UsageError(
                f"--set {setting}: use NAME=VALUE with a parameter of {kind.__name__}, which has "
                f"{', '.join(sorted(known))}"
            )
        found[name] = text
        for read in (float, ast.literal_eval):  # the latter knows integers
            with suppress(ValueError, SyntaxError):
                found[name] = read(text)
    return found


@click.command("fit")
@stores_argument
@click.option("--model", required=True, metavar="STORE", help="Where the fitted model goes.")
@click.option(
    "--estimator",
    metavar="NAME",
    default="logistic-regression",
    help="Kind of model: a class of the package, such as Ridge or HistGradientBoostingClassifier.",
)
@parameter_options
@click.option(
    "--tol",
    type=_POSITIVE,
    help="Relative gap to reach: (objective - optimum) / objective. By default 1e-8.",
)
@click.option("--max-iter", type=click.IntRange(min=1), help="Most iterations, usually 100.")
@click.option("--solver", type=click.Choice(OWN_SOLVERS), help="By default auto.")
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
    help="Fit no intercept.",
)
@click.option(
    "--checkpoint",
    metavar="PLACE",
    help="Path or URL for checkpoints; after an interruption the same command resumes the fit.",
)
@cluster_options
@click.option("--target", metavar="COLUMN", help="Column to predict, if SOURCES are files.")
@columns_option("--drop", "Column of files to leave out.")
@click.option(
    "--missing",
    type=click.Choice(["error", "drop"]),
    default="error",
    help="Refuse rows of files without a target, or leave them out.",
)
@overwrite_option
@json_option
def fit_command(
    stores: tuple[str, ...],
    model: str,
    estimator: str,
    settings: tuple[str, ...],
    target: str | None,
    drop: tuple[str, ...],
    missing: str,
    overwrite: bool,
    **parameters: Any,
) -> None:
    """Fit a model on a dataset or on files, and save it.

    Several stores belong to owners who have different columns of the same rows. The rows are
    matched by id. CSV and Parquet files may have columns of any kind, which the model learns to
    read; it then takes such files to predict.
    """
    given = {name: value for name, value in parameters.items() if value is not None}
    kind = _find_estimator(estimator)
    options = {each.name: each.opts[0] for each in click.get_current_context().command.params}
    for name in given.keys() - kind().get_params().keys():
        raise click.UsageError(f"{options[name]} is not an option of {estimator}")
    given |= _read_settings(kind, settings)
    check_free(find_place(model), overwrite, "model")
    history = History()
    fitted = kind(**given, callbacks=[history, _say_event])
    use_cluster()
    X, y = open_rows(stores, target, drop, missing)
    if is_classifier(fitted):
        _check_classes(X, y)
    table = TableVectorizer(for_trees=isinstance(fitted, TreeEstimator))
    whole: Any = fitted if y is None else make_pipeline(table, fitted)
    started = time.perf_counter()
    whole.fit(X, y)
    seconds = time.perf_counter() - started
    save(whole, model, overwrite=overwrite)
    fit = history.describe()
    print_result(
        {
            "model": model,
            "estimator": estimator,
            "stopped": fit["reason"],
            "objective": fitted.history_["objective"].iloc[-1],
            "gap": getattr(fitted, "gap_", None),
            "rounds": len(fitted.history_),
            "passes": fitted.n_passes_,
            "seconds": round(seconds, 3),
            "n_rows": fit["n_rows"],
            "n_features": fitted.n_features_in_,
            "classes": getattr(fitted, "classes_", None),
            "faults": fitted.faults_.astype({"when": str}).to_dict("records"),
        }
    )


def _say_event(event: Event) -> None:
    """Print the rounds of a fit, if no progress bar shows them."""
    if shows_progress_bars():
        return
    if isinstance(event, FitStarted):
        run = event.run
        say(f"{run.solver}: {run.n_rows:,} rows in {run.n_blocks} blocks")
    elif isinstance(event, RoundEnded):
        faults = "".join(f", {fault.kind}" for fault in event.result.faults)
        measures = {"held-out rows": event.held_out, "gap": event.gap}
        known = "".join(f", {name} {v:.4g}" for name, v in measures.items() if not np.isnan(v))
        say(
            f"round {event.round}: objective {event.objective:.10g}{known}, "
            f"{event.result.seconds:.2f} s{faults}"
        )


def _check_classes(X: Any, y: Any) -> None:
    """Refuse a target with many distinct numbers for a classifier."""
    if y is not None:
        name, some = y.name, y.partitions[0].compute().dropna()
    else:
        dataset = X.of_target.dataset if isinstance(X, OwnedDataset) else X
        require_target(dataset)
        name, some = dataset.target or "y", dataset.sample.y
    values = np.asarray(some)
    n_values = len(np.unique(values)) if values.dtype.kind in "iuf" else 0
    if n_values > _MOST_CLASSES:
        raise click.UsageError(
            f"the target {name!r} is a number with {n_values:,} values or more, too "
            "many for classes: use --estimator ridge or another regression, or make text of them "
            "if they are classes all the same"
        )


def _parse_out(value: str) -> Path:
    if Path(value).suffix.lower() not in WRITERS:
        raise click.BadParameter(f"{value} must end in {', '.join(WRITERS)}")
    return Path(value)


@click.command("predict")
@click.argument("model")
@stores_argument
@click.option(
    "--out",
    required=True,
    metavar="FILE",
    type=_parse_out,
    help="File to write: .csv, .parquet or .npy, told by the suffix.",
)
@click.option("--proba", is_flag=True, help="Also the probability of each class.")
@columns_option("--keep", "Column of files to write beside the predictions, unchanged.")
@click.option(
    "--on-mismatch",
    type=click.Choice(["warn", "raise"]),
    help="What to do if files do not match the training data; by default what the model says.",
)
@cluster_options
@overwrite_option
@json_option
def predict_command(
    model: str,
    stores: tuple[str, ...],
    out: Path,
    proba: bool,
    keep: tuple[str, ...],
    on_mismatch: str | None,
    overwrite: bool,
) -> None:
    """Predict the rows of a dataset or of files, in their order.

    CSV and Parquet have columns id (if the dataset has ids), prediction and, with --proba,
    proba_CLASS for each class. NPY has the predictions, shape (n,), or with --proba the
    probabilities, shape (n, K), in the order of the model's classes.
    """
    fitted = load_model(model)
    if proba and not is_classifier(fitted):
        raise click.UsageError(
            f"--proba needs a classifier, {model} holds a {type(fitted).__name__}"
        )
    if on_mismatch is not None:
        vectorizers = [step for step in walk_steps(fitted) if hasattr(step, "on_mismatch")]
        if not vectorizers:
            raise click.UsageError(f"--on-mismatch needs a TableVectorizer, and {model} has none")
        for vectorizer in vectorizers:
            vectorizer.set_params(on_mismatch=on_mismatch)
    if out.exists() and not overwrite:
        raise StoreExistsError(f"{out} exists: use --overwrite or choose another name")
    use_cluster()
    columns: dict[str, Any] = {}
    if are_table_files(stores):
        rows, parts, read_verbatim = open_for(fitted, list(stores))
        require_columns(rows, "--keep", keep)
        if keep:
            read = dask.delayed(partial(read_verbatim, columns=[*dict.fromkeys(keep)]))
            columns["kept"] = [read(dask.delayed(part, traverse=False)) for part in parts]
    else:
        rows = open_stores(stores)
        if rows.ids is not None:
            columns["id"] = rows.ids
    if isinstance(fitted, Pipeline) and len(fitted) > 1:  # so that rows are checked once
        rows, fitted = fitted[:-1].transform(rows), fitted[-1]
    rows = _read_once(rows)
    columns["prediction"] = fitted.predict(rows)
    if proba:
        columns["proba"] = fitted.predict_proba(rows)
    if out.suffix.lower() == ".npy":
        only = "proba" if proba else "prediction"
        columns = {only: columns[only]}
    labels = [f"proba_{label}" for label in fitted.classes_] if proba else []
    n_rows = write_frames(out, (prediction_frame(block, labels) for block in _compute(columns)))
    print_result({"predictions": str(out), "n_rows": n_rows})


def _read_once(rows: Any) -> Any:
    """Optimise the graph now, so that predictions and probabilities share one read of files."""
    if isinstance(rows, EncodedRows):
        return EncodedRows.of_frame(replace(rows.encoding, frame=_read_once(rows.encoding.frame)))
    if not is_dask_frame(rows):
        return rows
    import dask.dataframe as dd

    return dd.from_delayed(rows.to_delayed(), rows._meta, verify_meta=False)


def _compute(columns: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Compute lazy columns and yield their blocks in order, with a few in memory at a time."""
    parts = [
        values if isinstance(values, list) else np.ravel(values.to_delayed(optimize_graph=False))
        for values in columns.values()
    ]
    blocks = [dict(zip(columns, block, strict=True)) for block in zip(*parts, strict=True)]
    client = current_client()
    n_threads = n_cores() if client is None else sum(client.nthreads().values()) or 1
    with click.progressbar(length=len(blocks), label="predicting", file=sys.stderr) as bar:
        for start in range(0, len(blocks), 2 * n_threads):
            for block in dask.compute(*blocks[start : start + 2 * n_threads]):
                yield block
                bar.update(1)


@click.command("evaluate")
@click.argument("model")
@stores_argument
@cluster_options
@click.option("--target", metavar="COLUMN", help="Column that was predicted, for files.")
@json_option
def evaluate_command(model: str, stores: tuple[str, ...], target: str | None) -> None:
    """Measure a model on a dataset or files with a known target.

    Classifiers have log loss, accuracy, F1 and, for two classes, ROC AUC, among others. Regressors
    have R2 and several mean errors. The sample weights of the dataset count. Targets and scores of
    all rows have to fit into the memory of this process.
    """
    fitted = load_model(model)
    use_cluster()
    scored = score_rows(fitted, *open_rows(stores, target, fitted=fitted))
    print_result(measure(fitted, scored) | {"weighted": scored.sample_weight is not None})

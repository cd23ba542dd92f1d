"""The work of the command `dask dml fit`."""

from __future__ import annotations

import ast
import math
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import product
from typing import Any

import click
import dask
import numpy as np
from sklearn.base import BaseEstimator, is_classifier
from sklearn.pipeline import make_pipeline

from dask_dml import ensemble, linear_model
from dask_dml._cli.common import (
    get_option,
    print_result,
    print_status,
    use_cluster,
    wants_json,
)
from dask_dml._cli.inputs import open_inputs, require_columns
from dask_dml._cli.model_text import describe_encodings
from dask_dml._compat.distributed import fetch_workers
from dask_dml._engine.loop import Event, RoundEnded
from dask_dml._jobs.api import submit
from dask_dml._monitoring.history import History
from dask_dml._partitions.collections.compute import compute
from dask_dml._partitions.values.targets import count_numbers
from dask_dml._runtime.runtime import default_runtime
from dask_dml._storage.models.persistence import save
from dask_dml._storage.parties.federated_dataset import require_target
from dask_dml._storage.zarr.archive import check_model_free
from dask_dml._storage.zarr.dataset import count_target_numbers
from dask_dml._tables.encoding.select_encoder import KINDS
from dask_dml._tables.readers.read_frame import are_table_files
from dask_dml._utils.config import shows_progress_bars
from dask_dml._utils.objects import without_none
from dask_dml._utils.paths import without_secrets
from dask_dml._utils.pipelines import iter_steps
from dask_dml._utils.stopwatch import Stopwatch
from dask_dml.ensemble._base import TreeEstimator
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model._base import OWN_SOLVERS
from dask_dml.preprocessing import TableVectorizer

# `--estimator` looks for supervised estimators in these packages.
_PACKAGES = (linear_model, ensemble)
# A classifier rejects a numeric target with more distinct values than this. For speed, the values
# are counted only in a sample of a dataset, or in the first partition if the input is files.
_MAX_CLASSES = 100

# Without a progress bar, at most one round is printed in this many seconds.
_LINE_INTERVAL_S = 10.0


def _get_estimator_class(name: str) -> type[BaseEstimator]:
    """Look up an estimator class by its name, or by an alias such as linear-regression."""

    def normalize(spelling: str) -> str:
        return spelling.lower().replace("-", "").replace("regression", "regressor")

    class_names = []
    for package in _PACKAGES:
        for public_name in package.__all__:
            is_estimator = hasattr(getattr(package, public_name), "fit")
            if not is_estimator:
                continue
            if normalize(public_name) == normalize(name):
                estimator_class: type[BaseEstimator] = getattr(package, public_name)
                return estimator_class
            class_names.append(public_name)
    raise click.UsageError(f"--estimator {name}: unknown name; use one of {', '.join(class_names)}")


def _read_settings(
    estimator_class: type[BaseEstimator], settings: Sequence[str]
) -> dict[str, object]:
    """Parse the NAME=VALUE strings of `--set`, and validate the parameter names."""
    parsed = {}
    known = estimator_class().get_params().keys() - {"runtime", "callbacks", "checkpoint"}
    for setting in settings:
        name, equals, text = setting.partition("=")
        if not equals or name not in known:
            raise click.UsageError(
                f"--set {setting}: use NAME=VALUE with a parameter of {estimator_class.__name__}, "
                f"which has {', '.join(sorted(known))}"
            )
        parsed[name] = _parse_value(text)
    return parsed


def _read_encodings(entries: Sequence[str]) -> dict[str, str]:
    """Parse the COLUMN=KIND strings of `--encode`."""
    encodings = {}
    for entry in entries:
        column, equals, kind = entry.rpartition("=")
        if not equals or kind not in KINDS:
            raise click.UsageError(
                f"--encode {entry}: use COLUMN=KIND with one of the kinds {', '.join(KINDS)}"
            )
        encodings[column] = kind
    return encodings


def _parse_value(text: str) -> object:
    """Read a Python literal, or a float such as "inf". Anything else stays a string."""
    with suppress(ValueError, SyntaxError):
        return ast.literal_eval(text)
    with suppress(ValueError):
        return float(text)
    return text


def fit_and_save(
    vectorizer_options: dict[str, Any],
    stores: tuple[str, ...],
    model: str | None,
    detach: bool,
    name: str | None,
    estimator: str,
    settings: tuple[str, ...],
    target: str | None,
    drop: tuple[str, ...],
    categorical: tuple[str, ...],
    encode: tuple[str, ...],
    sample_weight: str | None,
    missing: str,
    overwrite: bool,
    **parameters: Any,
) -> None:
    """Run the command. ``parameters`` are the options of the estimator, or None if not given."""
    if detach:
        _check_detachable(overwrite)
    elif model is None or name is not None:
        raise click.UsageError("give --model to save the model, or --detach to --name the fit")

    if parameters["solver"] not in (None, *OWN_SOLVERS):
        raise click.UsageError(
            f"--solver {parameters['solver']}: use one of {', '.join(OWN_SOLVERS)}"
        )
    estimator_options = without_none(parameters)
    estimator_class = _get_estimator_class(estimator)
    if unknown := estimator_options.keys() - estimator_class().get_params().keys():
        raise click.UsageError(f"{_get_flag(min(unknown))} is not an option of {estimator}")
    of_columns = {"categorical": categorical, "encode": encode, "sample_weight": sample_weight}
    given = [*vectorizer_options, *filter(of_columns.get, of_columns)]
    _check_vectorizer_options(given, estimator_class, stores)
    encodings = _read_encodings(encode)
    fold_by = vectorizer_options.get("fold_by")
    _check_roles(removed={"--target": [target]}, needed={"--fold-by": [fold_by]})
    _check_roles(
        removed={"--target": [target], "--drop": drop},
        needed={
            "--categorical": categorical,
            "--encode": encodings,
            "--sample-weight": [sample_weight],
        },
    )
    if fold_by in drop:
        # The folds need this column, so it is left to the vectorizer to drop it.
        drop = tuple(column for column in drop if column != fold_by)
        encodings[fold_by] = "drop"
    estimator_options |= _read_settings(estimator_class, settings)
    if not detach:
        check_model_free(model, overwrite)
    predictor = estimator_class(**estimator_options, callbacks=[_RoundLines()])

    client = use_cluster()
    # A job may wait for its first worker for hours, and this command must not wait with it.
    reads_locally = detach and client is not None and not fetch_workers(client)
    if reads_locally:
        print_status("the cluster has no worker yet, so this process checks the input")
    with dask.config.set({"scheduler": "threads"} if reads_locally else {}):
        X, y = open_inputs(stores, target, drop, missing)
        if is_classifier(predictor):
            _check_classes(X, y)

    # A dataset includes its target. It needs a vectorizer only for dates and text, or on request.
    is_vectorized = y is not None or bool(given or X.unencoded_columns)
    pipeline = predictor
    if is_vectorized:
        table = X.to_frame() if y is None else X
        require_columns(table, "--categorical", categorical)
        require_columns(table, "--encode", list(encodings))
        vectorizer_options["encodings"] = dict.fromkeys(categorical, "category") | encodings or None
        pipeline = _prepend_vectorizer(predictor, vectorizer_options)
    fit_params = {}
    if sample_weight is not None:
        require_columns(X, "--sample-weight", [sample_weight])
        fit_params = {f"{step}__sample_weight": X[sample_weight] for step in pipeline.named_steps}
        X = X.drop(columns=sample_weight)
    if detach:
        job = submit(pipeline, X, y, name=name, output=model, **fit_params)
        result = {"job": job.name}
        if job.output is not None:
            result["model"] = job.output
        print_result(result)
        return

    stopwatch = Stopwatch()
    pipeline.fit(X, y, **fit_params)
    elapsed_s = stopwatch.seconds
    save(pipeline, model, overwrite=overwrite)
    summary = summarize_fit(pipeline) | {"estimator": estimator, "seconds": round(elapsed_s, 3)}
    if is_vectorized:
        print_status("\n".join(describe_encodings(pipeline[0])))
        if wants_json():
            summary["encodings"] = pipeline[0].describe()["became"].to_dict()
    print_result({"model": without_secrets(model), **summary})


def _check_roles(
    removed: Mapping[str, Iterable[str | None]], needed: Mapping[str, Iterable[str | None]]
) -> None:
    """Raise a usage error if an option needs a column that another removes from the features."""
    for first, second in product(removed, needed):
        for column in filter(None, removed[first]):
            if column in needed[second]:
                raise click.UsageError(f"{first} and {second} both name {column!r}: leave one out")


def _prepend_vectorizer(predictor: BaseEstimator, options: dict[str, Any]) -> BaseEstimator:
    if options.get("fold_by") == "None":
        options = options | {"fold_by": None}
    vectorizer = TableVectorizer(for_trees=isinstance(predictor, TreeEstimator), **options)
    return make_pipeline(vectorizer, predictor)


def _check_detachable(overwrite: bool) -> None:
    """Raise an error if the other options rule out --detach."""
    if get_option("scheduler") is None:
        raise click.UsageError("--detach needs --scheduler, a cluster that outlives this command")
    if overwrite:
        raise click.UsageError(
            "--overwrite does not go with --detach, because a job continues what it finds at "
            "--model: to start again, remove that folder or choose another"
        )
    if get_option("owner"):
        raise IncompatibleError(
            "--detach runs the fit on a worker, which would see the sums of all parties: leave it "
            "out for data with an --owner"
        )


def _check_vectorizer_options(
    names: Sequence[str], estimator_class: type[BaseEstimator], stores: tuple[str, ...]
) -> None:
    """Raise a usage error if an option of the vectorizer would have no effect."""
    if "sample_weight" in names and not are_table_files(stores):
        raise click.UsageError(
            "--sample-weight is for CSV and Parquet files: give a dataset its weights when you "
            "ingest it"
        )
    for name in ("splines", "interactions"):
        if name in names and issubclass(estimator_class, TreeEstimator):
            raise click.UsageError(f"--{name} is for linear models, and trees do not need it")


def _get_flag(parameter: str) -> str:
    """Return the option that sets a parameter, such as "--no-intercept" for "fit_intercept"."""
    options = click.get_current_context().command.params
    return next(option.opts[0] for option in options if option.name == parameter)


def summarize_fit(model: BaseEstimator) -> dict[str, object]:
    """Describe the fit of a model's last step, with None for what that step does not record.

    Transformers, loaded models and the estimators of other libraries have no history.
    """
    *_, last_step = iter_steps(model)
    summary: dict[str, object] = {
        "estimator": type(last_step).__name__,
        "stopped": None,
        "objective": None,
        "gap": getattr(last_step, "gap_", None),
        "rounds": None,
        "passes": getattr(last_step, "n_passes_", None),
        "seconds": None,
        "n_rows": None,
        "n_features": getattr(last_step, "n_features_in_", None),
        "classes": getattr(last_step, "classes_", None),
        "faults": None,
    }
    if not isinstance(getattr(last_step, "_history", None), History):
        return summary
    description = last_step._history.describe()
    rounds = last_step.history_
    return summary | {
        "stopped": description["reason"],
        "objective": None if rounds.empty else rounds["objective"].iloc[-1],
        "rounds": len(rounds),
        "seconds": round(float(rounds["seconds"].sum()), 3),
        "n_rows": description["n_rows"],
        "faults": last_step.faults_.astype({"when": str}).to_dict("records"),
    }


class _RoundLines:
    """A callback that prints a line now and then, unless a progress bar is shown."""

    def __init__(self) -> None:
        self._due_s = -math.inf

    def __call__(self, event: Event) -> None:
        if not isinstance(event, RoundEnded) or shows_progress_bars():
            return
        if time.monotonic() < self._due_s:
            return
        self._due_s = time.monotonic() + _LINE_INTERVAL_S
        facts = [f"objective {event.objective:.10g}"]
        if not np.isnan(event.validation_loss):
            facts.append(f"validation {event.validation_loss:.4g}")
        if not np.isnan(event.gap):
            facts.append(f"gap {event.gap:.4g}")
        print_status(f"round {event.round}: {', '.join(facts)}, {event.result.seconds:.2f} s")


def _check_classes(X: Any, y: Any) -> None:
    """Raise a usage error if a classifier's target is numeric with too many distinct values.

    ``y`` is None if X is a dataset. A party's target is counted on that party's workers.
    """
    if y is not None:
        name = y.name
        (first_partition,) = compute(y.partitions[0])
        n_values = count_numbers(first_partition.dropna())
    else:
        require_target(X)
        name = X.target or "y"
        dataset = X._target_store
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

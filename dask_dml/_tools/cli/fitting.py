"""The work of the command `dask dml fit`."""

from __future__ import annotations

import ast
import math
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import product
from typing import Any, Final

import click
import dask
import numpy as np
from sklearn.base import BaseEstimator, is_classifier
from sklearn.pipeline import Pipeline, make_pipeline

from dask_dml import ensemble, linear_model
from dask_dml._call.jobs.api import submit
from dask_dml._call.monitoring.history import History
from dask_dml._call.runtime.runtime import default_runtime
from dask_dml._data.collections.compute import compute
from dask_dml._data.encoding.select_encoder import KINDS
from dask_dml._data.models.persistence import save
from dask_dml._data.parties.federated_dataset import OwnedDataset, require_target
from dask_dml._data.readers.read_frame import are_table_files
from dask_dml._data.values.targets import count_numbers
from dask_dml._data.zarr.archive import check_model_free
from dask_dml._data.zarr.dataset import Dataset, count_target_numbers
from dask_dml._engine.loop import Event, RoundEnded
from dask_dml._tabular_pipeline import tabular_pipeline
from dask_dml._tools.cli.common import (
    get_option,
    print_result,
    print_status,
    use_cluster,
    wants_json,
)
from dask_dml._tools.cli.inputs import open_inputs, require_columns
from dask_dml._tools.cli.model_text import describe_encodings
from dask_dml._utils.compat.distributed import fetch_workers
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
_TASKS: Final = ("classifier", "regressor")
# Up to this many whole numbers are classes by default, and a classifier rejects more than the most.
_FEW_CLASSES = 10
_MAX_CLASSES = 100
# Trees have parameters of these names too, but with another meaning.
_LINEAR_OPTIONS = {"tol", "quantile", "power", "splines", "interactions"}
_NOT_SETTABLE = {"runtime", "callbacks", "checkpoint"}

# Without a progress bar, at most one round is printed in this many seconds.
_LINE_INTERVAL_S = 10.0


def _make_pipeline(name: str) -> Pipeline:
    """Return a vectorizer and the estimator that has this name."""
    for task in _TASKS:
        if name == task:
            return tabular_pipeline(task)
    predictor = _get_estimator_class(name)()
    return make_pipeline(TableVectorizer(for_trees=isinstance(predictor, TreeEstimator)), predictor)


def _get_estimator_class(name: str) -> type[BaseEstimator]:
    """Look up an estimator class by its name, or by an alias such as linear-regression."""

    def normalize(spelling: str) -> str:
        return spelling.lower().replace("-", "").replace("regression", "regressor")

    class_names: list[str] = [*_TASKS]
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


def _list_candidates(
    estimator: str | None, options: dict[str, Any], settings: Sequence[str], is_linear: bool
) -> dict[str, Pipeline]:
    """Return the models that take all options, by name and in the order of preference."""
    defaults = [*(() if is_linear else _TASKS), "logistic-regression", "ridge"]
    names = defaults if estimator is None else [estimator]
    candidates = {name: _make_pipeline(name) for name in names}
    for option, value in options.items():
        error = f"{_get_flag(option)} is not an option of {next(iter(candidates))}"
        candidates = _set_parameter(candidates, option, value, error)
    for setting in settings:
        parameter, equals, text = setting.partition("=")
        preferred = next(iter(candidates.values()))[-1]
        known = preferred.get_params().keys() - _NOT_SETTABLE
        error = (
            f"--set {setting}: use NAME=VALUE with a parameter of {type(preferred).__name__}, "
            f"which has {', '.join(sorted(known))}"
        )
        if not equals or parameter in _NOT_SETTABLE:
            raise click.UsageError(error)
        candidates = _set_parameter(candidates, parameter, _parse_value(text), error)
    return candidates


def _set_parameter(
    candidates: Mapping[str, Pipeline], parameter: str, value: object, error: str
) -> dict[str, Pipeline]:
    """Return the models that have a parameter, with it set. If none has, raise ``error``."""
    kept = {name: each for name, each in candidates.items() if parameter in each[-1].get_params()}
    if not kept:
        raise click.UsageError(error)
    for pipeline in kept.values():
        pipeline[-1].set_params(**{parameter: value})
    return kept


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
    estimator: str | None,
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
    has_parties = bool(get_option("owner")) or (len(stores) > 1 and not are_table_files(stores))
    is_linear = has_parties or bool(_LINEAR_OPTIONS & {*estimator_options, *vectorizer_options})
    candidates = _list_candidates(estimator, estimator_options, settings, is_linear)
    of_columns = {"categorical": categorical, "encode": encode, "sample_weight": sample_weight}
    given = [*vectorizer_options, *filter(of_columns.get, of_columns)]
    for candidate in candidates.values():
        _check_vectorizer_options(given, candidate[-1], stores)
    encodings = _read_encodings(encode)
    fold_by = vectorizer_options.get("fold_by")
    _check_roles(removed={"--target": [target]}, needed={"--fold-by": [fold_by]})
    _check_roles(
        removed={"--target": [target], "--drop": drop},
        needed={
            "--categorical": categorical,
            "--encode": encodings,
            "--groups": [vectorizer_options.get("groups")],
            "--time": [vectorizer_options.get("time")],
            "--sample-weight": [sample_weight],
        },
    )
    if fold_by in drop:
        # The folds need this column, so it is left to the vectorizer to drop it.
        drop = tuple(column for column in drop if column != fold_by)
        encodings[fold_by] = "drop"
    if not detach:
        check_model_free(model, overwrite)

    client = use_cluster()
    # A job may wait for its first worker for hours, and this command must not wait with it.
    reads_locally = detach and client is not None and not fetch_workers(client)
    if reads_locally:
        print_status("the cluster has no worker yet, so this process checks the input")
    with dask.config.set({"scheduler": "threads"} if reads_locally else {}):
        X, y = open_inputs(stores, target, drop, missing)
        chosen = _choose_by_target(candidates, X, y)
    pipeline = candidates[chosen]
    pipeline[-1].set_params(callbacks=[_RoundLines()])
    if estimator is None:
        task = "classes" if is_classifier(pipeline) else "amounts"
        print_status(
            f"the target is taken for {task}, so the model is --estimator {chosen}, "
            f"a {type(pipeline[-1]).__name__}"
        )

    # A dataset includes its target. It needs a vectorizer for dates and text, or on request.
    is_requested = bool(given) or (chosen in _TASKS and y is None and _is_table(X))
    is_vectorized = y is not None or is_requested or bool(X.unencoded_columns)
    if is_vectorized:
        table = X.to_frame() if y is None else X
        require_columns(table, "--categorical", categorical)
        require_columns(table, "--encode", list(encodings))
        vectorizer_options["encodings"] = dict.fromkeys(categorical, "category") | encodings or None
        if fold_by == "None":
            vectorizer_options["fold_by"] = None
        pipeline[0].set_params(**vectorizer_options)
    else:
        pipeline = pipeline[-1]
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
    summary = summarize_fit(pipeline) | {"estimator": chosen, "seconds": round(elapsed_s, 3)}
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


def _is_table(dataset: Dataset | OwnedDataset) -> bool:
    """Whether a dataset was ingested from a table, and not written from a matrix or images."""
    is_dense = isinstance(dataset, Dataset) and dataset.storage != "sparse"
    return is_dense and dataset.target is not None and len(dataset.sample_shape) == 1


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
    names: Sequence[str], predictor: BaseEstimator, stores: tuple[str, ...]
) -> None:
    """Raise a usage error if an option of the vectorizer would have no effect."""
    if "sample_weight" in names and not are_table_files(stores):
        raise click.UsageError(
            "--sample-weight is for CSV and Parquet files: give a dataset its weights when you "
            "ingest it"
        )
    for name in ("splines", "interactions"):
        if name in names and isinstance(predictor, TreeEstimator):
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


def _choose_by_target(candidates: Mapping[str, Pipeline], X: Any, y: Any) -> str:
    """Return the name of the first model that suits the target. ``y`` is None for a dataset."""
    classifiers = [name for name, model in candidates.items() if is_classifier(model)]
    regressors = [name for name in candidates if name not in classifiers]
    if not classifiers:
        return regressors[0]
    n_values = _count_target_numbers(X, y)
    if regressors and n_values > _FEW_CLASSES:
        return regressors[0]
    if n_values > _MAX_CLASSES:
        name = X.target or "y" if y is None else y.name
        values = (
            "fractions" if math.isinf(n_values) else f"at least {n_values:,.0f} distinct values"
        )
        raise click.UsageError(
            f"the target {name!r} is numeric with {values}, and so no classes: use "
            "--estimator ridge or another regressor, or convert the values to strings if they "
            "really are classes"
        )
    return classifiers[0]


def _count_target_numbers(X: Any, y: Any) -> float:
    """Apply `count_numbers` to a sample of the target. That of a party stays on its workers."""
    if y is not None:
        # The rows may be sorted by their target.
        spread = sorted({0, y.npartitions // 2, y.npartitions - 1})
        (sample,) = compute(y.partitions[spread])
        return count_numbers(sample.dropna())
    require_target(X)
    dataset = X._target_store
    if dataset.owner is None:
        return count_target_numbers(dataset)
    reader = default_runtime().place(X.parties).reader
    return float(reader.run(dataset.owner, count_target_numbers, dataset))

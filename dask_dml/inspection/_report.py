"""The model report: a self-contained HTML file that can be viewed without a cluster."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import compress, islice
from typing import Any

import numpy as np
from sklearn.base import BaseEstimator
from sklearn.utils.validation import check_is_fitted

from dask_dml._call.fit_wrapper import near_workers
from dask_dml._call.monitoring.dashboard import Board
from dask_dml._call.monitoring.stages import track_call
from dask_dml._data.inputs.containers import container_of
from dask_dml._data.inputs.raw_input import match_dataset, read_like_training
from dask_dml._data.inputs.rows import get_parties, open_rows
from dask_dml._data.values.names import default_names
from dask_dml._data.values.parse_warnings import MIN_NAMED_ROWS
from dask_dml._math.matrix.operations import as_dense
from dask_dml._utils.compat.stdlib import filtering_warnings
from dask_dml._utils.display import plain_json
from dask_dml._utils.html.rendering import render
from dask_dml._utils.version import __version__
from dask_dml.errors import DataError
from dask_dml.inspection._evaluation_pass import EvaluationSample, FittedSteps, run_test_pass
from dask_dml.inspection._importance import compute_feature_importance
from dask_dml.inspection._named_values import FeatureScreen, mark_common_features
from dask_dml.inspection._party_report import analyze_at_parties
from dask_dml.metrics._labels import Label
from dask_dml.metrics._nested_models import get_gridded, iter_layers, split_model
from dask_dml.metrics._outputs import Outputs

# The attributes in which a fitted model may store a weight for each feature. Each maps to the title
# of the report's feature table and the heading of that table's value column.
_ATTRIBUTES = {
    "coef_": ("Largest coefficients", "coefficient"),
    "feature_importances_": ("Most important features", "importance"),
}
_MAX_FEATURES = 100
_DEFAULT_NAME = re.compile(r"(?<![^\W_])x(\d+)")  # as in "x0 x1" or "scaler__x2"


def write_report(
    model: BaseEstimator,
    path: str | os.PathLike[str],
    X: Any = None,
    y: Any = None,
    sample_weight: Any = None,
    title: str | None = None,
    *,
    pos_label: Label | None = None,
) -> None:
    """Write a report on a fitted model or pipeline as a single HTML file.

    The report compares the model's metrics with a constant baseline, shows the feature importance
    and partial dependence of the raw input columns, and includes an error analysis. For binary
    classification, it helps you choose a decision threshold from the costs of false positives and
    false negatives. For models of this package, it ends with details of the solver, the workers and
    any faults. The file works offline and without JavaScript, and can be printed.

    A quantile regressor is judged by its pinball loss and its coverage, and a classifier with a
    decision threshold of its own is judged at that threshold.

    The report names a value, such as a category or a word, only if at least 33 rows share it. A
    column of customers thus shows its importance, but not the single customers.

    Parameters
    ----------
    model : estimator or pipeline
        A fitted classifier or regressor, from this package or from scikit-learn.
    path : str or Path
        The path or URL of the file to write. An existing file is overwritten.
    X : array-like, DataFrame of pandas, polars or Dask, Dataset, path or URL, optional
        The test set; for a pipeline, pass the raw data. Files must be CSV or Parquet. Without X,
        the report shows only the coefficients and the details of the fit. For a `Gridded` model, X,
        y and the weights are cubes, as for its ``score``.
    y : array-like of shape (n,) or str, optional
        The target, or the name of its column in X. Omit it for a dataset. Rows with a missing
        target, or with a class not seen during training, are excluded, and the report counts them.
    sample_weight : array-like of shape (n,), optional
    title : str, optional
        Title of the report.
    pos_label : str, int, float or bool, optional
        The positive class of a binary classifier, to which precision and recall refer. By default,
        it is the ``pos_label`` of the model's decision threshold, if it has one, and otherwise the
        one that the labels imply, such as 1 or "yes". If they imply none, it is the rarer class of
        the test set, which may take a second pass. The report names it.

    Raises
    ------
    DataError
        If X has no target, or lacks columns that the model was fitted on.
    FileNotFoundError
        If the parent folder of `path` does not exist.
    ValueError
        If `pos_label` is not one of the two classes of a binary classifier.

    Notes
    -----
    The model is applied to the whole test set in one pass. The metrics use all of its rows, and
    are computed on the workers if X is lazy. Feature importance and partial dependence are
    estimated from a random sample, whose size is stated in the report. Random samples of about
    100,000 rows determine the weak spots of the error analysis, the bins of the plots, and a
    regressor's plot of actual against predicted values.

    Examples
    --------
    >>> import tempfile
    >>> import dask_dml as dml
    >>> from dask_dml.linear_model import LogisticRegression
    >>> X, y = [[0.0], [1.0], [2.0], [3.0]], [0, 1, 0, 1]
    >>> model = LogisticRegression().fit(X, y)
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     dml.write_report(model, f"{folder}/fit.html", X, y, title="A first try")
    """
    # Imported here because zarr is slow to import.
    from dask_dml._data.zarr.commit import atomic_path
    from dask_dml._data.zarr.overwrite import check_output_file

    check_output_file(path)
    committing = atomic_path(path)  # It notes what is there now.
    last = split_model(model).predictor
    check_is_fitted(last)
    steps = FittedSteps(model, pos_label)
    target_name = y if isinstance(y, str) else getattr(y, "name", None)
    chosen = getattr(model, "best_params_", {})
    names = None
    if (gridded := get_gridded(model)) is not None:
        model = gridded.estimator_
        chosen = getattr(model, "best_params_", chosen)
        names = gridded._name_features()
        if X is not None:
            X, y, sample_weight = gridded._to_rows(X, y, sample_weight)
    history = getattr(last, "_history", None)
    board = Board()
    n_fitted = None
    if history is not None:
        board.record("", history.describe())
        n_fitted = getattr(history.run, "n_rows", None)
    model_name = " of a ".join(type(layer.predictor).__name__ for layer in iter_layers(model))
    report: dict[str, Any] = {
        "model": model_name,
        "fitted": {"rows": n_fitted, "columns": getattr(model, "n_features_in_", None)},
        "chosen": {key: str(value) for key, value in chosen.items()},
        "has_class_weights": steps.outputs.has_class_weights,
        "fewest": MIN_NAMED_ROWS,
        "version": __version__,
    }
    common = []
    if X is not None:
        if y is None and (dataset := container_of(X).dataset) is not None:
            target_name = dataset.target
        target = str(target_name) if target_name else None
        subject = _Subject(model, target, n_fitted, steps.outputs.pos_label, names)
        report["results"] = _test_model(subject, X, y, sample_weight)
        support = report["results"].pop("support")
        if steps.outputs.is_positive_open and support[0] < support[1]:
            steps.outputs = replace(steps.outputs, positive_index=0)
            subject = replace(subject, pos_label=steps.outputs.pos_label)
            with filtering_warnings("ignore"):  # The first pass has given them.
                report["results"] = _test_model(subject, X, y, sample_weight)
            del report["results"]["support"]
        common = report["results"].pop("common")
        if target_name and not title:
            title = f"Predictions of {target_name}"
    elif y is not None:
        raise DataError("write_report got y without X: pass the test set as X too")
    report |= _describe_predictions(steps.outputs)
    report["features"] = _select_top_features(steps, FeatureScreen.of(model, common), names)
    report["title"] = title or f"Report on {model_name}"
    data = plain_json({"now_s": time.time(), "fits": board.fits(None), "report": report})
    with committing as temporary:
        temporary.write_text(render("report.html", data=data), encoding="utf-8")


def _describe_predictions(outputs: Outputs) -> dict[str, Any]:
    """Return what the reader must know about the predictions, with or without a test set."""
    if outputs.classes is None:
        return {"quantile": outputs.quantile, "is_transformed": bool(outputs.target_transformers)}
    if outputs.pos_label is None:
        return {}
    names = [str(label) for label in outputs.classes]
    description: dict[str, Any] = {
        "positive": {
            "name": names[outputs.positive_index],
            "other": names[1 - outputs.positive_index],
            "is_open": outputs.is_positive_open,
        }
    }
    if (threshold := outputs.threshold) is not None:
        description["threshold"] = {
            "name": names[threshold.index],
            "scale": "probability" if threshold.is_probability else "score",
            "at": threshold.value,
        }
    return description


@dataclass(frozen=True)
class _Subject:
    """The model of a report. It is wrapped so that its runtime does not decide where to test it."""

    model: BaseEstimator
    target: str | None  # the name of the target, if it has one
    n_fitted: int | None  # the number of training samples, if known
    pos_label: Label | None
    names: list[str] | None  # for the columns of X, if they come from a cube


@near_workers
def _test_model(subject: _Subject, X: object, y: object, sample_weight: object) -> dict[str, Any]:
    """Return the report's results on the test set."""
    with track_call(write_report) as call:
        call.begin("predicting the test set")
        return _analyze_test_set(subject, X, y, sample_weight)


def _analyze_test_set(
    subject: _Subject, X: object, y: object, sample_weight: object
) -> dict[str, Any]:
    X = match_dataset(subject.model, X)
    if get_parties(X) is not None and (rows := open_rows(X, y, sample_weight)).has_party_rows:
        return analyze_at_parties(subject.model, rows, subject.target or "y", subject.pos_label)
    results, sample = run_test_pass(
        subject.model,
        X,
        y,
        sample_weight,
        target_name=subject.target,
        pos_label=subject.pos_label,
        names=subject.names,
    )
    if sample is None:
        return results
    # `run_test_pass` has already warned about the data, and warnings from the bootstrap refits
    # behind the error bands say nothing about the user's model.
    with filtering_warnings("ignore"):
        steps = FittedSteps(subject.model, subject.pos_label)
        importance = compute_feature_importance(steps, sample, subject.n_fitted)
        if FeatureScreen.of(subject.model).values:
            results["common"] += _list_common_features(steps, sample)
    return results | {"drivers": importance}


def _list_common_features(steps: FittedSteps, sample: EvaluationSample) -> list[str]:
    """Return the features that enough sampled rows have. These may be words or interactions."""
    names = _get_feature_names(steps)
    if names is None or not any(hasattr(steps.last, name) for name in _ATTRIBUTES):
        return []
    encoded = read_like_training(steps.last, steps.encode(sample.rebuild(sample.table)))
    is_common = mark_common_features(encoded)
    # Trees name a store's columns, and not their one-hot features.
    return list(compress(map(str, names), is_common)) if len(names) == len(is_common) else []


def _get_feature_names(steps: FittedSteps) -> Any:
    """Return the names of the features that the last step receives, or None if they are unknown."""
    if hasattr(steps.last, "feature_names_in_"):
        return steps.last.feature_names_in_
    # A scikit-learn estimator records no names if it is given an array or a sparse matrix.
    names = None
    for step in steps.transformers:
        try:
            names = step.get_feature_names_out(names)
        except (AttributeError, ValueError):  # the step cannot name its output
            names = None
    return names


def _select_top_features(
    steps: FittedSteps, screen: FeatureScreen, input_names: list[str] | None
) -> dict[str, Any] | None:
    """Return the largest coefficients or importances, with the names of their features.

    Returns None if the model has neither. Features that name a rare value are left out.
    ``input_names`` replace the default names of a cube's columns.
    """
    model = steps.last
    attribute = next((name for name in _ATTRIBUTES if hasattr(model, name)), None)
    if attribute is None:
        return None
    title, value_heading = _ATTRIBUTES[attribute]
    weights = getattr(model, attribute)
    weights = np.atleast_2d(as_dense(weights))
    if attribute == "coef_" and steps.outputs.pos_label is not None and len(weights) == 1:
        title = f"{title} for class {steps.outputs.pos_label}"
        weights = steps.outputs.orient(weights)  # Positive weights now favor that class.
    names = _get_feature_names(steps)
    if names is None or len(names) != weights.shape[1]:
        names = default_names(weights.shape[1])
    labels = getattr(model, "classes_", np.arange(len(weights)))

    def iter_largest() -> Iterator[tuple[str, float]]:
        for position in np.argsort(-np.abs(weights), axis=None):
            row, column = divmod(position, len(names))
            name = str(names[column])
            if screen.allows(name):
                if input_names is not None:
                    name = _DEFAULT_NAME.sub(lambda match: input_names[int(match[1])], name)
                label = name if len(weights) == 1 else f"{labels[row]}: {name}"
                yield label, float(weights[row, column])

    return {
        "title": title,
        "kind": value_heading,
        "values": list(islice(iter_largest(), _MAX_FEATURES)),
        "is_screened": bool(screen.values),
    }

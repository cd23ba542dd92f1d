"""The text with which `dask dml info` describes a saved model."""

from __future__ import annotations

import textwrap

from sklearn.base import BaseEstimator

from dask_dml._data.inputs.raw_input import get_raw_columns
from dask_dml._escapes import escape_cell
from dask_dml._utils.objects import shorten_list
from dask_dml._utils.pipelines import get_wrapped, iter_steps, iter_unwrapped_steps, walk_steps

_WIDTH = 100
_LABEL_WIDTH = 12
_WRAPPER_SETTINGS = ("method", "threshold", "best_threshold_", "pos_label", "func", "transformer")


def describe_model(model: BaseEstimator) -> str:
    """Describe the steps of a model, the columns that it takes and what it predicts."""
    steps = list(iter_unwrapped_steps(model))
    first = steps[0]
    last = steps[-1]
    raw = get_raw_columns(first)
    columns = getattr(first, "feature_names_in_", None) if raw is None else raw.names
    n_columns = getattr(first, "n_features_in_", None)
    *_, last_with_wrapper = iter_steps(model)
    environment = getattr(last, "environment_", {})
    fields = {
        "steps": _describe_steps(model),
        "columns": n_columns if columns is None else shorten_list(columns),
        "features": getattr(last, "n_features_in_", None),
        "classes": shorten_list(getattr(last_with_wrapper, "classes_", ())),
        "iterations": getattr(last, "n_iter_", None),
        "privacy": ", ".join(f"{k} {v}" for k, v in getattr(last, "privacy_", {}).items()),
        "fitted with": ", ".join(f"{name} {value}" for name, value in environment.items()),
    }
    lines = [_wrap(name, value, _LABEL_WIDTH) for name, value in fields.items() if _is_given(value)]
    for step in steps:
        for nested in walk_steps(step):
            is_fitted_vectorizer = hasattr(nested, "_choices")
            if is_fitted_vectorizer:
                lines += ["", *describe_encodings(nested)]
    return "\n".join(lines)


def describe_encodings(vectorizer: BaseEstimator) -> list[str]:
    """Return a line for each column, which says how it is encoded and why."""
    table = vectorizer.describe()
    label_width = min(max(map(len, table.index)), _WIDTH // 3)
    return [
        _wrap(str(row.Index), f"{row.became}: {row.reason}", label_width)
        for row in table.itertuples()
    ]


def _describe_steps(model: BaseEstimator) -> str:
    return " -> ".join(map(_describe_step, iter_steps(model)))


def _describe_step(step: BaseEstimator) -> str:
    """Describe a step in one line. A wrapper shows its inner model and its main settings."""
    wrapped = get_wrapped(step)
    if not wrapped:
        return " ".join(repr(step).split())
    inner = _describe_steps(wrapped[0])
    arguments = [inner if len(wrapped) == 1 else f"{len(wrapped)} x [{inner}]"]
    for name in _WRAPPER_SETTINGS:
        value = vars(step).get(name)
        if value is not None:
            arguments.append(f"{name}={getattr(value, '__name__', value)}")
    return f"{type(step).__name__}({', '.join(arguments)})"


def _is_given(value: object) -> bool:
    return value is not None and str(value) != ""


def _wrap(label: str, value: object, width: int) -> str:
    line = f"{escape_cell(label):<{width}}  {escape_cell(str(value))}"
    return textwrap.fill(line, _WIDTH, subsequent_indent=" " * (width + 2))

"""The text with which `dask dml info` describes a saved model."""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from typing import Any

from sklearn.base import BaseEstimator

from dask_dml._utils.pipelines import get_wrapped, iter_steps, iter_unwrapped_steps, walk_steps

_WIDTH = 100
_LABEL_WIDTH = 12
_MAX_ITEMS = 30
_WRAPPER_SETTINGS = ("method", "threshold", "best_threshold_", "pos_label", "func", "transformer")


def describe_model(model: Any) -> str:
    """Describe the steps of a model, the columns that it takes and what it predicts."""
    steps = [*iter_unwrapped_steps(model)]
    first = steps[0]
    last = steps[-1]
    names = getattr(first, "feature_names_in_", None)
    *_, outermost = iter_steps(model)
    environment = getattr(last, "environment_", {})
    fields = {
        "steps": _describe_steps(model),
        "columns": getattr(first, "n_features_in_", None) if names is None else _shorten(names),
        "features": getattr(last, "n_features_in_", None),
        "classes": _shorten(getattr(outermost, "classes_", ())),
        "iterations": getattr(last, "n_iter_", None),
        "privacy": ", ".join(f"{k} {v}" for k, v in getattr(last, "privacy_", {}).items()),
        "fitted with": ", ".join(f"{name} {value}" for name, value in environment.items()),
    }
    lines = [_wrap(name, value, _LABEL_WIDTH) for name, value in fields.items() if _is_given(value)]
    nested = (each for step in steps for each in walk_steps(step))
    for vectorizer in (step for step in nested if hasattr(step, "_choices")):
        rows = [*vectorizer.describe().itertuples()]
        width = min(max(len(row.Index) for row in rows), _WIDTH // 3)
        lines += ["", *(_wrap(r.Index, f"{r.became}: {r.reason}", width) for r in rows)]
    return "\n".join(lines)


def _describe_steps(model: BaseEstimator) -> str:
    return " -> ".join(map(_describe_step, iter_steps(model)))


def _describe_step(step: BaseEstimator) -> str:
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


def _is_given(value: Any) -> bool:
    return value is not None and str(value) != ""


def _shorten(items: Sequence[Any]) -> str:
    shown = ", ".join(map(str, items[:_MAX_ITEMS]))
    return f"{shown}, ... ({len(items):,})" if len(items) > _MAX_ITEMS else shown


def _wrap(label: str, value: Any, width: int) -> str:
    return textwrap.fill(f"{label:<{width}}  {value}", _WIDTH, subsequent_indent=" " * (width + 2))

"""Class labels: which of two is the positive class, and which ones a model does not know."""

from __future__ import annotations

import re
from typing import Any, TypeAlias

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from dask_dml._data.blocks.parties.access import are_amounts
from dask_dml._data.values.category_names import category_name
from dask_dml._utils.objects import shorten_reprs
from dask_dml.errors import DataError

Label: TypeAlias = str | int | float | bool

# The error about unknown classes names at most this many of them.
_MAX_NAMED = 5
_YES = frozenset({"1", "+1", "+", "y", "yes", "t", "true", "pos", "positive"})
_NO = frozenset({"0", "-1", "-", "n", "no", "f", "false", "neg", "negative"})


def check_pos_label(classes: NDArray[Any] | None, pos_label: Label | None) -> None:
    """Raise ValueError unless ``pos_label`` is None or one of exactly two classes.

    ``classes`` is None for a regressor.
    """
    if pos_label is None:
        return
    if classes is None or len(classes) != 2:
        actual = "the model is not a classifier" if classes is None else f"found {len(classes)}"
        raise ValueError(f"pos_label={pos_label!r} needs two classes, but {actual}: leave it out")
    labels: list[Label] = classes.tolist()
    if np.ndim(pos_label) != 0 or pos_label not in labels:
        raise ValueError(
            f"pos_label={pos_label!r} is not one of the classes: use {labels[0]!r} or {labels[1]!r}"
        )


def get_positive_index(classes: NDArray[Any], pos_label: Label | None) -> int:
    """Return the index of ``pos_label`` among two sorted classes; by default it is the last."""
    check_pos_label(classes, pos_label)
    return 1 if pos_label is None else int(classes.tolist().index(pos_label))


def infer_pos_label(classes: NDArray[Any] | None) -> Label | None:
    """Return the class that two labels themselves mark as positive, or None if they do not.

    That is 1 beside 0, "yes" beside "no", and "fraud" beside "not fraud".
    """
    if classes is None or len(classes) != 2:
        return None
    labels: list[Label] = classes.tolist()
    for label, other in (labels, labels[::-1]):
        if _is_negation(other, label):
            return label
    return None


def _is_negation(other: Label, label: Label) -> bool:
    if isinstance(label, int | float) and isinstance(other, int | float):
        return other <= 0 < label
    text, other_text = (name_class(each).strip().lower() for each in (label, other))
    is_prefixed = re.fullmatch(rf"no[tn]?[ _-]?{re.escape(text)}", other_text) is not None
    return is_prefixed or (text in _YES and other_text in _NO)


def name_class(label: object) -> str:
    """Return a class as text, for the name of a metric."""
    return label.decode(errors="replace") if isinstance(label, bytes) else category_name(label)


def is_known_class(classes: NDArray[Any], y: NDArray[Any]) -> NDArray[np.bool_]:
    """Return a mask of the labels in y that are among the model's classes."""
    if y.dtype.kind in "biuf" and classes.dtype.kind in "biuf":
        return np.isin(y, classes)
    # pandas is used here because `np.isin` is slow for object arrays.
    return np.asarray(pd.Index(y, dtype=object).isin(classes.tolist()))


def unknown_classes_error(classes: NDArray[Any], labels: NDArray[Any]) -> DataError:
    """Create the error for labels that are not among the model's classes."""
    named = sorted(set(labels.tolist()))[:_MAX_NAMED]
    return DataError(
        f"y contains {named}, which the model does not know: it was fitted on the classes "
        f"{shorten_reprs(classes.tolist())}. Drop the samples of other classes, "
        "or fit the model on samples of all classes"
    )


def refuse_amounts(classes: NDArray[Any] | None, labels: NDArray[Any]) -> None:
    """Raise DataError if a party would reveal amounts by naming the labels that are no classes."""
    unknown = labels if classes is None else labels[~is_known_class(classes, labels)]
    if len(unknown) and are_amounts(*np.unique(unknown, return_counts=True)):
        raise DataError(
            "this metric needs class labels, but a party's target or predictions look like "
            "amounts, which a list of labels would reveal: use a regression metric, or "
            "get_scorer with a classifier that knows these classes"
        )

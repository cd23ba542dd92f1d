"""Class labels: which of two is the positive class, and which ones a model does not know."""

from __future__ import annotations

from typing import Any, TypeAlias

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from dask_dml._partitions.blocks.parties.access import are_amounts
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.objects import shorten_reprs
from dask_dml.errors import DataError, DataWarning

Label: TypeAlias = str | int | float | bool

# The error about unknown classes names at most this many of them.
_MAX_NAMED = 5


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


def is_guess(classes: NDArray[Any] | None, pos_label: Label | None) -> bool:
    """Whether there are two text labels, and nothing says which of them is the positive class."""
    if pos_label is not None or classes is None or len(classes) != 2:
        return False
    return isinstance(classes[1], str | bytes)


def warn_of_guess(classes: NDArray[Any]) -> None:
    """Warn that the second of two classes is taken as positive, as no ``pos_label`` was given."""
    first, last = classes.tolist()
    warn_at_call_site(
        f"{last!r} is taken as the positive class, only because it sorts after {first!r}: pass "
        f"pos_label={first!r} or pos_label={last!r} to say which class you want to detect",
        DataWarning,
    )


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

"""The choice of the positive class in binary classification."""

from __future__ import annotations

from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from dask_dml._utils.call_site import warn_at_call_site
from dask_dml.errors import DataWarning

Label: TypeAlias = str | int | float | bool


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

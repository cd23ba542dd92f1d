"""Refuses inputs whose rows are paired by position, although a shuffle has left that to chance."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import dask.array as da
from dask.base import is_dask_collection

from dask_dml._data.collections.compute import compute
from dask_dml._data.collections.dask_arrays import with_known_chunks
from dask_dml._data.collections.dask_frames import SHUFFLED_LAYER, EncodedRows, is_dask_frame
from dask_dml.errors import DataError

# These are in the names of Dask's tasks.
_SHUFFLE_TASK = re.compile("shuffle|hash-?join|broadcast-?join")
_DISK_SHUFFLE_TASK = "diskshuffle-"


def check_row_order(*given: object) -> None:
    """Raise DataError if Dask has shuffled the rows of some inputs, and others do not follow them.

    The frames that we compute ourselves get a fixed order, but not the one that they had when the
    user computed a column, or made an array of it.
    """
    inputs = [
        values.encoding.frame if isinstance(values, EncodedRows) else values
        for values in given
        if is_dask_collection(values) or _count_rows(values) is not None
    ]
    # The keys of a sort are read only if ties in them would matter.
    is_in_doubt = len(inputs) > 1 and _mixes_orders(inputs, has_ties=lambda _: True)
    if is_in_doubt and _mixes_orders(inputs, has_ties=_has_duplicates):
        raise DataError(
            "the inputs are paired by position, but some are lazy rows that Dask has shuffled, as "
            "in a merge or a sort with ties, and whose order differs in each computation: pass "
            "lazy columns of the same frame, as in fit(table[features], table['y']), or call "
            "table = table.persist() before you compute a column or make arrays"
        )


def _has_duplicates(keys: Any) -> bool:
    (values,) = compute(keys)
    return bool(values.duplicated().any())


def _mixes_orders(inputs: list[Any], has_ties: Callable[[Any], bool]) -> bool:
    if all(map(is_dask_frame, inputs)):
        from dask_dml._utils.compat.dask import share_source

        if share_source(inputs):
            return False
    frozen = [values for values in inputs if _is_frozen_shuffle(values, has_ties)]
    on_disk = list(filter(_is_disk_shuffle, inputs))
    if frozen and on_disk:
        return True
    if not (frozen or on_disk):
        return False
    if not all(map(_has_shuffle, filter(is_dask_collection, inputs))):
        return True
    # Values of another length, such as a list of classes, are not paired with the rows.
    lengths = {_count_rows(values) for values in inputs if not is_dask_collection(values)}
    shuffled, *_ = frozen or on_disk
    return bool(lengths) and _count_lazy_rows(shuffled) in lengths


def _is_frozen_shuffle(values: object, has_ties: Callable[[Any], bool]) -> bool:
    """Whether values are a shuffled frame, or an array that we have computed from one."""
    if isinstance(values, da.Array):
        return any(str(name).startswith(SHUFFLED_LAYER) for name in values.dask.layers)
    if not is_dask_frame(values):
        return False
    from dask_dml._utils.compat.dask import has_arbitrary_order

    return has_arbitrary_order(values, has_ties)


def _is_disk_shuffle(values: object) -> bool:
    """Whether values are an array that the user has made of a frame that is shuffled on disk."""
    if not isinstance(values, da.Array):
        return False
    # The tasks of a frame are materialized, unlike the many of an ordinary array.
    layers = (layer for layer in values.dask.layers.values() if layer.is_materialized())
    keys = (key for layer in layers for key in layer if isinstance(key, tuple))
    return any(str(key[0]).startswith(_DISK_SHUFFLE_TASK) for key in keys)


def _has_shuffle(values: Any) -> bool:
    return any(_SHUFFLE_TASK.search(str(key)) for key in values.__dask_graph__())


def _count_rows(values: Any) -> int | None:
    """Return the length of rows in memory, and None for any other value."""
    if isinstance(values, list | tuple):
        return len(values)
    shape = getattr(values, "shape", None)
    return shape[0] if shape else None


def _count_lazy_rows(values: Any) -> int:
    return len(values if is_dask_frame(values) else with_known_chunks(values)[0])

"""How the values of a frame were written in the CSV files that it was read from.

A float does not show whether its text had a decimal comma. The reader therefore records that in
``DataFrame.attrs``, which pandas and Dask keep when rows or columns are selected and when a frame
is computed or written to Parquet. A model that is fitted on the frame reads later files alike.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any

from dask_dml._data.columns.parse_text import ISO
from dask_dml._data.dask_collections import is_dask_frame, is_frame

ATTRIBUTE = "dask_dml.notation"


@dataclass(frozen=True)
class Notation:
    """The decimal mark of a column of numbers, or the format of a column of times.

    ``is_guess`` is True if three digits follow every point and comma, as in "250.000". With the
    other mark, all values would be ``factor`` times as large; ``factor`` is None if only some
    would. Times that were written with an offset (``has_offset``) were converted to UTC.
    """

    decimal: str = ""
    is_guess: bool = False
    factor: float | None = None
    time: str = ISO
    has_offset: bool = False


def as_attrs(notations: Mapping[str, Notation]) -> dict[str, str]:
    """Return the ``attrs`` of a frame; as one string, since pandas copies them at every step."""
    unusual = {name: asdict(each) for name, each in notations.items() if each != Notation()}
    return {ATTRIBUTE: json.dumps(unusual)} if unusual else {}


def get_notations(table: Any) -> dict[str, Notation]:
    """Return the notation of the columns that a frame was read with, dropped ones included."""
    frames = [table]
    if is_dask_frame(table):  # a merge drops the attributes, but its inputs still have them
        frames = [table._meta]
        for source in (node for node in table.expr.walk() if not node.dependencies()):
            with suppress(NotImplementedError):  # the inputs of `from_delayed` are not frames
                frames.append(source._meta)
    recorded = [frame.attrs.get(ATTRIBUTE) for frame in frames if is_frame(frame)]
    notations: dict[str, set[Notation]] = {}
    for text in filter(None, recorded):
        for name, fields in json.loads(text).items():
            notations.setdefault(name, set()).add(Notation(**fields))
    return {name: own.pop() for name, own in notations.items() if len(own) == 1}


def get_decimals(table: Any) -> dict[str, str]:
    """Return the decimal marks among the notations of a frame."""
    return {name: each.decimal for name, each in get_notations(table).items() if each.decimal}

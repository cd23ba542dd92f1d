"""Display results as text, tables or JSON."""

from __future__ import annotations

import html
import math
from collections.abc import Hashable, Sequence
from typing import Any

import numpy as np
import pandas as pd

from dask_dml._escapes import escape_cell, escape_controls

_format_number = "{:.4g}".format


class Printed:
    """Base class for results that are displayed as a sequence of paragraphs and tables."""

    # Maximum number of table rows to display; None displays all of them.
    _max_rows: int | None = 30

    def _parts(self) -> Sequence[str | pd.DataFrame]:
        """Return the paragraphs and tables in display order."""
        raise NotImplementedError

    def __repr__(self) -> str:
        texts = (part if isinstance(part, str) else self._as_text(part) for part in self._parts())
        return escape_controls("\n\n".join(texts))

    def _as_text(self, table: pd.DataFrame) -> str:
        # Names are escaped before pandas aligns them.
        shown = table[: self._max_rows].rename(index=_escape_name, columns=_escape_name)
        text = shown.to_string(float_format=_format_number)
        n_hidden = len(table[self._max_rows :]) if self._max_rows else 0
        return f"{text}\n... and {n_hidden:,} more rows" if n_hidden else text

    def _repr_html_(self) -> str:
        return "".join(self._as_html(part) for part in self._parts())

    def _as_html(self, part: str | pd.DataFrame) -> str:
        if isinstance(part, str):
            return f'<p style="white-space: pre-wrap">{html.escape(part)}</p>'
        return part[: self._max_rows].to_html(float_format=_format_number)


def _escape_name(name: Hashable) -> Hashable:
    return escape_cell(name) if isinstance(name, str) else name


def plain_json(value: object) -> Any:
    """Convert a value to JSON-serializable types; NaN and infinity become None."""
    if isinstance(value, dict):
        return {str(name): plain_json(item) for name, item in value.items()}
    if isinstance(value, np.ndarray | np.generic):
        return plain_json(value.tolist())
    if isinstance(value, list | tuple):
        return [plain_json(item) for item in value]
    if value is pd.NaT or (isinstance(value, float) and not math.isfinite(value)):
        return None
    if isinstance(value, pd.Timestamp):
        return value.isoformat()
    return value

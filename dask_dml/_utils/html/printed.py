"""Displays results as text and tables, in a terminal or a notebook."""

from __future__ import annotations

import html
from collections.abc import Hashable, Sequence

import pandas as pd

from dask_dml._escapes import escape_cell, escape_controls
from dask_dml._utils.html.formats import format_count
from dask_dml._utils.html.rendering import wrap_for_notebook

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
        return f"{text}\n{more}" if (more := self._describe_hidden(table)) else text

    def _repr_html_(self) -> str:
        return wrap_for_notebook("".join(self._as_html(part) for part in self._parts()))

    def _as_html(self, part: str | pd.DataFrame) -> str:
        if isinstance(part, str):
            style = "white-space: pre-wrap; overflow-wrap: anywhere"
            return f'<p style="{style}">{html.escape(part)}</p>' if part else ""
        table = part[: self._max_rows].to_html(float_format=_format_number)
        return table + self._as_html(self._describe_hidden(part))

    def _describe_hidden(self, table: pd.DataFrame) -> str:
        n_hidden = len(table[self._max_rows :]) if self._max_rows else 0
        return f"... and {format_count(n_hidden, 'more row')}" if n_hidden else ""


def _escape_name(name: Hashable) -> Hashable:
    return escape_cell(name) if isinstance(name, str) else name

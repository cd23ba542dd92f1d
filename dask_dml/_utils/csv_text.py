"""Formats every CSV file that we write, so that a spreadsheet runs none of its cells."""

from __future__ import annotations

import os
import re

import pandas as pd

# Without a call, a link to a program or a sheet, text such as "-5" or "@home" is left as it is.
_FORMULA = re.compile(r"=|[-+@][^(|!]*[(|!]")


def format_csv(table: pd.DataFrame, header: bool = True) -> tuple[str, int]:
    """Return a table as CSV, and the number of formulas that got an apostrophe before them."""
    safe = table.copy(deep=False)
    n_escaped = 0
    for index, (_, column) in enumerate(table.items()):
        cells, n_formulas = _escape_formulas(column)
        safe.isetitem(index, cells.array)
        n_escaped += n_formulas
    if header:
        names, n_formulas = _escape_formulas(table.columns.to_series())
        safe.columns = pd.Index(names)
        n_escaped += n_formulas
    # A carriage return in a cell would begin a row. Python quotes it only if the lines end in one.
    pieces = safe.to_csv(index=False, header=header, lineterminator="\r\n").split('"')
    pieces[::2] = [unquoted.replace("\r\n", os.linesep) for unquoted in pieces[::2]]
    return '"'.join(pieces), n_escaped


def describe_escapes(n_escaped: int, file: str) -> str:
    """Tell the user how many cells `format_csv` has changed."""
    cells = "1 cell" if n_escaped == 1 else f"{n_escaped:,} cells"
    return f"put an apostrophe before {cells} of {file}, which a spreadsheet would run as formulas"


def _escape_formulas(column: pd.Series) -> tuple[pd.Series, int]:
    if column.dtype.kind in "biufmM":
        return column, 0
    cells = column.tolist()
    formulas = [row for row, cell in enumerate(cells) if _FORMULA.match(str(cell))]
    if not formulas:
        return column, 0
    for row in formulas:
        cells[row] = f"'{cells[row]}"
    return pd.Series(cells, dtype=object), len(formulas)

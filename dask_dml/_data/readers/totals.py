"""Recognizes the row of totals with which a spreadsheet may end."""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import chain

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from dask_dml._data.values.parse_text import NumberFormat, parse_numbers
from dask_dml._utils.typing import Array

_LABEL = re.compile(
    r"(grand |sub-?)?(totals?|totale|totaal|totalt|sum|summe|summa|suma|somme|soma|gesamt\w*"
    r"|insgesamt|ergebnis|razem|celkem|итого|всего|合計|合计|总计)\b(?P<rest>.{0,20})",
    re.IGNORECASE,
)
_DECIMALS = ".,"
_MIN_TERMS = 2
# The terms may have been rounded for display.
_TOLERANCE = 0.01


def ends_in_totals(text: pa.Table, earlier: Iterable[pa.Table]) -> bool:
    """Whether the last row of a file's last part, whose columns are text, sums the other rows.

    A row with a label such as "Total" needs one column that it sums. Otherwise, its first cell
    must be the only blank one of its column, and it must sum two others exactly. The ``earlier``
    parts are read only for such a row.
    """
    if not text.num_rows:
        return False
    cells = [column[-1].as_py() for column in text.columns]
    labeled = [j for j, cell in enumerate(cells) if _is_label(cell, is_first=not any(cells[:j]))]
    if cells[0] and not labeled:
        return False
    position = labeled[0] if labeled else 0
    columns = [j for j, cell in enumerate(cells) if j != position and re.search(r"\d", cell)]
    sums = np.zeros((len(columns), len(_DECIMALS)))
    n_terms = np.zeros_like(sums)
    for rows in chain([text[:-1]], earlier) if columns else ():
        if pc.any(pc.equal(rows[position], cells[position])).as_py():
            return False  # The label is a category, or the table has a total for each group.
        terms = _read_amounts(rows.select(columns))
        sums += np.nansum(terms, axis=-1)
        n_terms += np.count_nonzero(np.nan_to_num(terms), axis=-1)
    totals = _read_amounts(text[-1:].select(columns)).reshape(sums.shape)
    is_sum = np.abs(totals - sums) <= (_TOLERANCE if labeled else 1e-9) * np.abs(sums)
    n_summed = np.count_nonzero((is_sum & (n_terms >= _MIN_TERMS)).any(axis=1))
    return bool(n_summed >= (1 if labeled else 2))


def _is_label(cell: str, is_first: bool) -> bool:
    """After an id, "Total Care" is a name."""
    match = _LABEL.fullmatch(cell.strip())
    return match is not None and (is_first or not re.search(r"\w", match["rest"]))


def _read_amounts(text: pa.Table) -> Array:
    """Parse each column with each decimal mark, whatever its currency."""
    bare = (pc.replace_substring_regex(column, r"[\p{Sc}\s%]", "") for column in text.columns)
    return np.array(
        [
            [parse_numbers(column.combine_chunks(), NumberFormat(mark)) for mark in _DECIMALS]
            for column in bare
        ]
    )

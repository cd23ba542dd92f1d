"""Recognizes the row of totals with which a spreadsheet may end."""

from __future__ import annotations

import re

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from dask_dml._partitions.values.parse_text import NumberFormat, parse_numbers

_LABEL = re.compile(
    r"(grand |sub-?)?(totals?|totale|totaal|totalt|sum|summe|summa|suma|somme|soma|gesamt\w*"
    r"|insgesamt|ergebnis|razem|celkem|итого|всего|合計|合计|总计)\b.{0,20}",
    re.IGNORECASE,
)
_MIN_TERMS = 2
# The terms may have been rounded for display.
_TOLERANCE = 0.01


def ends_in_totals(text: pa.Table, has_earlier_rows: bool) -> bool:
    """Whether the last row of a file's last part, whose columns are text, sums the other rows.

    A row with a label such as "Total" needs one column that it sums. Otherwise, its first cell
    must be the only blank one of its column, and it must sum two others exactly.
    """
    if text.num_rows <= (0 if has_earlier_rows else _MIN_TERMS):
        return False
    cells = [column[-1].as_py() for column in text.columns]
    labeled = [j for j, cell in enumerate(cells) if _LABEL.fullmatch(cell.strip())]
    if not labeled and (cells[0] or has_earlier_rows):
        return False
    position = labeled[0] if labeled else 0
    if pc.sum(pc.equal(text[position], cells[position])).as_py() > 1:
        return False  # The label is a category, or the table has a total for each group.
    n_summed = sum(
        _is_summed(column, has_earlier_rows, _TOLERANCE if labeled else 1e-9)
        for column, cell in zip(text.columns, cells, strict=True)
        if re.search(r"\d", cell)
    )
    return n_summed >= (1 if labeled else 2)


def _is_summed(column: pa.ChunkedArray, has_earlier_rows: bool, tolerance: float) -> bool:
    for decimal in ".,":
        numbers = parse_numbers(column.combine_chunks(), NumberFormat(decimal))
        terms = numbers[:-1]
        total = np.nansum(terms)
        if has_earlier_rows and abs(numbers[-1]) > abs(total):
            return True
        is_sum = abs(numbers[-1] - total) <= tolerance * abs(total)
        if is_sum and np.count_nonzero(np.nan_to_num(terms)) >= _MIN_TERMS:
            return True
    return False

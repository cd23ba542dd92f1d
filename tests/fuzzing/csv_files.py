"""CSV files of random form and content, read beside pandas.

pandas reads all cells as text, with the separator and the encoding that were written. What
`read_frame` makes of them must be the same numbers, times or text.
"""

from __future__ import annotations

import csv
import re
import warnings
from unittest.mock import patch

import dask
import numpy as np
import pandas as pd

from dask_dml import read_frame
from dask_dml._data.readers import csv as csv_files
from dask_dml._data.values.parse_text import BOOLEANS, MISSING_MARKS

MARKS = sorted(MISSING_MARKS)
WORDS = [
    "x",
    "Köln",
    "12A",
    "a,b",
    "a;b",
    'say "no"',
    "two\nlines",
    '12"',
    "1.2.3",
    "é",
    "none",
    "N",
]
CODE = re.compile(r"[-+]?0\d{2,}")


def numbers(random, n):
    kind = random.integers(7)
    if kind == 0:
        return [str(x) for x in random.integers(-50, 10 ** int(random.integers(1, 17)), n)]
    if kind == 1:
        return [
            repr(x) for x in (random.normal(size=n) * 10.0 ** random.integers(-30, 30)).tolist()
        ]
    if kind == 2:
        return [f"{x:.{random.integers(4)}f}" for x in random.normal(0, 1000, n)]
    if kind == 3:
        return [f"{x:+.2e}" for x in random.normal(0, 1000, n)]
    if kind == 4:
        amounts = [f"{x:,.2f}" for x in random.lognormal(6, 3, n)]
        german = str.maketrans(",.", ".,")
        return [x.translate(german) for x in amounts] if random.random() < 0.5 else amounts
    return [str(x) for x in random.integers(0, [2, 2_000][kind - 5], n)]


def texts(random, n):
    return random.choice(WORDS, n).tolist()


def booleans(random, n):
    return random.choice([["true", "false"], ["True", "False"]][random.integers(2)], n).tolist()


def times(random, n):
    days = pd.Timestamp("1999-12-30") + pd.to_timedelta(random.integers(0, 10_000, n), unit="h")
    return days.strftime(["%Y-%m-%d", "%Y-%m-%d %H:%M:%S", "%d.%m.%Y"][random.integers(3)]).tolist()


def codes(random, n):
    return [f"{x:05d}" for x in random.integers(0, 99_999, n)]


def make_column(random, n):
    """Make the cells of a column: mostly of one kind, with gaps and odd ones in some places."""
    makers = [numbers, numbers, texts, booleans, times, codes]
    cells = np.array(makers[random.integers(len(makers))](random, n), object)
    for share, others in ((0.3, random.choice(MARKS, n)), (0.3, texts(random, n))):
        if random.random() < share:
            rows = random.random(n) < random.choice([0.02, 0.5])
            cells = np.where(rows, others, cells)
    if random.random() < 0.1:
        cells[: n // 2] = ""  # empty at first
    return cells.tolist()


def write(random, table, path):
    """Write a table as some program may do it, and return how pandas has to read it."""
    sep = str(random.choice([",", ";", "\t", "|"]))
    encoding = str(random.choice(["utf-8", "utf-8-sig", "cp1252", "utf-16"]))
    line_end = str(random.choice(["\n", "\r\n"]))
    quoting = int(random.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]))
    text = table.to_csv(sep=sep, index=False, quoting=quoting, lineterminator=line_end)
    if random.random() < 0.1:
        text = text.removesuffix(line_end)
    path.write_bytes(text.encode(encoding))
    return {"sep": sep, "encoding": encoding}


def attempt(random, folder):
    """Write a table to some files, and compare what `read_frame` reads with the text in them."""
    n_files = int(random.integers(1, 4))
    names = ["a", "b c", "größe", "d"][: random.integers(2, 5)]
    n_rows = int(random.integers(2, 60)) * n_files
    table = pd.DataFrame({name: make_column(random, n_rows) for name in names})
    expected = []
    for number, rows in enumerate(np.array_split(np.arange(n_rows), n_files)):
        path = folder / f"{number}.csv"
        how = write(random, table.iloc[rows], path)
        expected.append(pd.read_csv(path, dtype=str, keep_default_na=False, **how))
    expected = pd.concat(expected, ignore_index=True)
    with (
        patch.object(csv_files, "PART_BYTES", int(random.integers(20, 3_000))),
        warnings.catch_warnings(record=True) as caught,
        dask.config.set(scheduler="sync"),
    ):
        warnings.simplefilter("always")
        found = read_frame(folder).compute().reset_index(drop=True)
    said = " ".join(str(each.message) for each in caught)
    assert list(found.columns) == names, f"columns {list(found.columns)}"
    assert len(found) == n_rows, f"{len(found)} rows instead of {n_rows}"
    for name in names:
        check_column(found[name], expected[name].str.strip(), f"{name!r}:" in said)


def check_column(found, text, is_named):
    """Compare a column with its text, whose type pandas tells."""
    known = text.where(~text.isin(MISSING_MARKS))
    kind = found.dtype.kind if hasattr(found.dtype, "kind") else "O"
    if known.str.fullmatch(r"[\d.,]*,\d\d").any():  # a decimal comma
        known = known.str.replace(".", "").str.replace(",", ".")
    else:
        known = known.str.replace(",", "")
    if kind in "iuf":
        np.testing.assert_array_equal(found.to_numpy(float, na_value=np.nan), known.astype(float))
    elif kind == "b":
        assert found.dropna().tolist() == known.dropna().map(BOOLEANS).tolist()
    elif kind == "M":
        day_first = known.dropna().str.contains(".", regex=False).any()
        form = "%d.%m.%Y" if day_first else "ISO8601"
        assert (found.dropna() == pd.to_datetime(known.dropna(), format=form)).all()
    else:
        assert found.fillna("").tolist() == text.tolist()
        are_numbers = pd.to_numeric(known, errors="coerce").notna()[known.notna()].all()
        has_codes = known.dropna().map(lambda cell: bool(CODE.fullmatch(cell))).any()
        assert is_named or has_codes or not are_numbers, "numbers stayed text without a word"

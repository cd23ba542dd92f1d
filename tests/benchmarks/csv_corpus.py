"""Reads every CSV file below some folders, beside DuckDB, and lists those that come out otherwise.

    python tests/benchmarks/csv_corpus.py FOLDER ...

It suits the test files of other projects. DuckDB errs too, so look at each file that differs.
"""

from __future__ import annotations

import re
import sys
import warnings
from collections import defaultdict
from pathlib import Path

import duckdb
import numpy as np
import pandas as pd

import dask_dml as dml
from dask_dml.errors import DataWarning, IngestError

SAME = "the same as in DuckDB"
# Each cause of a refusal, with a pattern of its messages.
CAUSES = {
    "no header": "seems to have no header",
    "two rows of header": "header of two rows",
    "rows of different lengths": "not a table|[Ee]xpected \\d+ columns",
    "stray quotes": "quotation mark|quote",
    "two tables": "may be a table",
    "more or fewer names than values": "names of columns, and",
    "two separators": "in every line",
    "NUL bytes": "NUL bytes",
    "empty": "is empty|no rows",
}


def describe_difference(ours: pd.DataFrame, texts: pd.DataFrame) -> str:
    """Compare the shapes, and each text or number with DuckDB's text. Return "" if all agree."""
    if ours.shape != texts.shape:
        return f"shape {ours.shape} against {texts.shape}"
    for j, dtype in enumerate(ours.dtypes):
        values = ours.iloc[:, j].reset_index(drop=True)
        text = texts.iloc[:, j].astype("str").str.strip()
        if dtype.kind in "iuf":
            numbers = pd.to_numeric(text, errors="coerce").astype(float)
            differs = numbers.notna() & ~np.isclose(values.astype(float), numbers)
        elif pd.api.types.is_string_dtype(values):
            stripped = values.astype("str").str.strip()
            differs = values.notna() & (stripped != text.fillna(""))
        else:
            continue
        if differs.any():
            row = differs.argmax()
            return f"{values[row]!r:.60} against {text[row]!r:.60}"
    return ""


def classify(path: Path) -> tuple[str, str]:
    """Return what happened to a file, and the details."""
    try:
        with warnings.catch_warnings(record=True, action="always", category=DataWarning) as caught:
            ours = dml.read_frame(path).compute(scheduler="sync")
    except IngestError as error:
        message = " ".join(str(error).replace(str(path.absolute()), "it").split())
        cause = next((name for name, text in CAUSES.items() if re.search(text, message)), "other")
        return f"refused: {cause}", message[:200]
    try:
        texts = duckdb.read_csv(str(path), all_varchar=True, hive_partitioning=False).df()
    except duckdb.Error:
        return "read, and refused by DuckDB", f"shape {ours.shape}"
    difference = describe_difference(ours, texts)
    if not difference:
        return SAME, ""
    return ("differs with a warning" if caught else "differs in silence"), difference


def main(folders: list[str]) -> None:
    outcomes = defaultdict(list)
    for path in sorted(path for folder in folders for path in Path(folder).rglob("*.[ct]sv")):
        if path.is_file():
            outcome, details = classify(path)
            outcomes[outcome].append(f"  {path}: {details}")
    for outcome, lines in sorted(outcomes.items()):
        print(f"{len(lines)} {outcome}", *([] if outcome == SAME else lines), sep="\n")


if __name__ == "__main__":
    main(sys.argv[1:])

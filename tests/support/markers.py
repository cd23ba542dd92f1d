"""A table with a marker in every value that a model does not use, and a search for the markers."""

from __future__ import annotations

import re

import numpy as np
import pandas as pd

DROPPED = {"faith": "drop", "seen_on": "drop"}
_MARKER = re.compile(rb"MARK[a-z]+|(?<![\d.])71425\d{4}|1987-06-05|/1913")


def make_marked_table(n_rows=1_200):
    """Return patients, whose target is "ill". It also depends on a column that is `DROPPED`."""
    rng = np.random.default_rng(0)
    rows = np.arange(n_rows)
    table = pd.DataFrame(
        {
            "email": [f"MARKemail{i}@example.org" for i in rows],
            "login": pd.Categorical([f"MARKlogin{i}" for i in rows]),
            "insurance": 714_250_000 + rows,
            "card": [str(714_251_234_000_000_000 + 7_919 * i) for i in rows],
            "token": "MARKtoken",
            "site": 714_259_999,
            "exported": pd.Timestamp("1987-06-05"),
            "note": [f"spoke with MARKnote{i} today" for i in rows],
            "seen_on": [f"{a:02}/{b:02}/1913" for a, b in rng.integers(1, 13, (n_rows, 2))],
            "faith": rng.choice(["MARKone", "MARKother"], n_rows),
            "weight": rng.normal(70.0, 10.0, n_rows).round(2).astype(str).tolist(),
            "country": rng.choice(["NL", "DE"], n_rows),
            "age": rng.normal(50.0, 10.0, n_rows),
        }
    )
    table.loc[::300, "weight"] = "MARKunreadable"
    risk = table["age"] + 15.0 * (table["faith"] == "MARKone") + rng.normal(0.0, 10.0, n_rows)
    return table.assign(ill=risk > 60.0)


def find_markers(folder):
    """Return the markers in each file of a folder that has some."""
    files = [path for path in folder.rglob("*") if path.is_file()]
    assert files
    by_file = {str(path.relative_to(folder)): _MARKER.findall(path.read_bytes()) for path in files}
    return {name: set(markers) for name, markers in by_file.items() if markers}

"""What the hints of a profile find in real tables, and what a target adds to its cost."""

from __future__ import annotations

import math
import tempfile
import time
from collections.abc import Callable
from itertools import cycle
from typing import Any

import numpy as np
import pandas as pd
from figures import Figure, Part
from real_tables import TABLES, load_splits

import dask_dml as dml
from dask_dml.datasets.orders import orders

N_TABLES = 20
WRONG_FRACTION = 0.03  # of the rows, in which a planted leak has another row's value
MIN_STRENGTH = 0.75


def plant_amount(levels: pd.Series[Any], rng: np.random.Generator) -> pd.Series[Any]:
    """A fee that is computed from the outcome."""
    return 40.0 + 7.0 * (levels + rng.normal(0.0, 0.1 * levels.std(), len(levels)))


def plant_status(levels: pd.Series[Any], rng: np.random.Generator) -> pd.Series[Any]:
    """A status in words, which is set after the outcome."""
    bands = levels if levels.nunique() <= 10 else pd.qcut(levels, 8, duplicates="drop")
    codes, _ = pd.factorize(bands)
    return pd.Series([f"status {chr(97 + code)}" for code in codes], levels.index)


def plant_date(levels: pd.Series[Any], rng: np.random.Generator) -> pd.Series[Any]:
    """The day on which a case was closed: only cases of one class have it, or it is a duration."""
    if levels.nunique() == 2:
        days = pd.Series(rng.integers(0, 900, len(levels)), levels.index).where(levels > 0)
    else:
        days = (900 * levels.rank(pct=True)).round() + rng.integers(0, 30, len(levels))
    return pd.Timestamp("2020-01-01") + pd.to_timedelta(days, "D")


def name_leaks(table: pd.DataFrame) -> dict[str, float]:
    strengths = dml.profile(table, target="outcome").overview["explains"]
    return dict(strengths[strengths >= MIN_STRENGTH].items())


def bench_leaks(scale: float) -> Part:
    """Profile every third real table as it is, and with a leak of one of three kinds."""
    del scale
    rng = np.random.default_rng(0)
    missed = []
    others = []
    plants = cycle([plant_amount, plant_status, plant_date])
    for name, plant in zip(list(TABLES)[::3][:N_TABLES], plants, strict=False):
        split = next(load_splits(name))
        table = split.X.assign(outcome=split.y)
        others += [f"{name}: {column} ({r2:.2f})" for column, r2 in name_leaks(table).items()]
        codes, _ = pd.factorize(split.y, sort=True)
        levels = pd.Series(codes, table.index) if split.has_classes else split.y
        leak = plant(levels, rng)
        leak = leak.mask(rng.random(len(leak)) < WRONG_FRACTION, rng.permutation(leak))
        if "planted" not in name_leaks(table.assign(planted=leak)):
            missed.append(name)
    where = f"in {N_TABLES} real tables"
    return Part(
        [
            Figure(f"planted leaks without a hint, {where}", len(missed), "", 2, "; ".join(missed)),
            Figure(
                f"other columns with a hint, {where}", len(others), "", math.inf, "; ".join(others)
            ),
        ]
    )


def bench_profile(scale: float) -> Part:
    """Profile orders in Parquet files, with and without the target."""
    n_rows = int(10_000_000 * scale)
    cpu_s = {}
    with tempfile.TemporaryDirectory(prefix="dml-bench-") as folder:
        orders(n_rows).to_parquet(folder)
        for target in ("returned", None, "returned"):  # The first run warms up.
            started_s = time.process_time()
            dml.profile(folder, target)._repr_html_()
            cpu_s[target] = time.process_time() - started_s
    what = f"profile of {n_rows:,} orders, CPU with y over that without"
    detail = f"{cpu_s['returned']:.1f} s and {cpu_s[None]:.1f} s"
    return Part([Figure(what, cpu_s["returned"] / cpu_s[None], "x", 1.5, detail)])


BENCHES: dict[str, Callable[[float], Part]] = {"leaks": bench_leaks, "profile": bench_profile}

"""A table of patients for the tests of differential privacy.

As a program, it fits a model: ``python patients.py FILES LEDGER [SCHEDULER]``. It prints a line
for each event of the fit, and then the coefficients.
"""

from __future__ import annotations

import sqlite3
import sys
from contextlib import closing
from unittest.mock import patch

import numpy as np
import pandas as pd

from dask_dml import privacy

SCHEMA = {
    "age": (0, 120),
    "dose": (0, 50),
    "ward": ["A", "B", "C"],
    "days": (0, 100),
    "died": [False, True],
}


def make_patients(n_rows, seed=0):
    """Age acts on both targets by a bent line, the dose is skewed, and some values are missing."""
    rng = np.random.default_rng(seed)
    age = rng.uniform(18, 95, n_rows)
    dose = rng.exponential(4, n_rows)
    ward = rng.choice(["A", "B", "C"], n_rows)
    risk = np.abs(age - 50) / 8 - 0.2 * dose + (ward == "B") - 2
    return pd.DataFrame(
        {
            "patient": rng.integers(n_rows // 2 + 1, size=n_rows),
            "age": age,
            "dose": np.where(rng.random(n_rows) < 0.05, np.nan, dose),
            "ward": ward,
            "days": 30 + 3 * risk + rng.normal(size=n_rows),
            "died": rng.logistic(size=n_rows) < risk,
        }
    )


def open_table(source, ledger, epsilon=10.0, schema=SCHEMA, **options):
    return privacy.PrivateTable(source, schema, ledger=ledger, epsilon=epsilon, **options)


def seeded_noise():
    """Return a context with repeatable noise, so that a test of accuracy cannot fail by chance."""
    rng = np.random.default_rng(0)

    def add_noise(exact, std):
        return exact + rng.normal(0.0, std, len(exact)).astype(np.int64), 0.0

    return patch("dask_dml.privacy._gate.add_noise", add_noise)


def read_ledger(path, query):
    with closing(sqlite3.connect(path)) as database:
        return database.execute(query).fetchall()


def main(files, ledger, scheduler=None):
    from distributed import Client

    client = Client(scheduler) if scheduler else None
    table = open_table(files, ledger, epsilon=1.5, unit="patient")
    model = privacy.LogisticRegression(callbacks=[lambda event: print("event", flush=True)])
    print(model.fit(table, "died").coef_.tobytes().hex(), flush=True)
    if client:
        client.close()


if __name__ == "__main__":
    main(*sys.argv[1:])

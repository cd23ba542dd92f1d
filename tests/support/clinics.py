"""A table of patients at three clinics, of which the west has no diabetic and measures no dose."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest

import dask_dml as dml
from support.old_stores import ingest_in_any_form

SIZES = {"north": 500, "south": 300, "west": 160}
SITES = [*SIZES]
allow_bins = pytest.mark.filterwarnings("ignore:.* needs counts in bins")


def make_patients():
    rng = np.random.default_rng(7)
    site = np.repeat(SITES, [*SIZES.values()])
    n = len(site)
    age = rng.normal(50, 10, n) + 8 * (site == "south")
    dose = rng.lognormal(size=n)
    diabetes = np.where(site == "west", "none", rng.choice(["early", "none", "severe"], n))
    risk = (age - 55) / 10 + np.log(dose) + (diabetes == "severe")
    return pd.DataFrame(
        {
            "site": site,
            "age": age,
            "dose": np.where((site == "west") | (rng.random(n) < 0.1), np.nan, dose),
            "visits": np.where(rng.random(n) < 0.1, np.nan, rng.poisson(3, n)),
            "diabetes": diabetes,
            "weight": rng.uniform(0.5, 2.0, n),
            "ill": (risk + rng.logistic(size=n) > 0.5).astype(int),
            "stage": np.digitize(risk + rng.normal(size=n) / 2, [-1.0, 1.0]),
            "cost": 100 + 5 * risk + rng.normal(size=n),
        }
    )


PATIENTS = make_patients()
# The same, except that the west has all columns and categories. A study then needs no per-party.
ALIKE = PATIENTS.copy()
ALIKE.loc[800:, ["dose", "diabetes"]] = PATIENTS.loc[:159, ["dose", "diabetes"]].set_axis(
    range(800, 960)
)
FEATURES = ["age", "dose", "visits", "diabetes"]
ONE_HOT = pd.get_dummies(PATIENTS[FEATURES], prefix_sep="=", dtype=float)


def ingest_patients(table, store, target="ill", encoding="categorical", weight=None):
    columns = [*FEATURES, target, *filter(None, [weight])]
    options = {encoding: ["diabetes"], "sample_weight": weight, "chunks": (200, -1)}
    return ingest_in_any_form(
        table[columns], store, target, missing="keep", overwrite=True, **options
    )


def open_clinics(folder, target="ill", table=PATIENTS, **options):
    for site, rows in table.groupby("site"):
        ingest_patients(rows, folder / site, target, **options)
    return dml.open_dataset([folder / site for site in SITES], join="rows", owners=SITES)

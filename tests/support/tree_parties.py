"""Customers of whom a bank, a shop and a clinic hold different columns, for boosted trees."""

from dataclasses import asdict

import numpy as np
import pandas as pd

import dask_dml as dml
from dask_dml.ensemble._booster import BoostingSolver

COLUMNS = {
    "bank": ["income", "age", "branch"],
    "shop": ["spent", "returns", "item"],
    "clinic": ["pulse", "plan"],
}
CATEGORICAL = ["branch", "item", "plan"]
N_UNMATCHED = 20


def make_customers(n_rows=1500, seed=0):
    """Return columns with ties, blanks, zeros, infinity, and more categories than fit in a byte."""
    rng = np.random.default_rng(seed)
    table = pd.DataFrame(
        {
            "income": rng.normal(size=n_rows),
            "age": rng.integers(18, 90, n_rows).astype(float),
            "branch": rng.choice(["east", "west", "north", None], n_rows),
            "spent": np.where(rng.random(n_rows) < 0.2, np.nan, rng.normal(size=n_rows).round(2)),
            "returns": rng.exponential(size=n_rows) * (rng.random(n_rows) < 0.08),
            "item": [f"i{j}" for j in rng.integers(300, size=n_rows) * (rng.random(n_rows) < 0.6)],
            "pulse": rng.normal(70, 10, n_rows),
            "plan": rng.choice(["a", "b", "c"], n_rows),
        }
    )
    amount = (
        table["income"] * table["spent"].fillna(2.0)
        + table["income"]
        + (table["item"] == "i0")
        + (table["plan"] == "a") * (table["branch"] == "east")
        + table["pulse"] / 20
        + rng.normal(0, 0.3, n_rows)
    )
    return table.assign(
        amount=amount,
        label=np.where(amount > amount.median(), "yes", "no"),
        grade=pd.qcut(amount, 3, labels=False),
        weight=rng.choice([0.0, 0.5, 1.0, 3.0], n_rows),
        id=rng.permutation(n_rows) + n_rows * seed,
    )


def write_stores(folder, table, target, columns=COLUMNS, weight=None, prefix="", chunks=400):
    """Give the bank the target. Each party lacks some ids, and the others shuffle their rows."""
    stores = {}
    for number, (party, names) in enumerate(columns.items()):
        rows = table.drop(table.index[number * N_UNMATCHED :][:N_UNMATCHED])
        roles = {"target": target, "sample_weight": weight} if party == "bank" else {}
        if party != "bank":
            rows = rows.sample(frac=1.0, random_state=number)
        stores[prefix + party] = folder / f"{prefix}{party}.party.zarr"
        dml.ingest(
            rows[[*names, "id", *filter(None, roles.values())]],
            stores[prefix + party],
            ids="id",
            categorical=[name for name in names if name in CATEGORICAL],
            chunks=chunks,
            overwrite=True,
            **roles,
        )
    return stores


def join(stores, has_owners=True):
    owners = list(stores) if has_owners else None
    return dml.open_dataset(list(stores.values()), join="id", owners=owners)


def assert_same_trees(model, expected):
    np.testing.assert_equal(asdict(model._ensemble), asdict(expected._ensemble))


def disturb_a_tree(monkeypatch, disturb):
    """Call a function once, when the third tree has a few splits. Return a list that tells so."""
    ask = BoostingSolver._ask_for_histograms
    calls = []

    def disturb_and_ask(solver, start, grower):
        if start.n_finished == 2 and len(grower.splits.table) > 2 and not calls:
            calls.append(disturb())
        return ask(solver, start, grower)

    monkeypatch.setattr(BoostingSolver, "_ask_for_histograms", disturb_and_ask)
    return calls

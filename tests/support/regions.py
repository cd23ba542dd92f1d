"""Two regions, in each of which a bank and an insurer hold different columns."""

import numpy as np
import pandas as pd

import dask_dml as dml

REGIONS = {"north": slice(0, 300), "south": slice(300, 600)}
PARTIES = [f"{region}_{kind}" for region in REGIONS for kind in ("bank", "insurer")]
N_UNMATCHED = 10


def make_customers(n_rows=600):
    rng = np.random.default_rng(7)
    table = pd.DataFrame(rng.normal(size=(n_rows, 3)), columns=["income", "debt", "claims"])
    table["plan"] = [*rng.choice(["a", "c"], 300), *rng.choice(["a", "b", "c"], 300)]
    risk = table["debt"] + table["claims"] + (table["plan"] == "a")
    table["late"] = (risk > rng.logistic(size=n_rows)).astype(int)
    return table.assign(id=rng.integers(2**60, 2**62, n_rows))


CUSTOMERS = make_customers()
MATCHED = pd.concat([CUSTOMERS[rows][N_UNMATCHED:-N_UNMATCHED] for rows in REGIONS.values()])
FEATURES = pd.get_dummies(MATCHED.drop(columns=["late", "id"]), dtype=float).to_numpy()


def write_region(folder, region, at_bank=("income", "debt"), target="late"):
    rows = CUSTOMERS[REGIONS[region]]
    at_insurer = [name for name in ("debt", "claims", "plan") if name not in at_bank]
    bank = rows[:-N_UNMATCHED][[*at_bank, "id", *filter(None, [target])]]
    insurer = rows[N_UNMATCHED:][[*at_insurer, "id"]].sample(frac=1.0, random_state=0)
    options = {"ids": "id", "chunks": 100, "overwrite": True}
    dml.ingest(bank, folder / f"{region}_bank.party.zarr", target, **options)
    dml.ingest(insurer, folder / f"{region}_insurer.party.zarr", categorical=["plan"], **options)


def open_regions(folder, has_owners=True):
    """Join both regions, which list their parties in different orders."""
    regions = [
        dml.open_dataset(
            [folder / f"{name}.party.zarr" for name in names],
            join="id",
            owners=names if has_owners else None,
        )
        for names in (PARTIES[:2], PARTIES[:1:-1])
    ]
    return dml.open_dataset(regions, join="rows")

"""The how-to recipes for groups agree with plain pandas, however the rows are partitioned."""

from __future__ import annotations

import re
from contextlib import nullcontext
from pathlib import Path

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from distributed import Client

from dask_dml.datasets.orders import orders

PAGE = Path(__file__).resolve().parents[2] / "docs" / "getting-started/how-to.md"
COUNTRIES = pd.DataFrame({"country": ["DE", "FR"], "vat": [0.19, 0.2]})
HISTORY = ["last_returned", "mean_returned"]
NO_DELAY = np.timedelta64(0, "D")


def read_recipe(heading):
    section = PAGE.read_text("utf-8").split(f"\n## {heading}")[1]
    return re.search(r"```python\n(.*?)```", section, re.DOTALL)[1]


def define_functions(heading):
    """Run a recipe up to its last paragraph of functions. `test_docs.py` runs all of it."""
    paragraphs = read_recipe(heading).split("\n\n")
    definitions = [text for text in paragraphs if text.startswith(("import ", "def "))]
    names = {"__name__": "__main__"}
    exec("\n".join(definitions), names)
    return names


@pytest.fixture(params=["threads", pytest.param("cluster", marks=pytest.mark.slow)])
def scheduler(request):
    is_local = request.param == "threads"
    with nullcontext() if is_local else Client(request.getfixturevalue("cluster")):
        yield


@pytest.fixture
def events():
    """Orders in random order, with ties in time, missing values and a repeating index."""
    rng = np.random.default_rng(0)
    n_rows = 120
    columns = {
        "order_id": np.arange(n_rows),
        "ordered_at": np.datetime64("2024-01-01", "s")
        + rng.integers(12, size=n_rows).astype("m8[D]"),
        "merchant": pd.array(rng.choice(["a", "b", "c", None], n_rows), "str"),
        "country": pd.array(rng.choice(["DE", "FR", "US", None], n_rows), "str"),
        "returned": rng.choice([0.0, 1.0, np.nan], n_rows, p=[0.5, 0.4, 0.1]),
    }
    return pd.DataFrame(columns, index=np.arange(n_rows) % 7)


def compute_features(events, delay):
    make_features = define_functions("Add joins")["make_features"]
    lazy = dd.from_pandas(events, npartitions=5, sort=False)
    return make_features(lazy, COUNTRIES, delay).compute().set_index("order_id").sort_index()


def look_up_history(events, order, delay):
    is_known = events["ordered_at"] + delay < order.ordered_at
    earlier = events[is_known & (events["merchant"] == order.merchant)].dropna(subset="returned")
    latest = earlier[earlier["ordered_at"] == earlier["ordered_at"].max()]
    return latest["returned"].mean(), earlier["returned"].mean()


@pytest.mark.usefixtures("scheduler")
def test_the_features_equal_those_of_a_loop_over_the_rows(events):
    vat = events["country"].map(COUNTRIES.set_index("country")["vat"])
    for delay in (NO_DELAY, np.timedelta64(3, "D")):
        features = compute_features(events, delay)
        expected = [look_up_history(events, order, delay) for order in events.itertuples()]
        np.testing.assert_allclose(features[HISTORY], expected)
        np.testing.assert_array_equal(features["vat"], vat)


def test_a_target_affects_only_the_features_of_later_rows(events):
    before = compute_features(events, NO_DELAY).drop(columns="returned")
    complete = events.dropna().sort_values("ordered_at")
    for order in complete.iloc[[0, len(complete) // 2]].itertuples():
        flipped = events["returned"].mask(events["order_id"] == order.order_id, 1 - order.returned)
        after = compute_features(events.assign(returned=flipped), NO_DELAY).drop(columns="returned")
        is_later = before["ordered_at"] > order.ordered_at
        pd.testing.assert_frame_equal(after[~is_later], before[~is_later], check_exact=True)
        assert not after[is_later].equals(before[is_later])


@pytest.mark.usefixtures("scheduler")
def test_each_row_is_predicted_by_the_model_of_its_group():
    table = orders(400).compute().sample(frac=1, random_state=0)
    table["department"] = pd.array(np.resize(["books", "toys", "new", None], len(table)), "str")
    table.index = np.arange(len(table)) % 7
    train = table[table["department"] != "new"]

    # The recipe's own lines fit and predict, on these tables instead of its example.
    names = define_functions("Fit a model for each group")
    names["train"] = dd.from_pandas(train, npartitions=5, sort=False)
    names["test"] = dd.from_pandas(table, npartitions=3, sort=False)
    recipe = read_recipe("Fit a model for each group")
    exec(recipe[recipe.index("fitted = ") :], names)

    expected = np.full(len(table), np.nan)
    for name, rows in train.groupby("department"):
        is_member = table["department"] == name
        expected[is_member] = names["fit_group"](rows).predict(table[is_member])
    np.testing.assert_array_equal(names["predicted"]["predicted_days"], expected)

"""Parties that are split both ways give the model of the pooled table."""

import numpy as np
import pytest
import sklearn.linear_model
from support.regions import FEATURES, MATCHED, PARTIES, REGIONS, open_regions, write_region

import dask_dml as dml
from dask_dml.ensemble import RandomForestClassifier
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model import Ridge
from dask_dml.model_selection import train_test_split


@pytest.fixture
def folder(tmp_path):
    for region in REGIONS:
        write_region(tmp_path, region)
    return tmp_path


@pytest.mark.parametrize("has_owners", [True, False])
@pytest.mark.parametrize(("columns", "at"), [(["plan", "debt"], [1, 3, 4, 5]), (["claims"], [2])])
def test_a_split_of_some_columns_gives_the_pooled_model(folder, columns, at, has_owners):
    dataset = open_regions(folder, has_owners)
    train, _ = train_test_split(dataset.select(columns), random_state=0)
    rows = MATCHED["id"].isin(train.ids.compute())
    pooled = sklearn.linear_model.Ridge().fit(FEATURES[rows][:, at], MATCHED["late"][rows])
    model = Ridge(tol=1e-14).fit(train)
    for form in (dataset, MATCHED):
        np.testing.assert_allclose(model.predict(form), pooled.predict(FEATURES[:, at]), atol=1e-6)


def test_the_slices_of_any_region_take_raw_rows_and_hide_the_others_columns(folder):
    model = Ridge().fit(open_regions(folder))
    for party in PARTIES[2:]:
        model.save(folder / party, owner=party)
    assert "plan" not in (folder / "south_bank" / "zarr.json").read_text()
    whole = dml.load_model([folder / party for party in PARTIES[2:]])
    np.testing.assert_array_equal(whole.predict(MATCHED), model.predict(MATCHED))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"at_bank": ["debt"]}, "south_bank' lacks 1 .* 'income'"),
        ({"at_bank": ["income"]}, "differently.* 'south_insurer' has 'claims', 'debt'"),
        ({"target": None}, "south_bank' has no target"),
    ],
)
def test_a_region_that_differs_is_named(folder, options, message):
    write_region(folder, "south", **options)
    with pytest.raises(DataError, match=message):
        open_regions(folder)


def test_a_forest_is_refused(folder):
    with pytest.raises(IncompatibleError, match=r"north_bank.* use HistGradientBoostingClassifier"):
        RandomForestClassifier().fit(open_regions(folder))


def test_a_store_that_is_listed_twice_is_refused(folder):
    with pytest.raises(DataError, match="listed twice"):
        dml.open_dataset([folder / "north_bank.party.zarr"] * 2, join="rows")

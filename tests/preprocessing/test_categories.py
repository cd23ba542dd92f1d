"""Frames get categories and indicators, and come out as frames of the same library."""

from __future__ import annotations

import dask.dataframe as dd
import numpy as np
import pandas as pd
import polars as pl
import pytest
from sklearn.pipeline import make_pipeline
from support.tables import count_reads, make_visits

import dask_dml as dml
from dask_dml.errors import DataError
from dask_dml.preprocessing import Categorizer, DummyEncoder

VISITS = make_visits()[["amount", "country", "items"]]
EXPECTED = VISITS.astype({"country": "category"})


def test_text_becomes_categories_that_all_partitions_share(tmp_path):
    frame, reads = count_reads(VISITS)
    categorizer = Categorizer()
    found = categorizer.fit_transform(frame)
    assert sorted(reads) == [0, 1, 2, 3]
    assert found["country"].cat.known
    pd.testing.assert_frame_equal(found.compute(), EXPECTED)
    assert categorizer.columns_.tolist() == ["country"]
    dml.save(categorizer, tmp_path / "model.zarr")
    loaded = dml.load_model(tmp_path / "model.zarr")
    pd.testing.assert_frame_equal(loaded.transform(VISITS), EXPECTED)
    assert loaded.categories_ == categorizer.categories_


def test_columns_and_categories_can_be_given():
    frame, reads = count_reads(VISITS)
    found = Categorizer(categories={"items": (range(5), True)}).fit_transform(frame)
    assert not reads
    assert found["items"].dtype == pd.CategoricalDtype(range(5), ordered=True)
    found = Categorizer(columns=["items"]).fit_transform(VISITS)
    assert found["items"].cat.categories.tolist() == [0, 1, 2, 3, 4]
    assert found["country"].dtype == VISITS["country"].dtype


@pytest.mark.parametrize("drop_first", [False, True])
def test_dummy_encoding_round_trips(drop_first):
    known = EXPECTED.dropna() if drop_first else EXPECTED
    encoder = DummyEncoder(drop_first=drop_first)
    found = encoder.fit_transform(dd.from_pandas(known, npartitions=3))
    expected = pd.get_dummies(known, drop_first=drop_first)
    pd.testing.assert_frame_equal(found.compute(), expected)
    assert encoder.get_feature_names_out().tolist() == expected.columns.tolist()
    pd.testing.assert_frame_equal(encoder.inverse_transform(found).compute(), known)


def test_an_unseen_category_has_no_dummy_column(tmp_path):
    encoder = make_pipeline(Categorizer(), DummyEncoder()).fit(VISITS[["country"]])
    dml.save(encoder, tmp_path / "model.zarr")
    encoder = dml.load_model(tmp_path / "model.zarr").set_output(transform="pandas")
    new = pd.DataFrame({"country": ["FR", "NL"]})
    assert encoder.transform(new).to_numpy().tolist() == [[False, False], [False, True]]


def test_polars_frames_stay_polars_frames():
    visits = pl.DataFrame({"country": ["NL", None, "DE"], "items": [1, 2, 3]})
    found = make_pipeline(Categorizer(), DummyEncoder()).fit_transform(visits)
    assert isinstance(found, pl.DataFrame)
    assert {*found.columns} == {"items", "country_DE", "country_NL"}


def test_non_categorical_input_is_refused_with_the_remedy():
    with pytest.raises(TypeError, match=r"takes a DataFrame .* got ndarray"):
        Categorizer().fit(np.ones((2, 2)))
    with pytest.raises(DataError, match=r"'country' must be categorical.*Categorizer\(\)"):
        DummyEncoder(columns=["country"]).fit(VISITS)
    with pytest.raises(DataError, match=r"'country' must be categorical.*Categorizer\(\)"):
        DummyEncoder().fit(dd.from_pandas(VISITS, npartitions=2))
    unknown = dd.from_pandas(EXPECTED, npartitions=2)
    unknown["country"] = unknown["country"].cat.as_unknown()
    with pytest.raises(DataError, match=r"known categories"):
        DummyEncoder().fit(unknown)
    with pytest.raises(DataError, match="do not match the training columns"):
        DummyEncoder().fit(EXPECTED).transform(EXPECTED[["country"]])


def test_columns_may_be_numbered_and_dummies_in_another_order():
    table = pd.DataFrame({0: ["a", "b", "c"], 1: ["x", "x", "y"]})
    coded = Categorizer().fit_transform(table)
    encoder = DummyEncoder().fit(coded)
    found = encoder.inverse_transform(encoder.transform(coded).iloc[:, ::-1])
    assert found[0].tolist() == ["a", "b", "c"]

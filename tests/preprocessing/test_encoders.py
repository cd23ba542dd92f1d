"""Encoders give scikit-learn's attributes and results for dask data, and codes for models."""

from __future__ import annotations

import dask.dataframe as dd
import numpy as np
import pandas as pd
import polars as pl
import pytest
import sklearn.linear_model
import sklearn.preprocessing
from dask import delayed
from sklearn.pipeline import make_pipeline
from sklearn.utils.estimator_checks import parametrize_with_checks
from support.tables import assert_same_fit, count_reads, make_visits

from dask_dml import preprocessing
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model import LogisticRegression
from dask_dml.preprocessing import OneHotEncoder, OrdinalEncoder, SplineTransformer, StandardScaler

VISITS = make_visits()
LEVELS = VISITS[["country", "items", "shop"]]
TOLERANT = {"handle_unknown": "infrequent_if_exist"}


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("OneHotEncoder", {}),
        ("OneHotEncoder", {"drop": "first"}),
        ("OneHotEncoder", {"min_frequency": 10}),
        ("OneHotEncoder", {"max_categories": 4, **TOLERANT}),
        ("OneHotEncoder", {"min_frequency": 0.003, "drop": "if_binary", "sparse_output": False}),
        ("OrdinalEncoder", {"encoded_missing_value": -1}),
        ("OrdinalEncoder", {"min_frequency": 9}),
    ],
)
def test_frames_are_encoded_as_by_scikit_learn(name, arguments):
    theirs = getattr(sklearn.preprocessing, name)(**arguments)
    expected = theirs.fit_transform(LEVELS)
    expected = expected.toarray() if hasattr(expected, "toarray") else expected
    mine = getattr(preprocessing, name)(**arguments)
    frame, reads = count_reads(LEVELS)
    found = mine.fit_transform(frame)
    assert sorted(reads) == [0, 1, 2, 3]
    np.testing.assert_array_equal(np.asarray(found), expected)
    np.testing.assert_array_equal(mine.transform(LEVELS), expected)
    assert_same_fit(mine, theirs)
    assert mine.get_feature_names_out().tolist() == theirs.get_feature_names_out().tolist()


@pytest.mark.slow
def test_one_hot_features_reach_a_model_as_codes():
    y = (VISITS["country"] == "NL").astype(int)
    y[::10] = 1 - y[::10]
    encoder = OneHotEncoder()
    block = encoder.fit_transform(LEVELS)
    assert isinstance(block, CategoricalBlock)
    assert block.codes.shape == LEVELS.shape
    frame = dd.from_pandas(LEVELS.assign(y=y), npartitions=2)
    lazy = encoder.fit_transform(frame[[*LEVELS]])
    assert isinstance(lazy.to_delayed()[0, 0].compute().block, CategoricalBlock)
    model = LogisticRegression().fit(lazy, frame["y"])
    assert model.feature_names_in_[0] == "country_DE"
    assert model.score(block, y) == pytest.approx(0.9, abs=0.01)
    theirs = sklearn.linear_model.LogisticRegression(tol=1e-9, max_iter=1000).fit(block, y)
    np.testing.assert_allclose(theirs.coef_, model.coef_, atol=1e-3)


@pytest.mark.slow
def test_unknown_categories_follow_handle_unknown():
    frame, _ = count_reads(LEVELS[["country"]])
    new = dd.from_pandas(pd.DataFrame({"country": ["NL", "FR"]}), npartitions=2)
    with pytest.raises(ValueError, match=r"unknown categories \['FR'\] in column 0"):
        OneHotEncoder().fit(frame).transform(new).compute()
    ignoring = OneHotEncoder(handle_unknown="ignore").fit(frame)
    assert ignoring.transform(new).compute().toarray().tolist() == [[0, 1, 0], [0, 0, 0]]
    numbers = OrdinalEncoder(handle_unknown="use_encoded_value", unknown_value=-1).fit(frame)
    assert numbers.transform(new).compute()["country"].tolist() == [1, -1]


def test_a_column_may_be_text_in_one_partition_and_a_number_in_another():
    parts = [pd.DataFrame({"c": [1, 2]}, dtype=object), pd.DataFrame({"c": ["1", "b"]})]
    frame = dd.from_delayed(list(map(delayed, parts)), meta=parts[0], verify_meta=False)
    encoder = OneHotEncoder()
    assert np.asarray(encoder.fit_transform(frame)).argmax(axis=1).tolist() == [0, 1, 0, 2]
    assert encoder.categories_[0].tolist() == ["1", "2", "b"]


@pytest.mark.filterwarnings("ignore:Dates and durations that are categories")
def test_other_types_are_encoded():
    frame = pd.DataFrame(
        {
            "day": pd.date_range("2024-01-01", periods=3),
            "gift": [True, False, True],
            "kind": pd.Categorical(["b", None, "a"], categories=["a", "b", "never"]),
        }
    )
    encoder = OneHotEncoder().fit(dd.from_pandas(frame, npartitions=2))
    assert [len(each) for each in encoder.categories_] == [3, 2, 3]
    assert encoder.categories_[1].dtype == bool
    assert encoder.transform(frame).shape == (3, 8)
    text = pl.DataFrame({"c": ["x", None, "y"]})
    assert OneHotEncoder().fit_transform(text).codes.ravel().tolist() == [0, 2, 1]


@pytest.mark.slow
def test_ids_are_refused_with_the_remedy():
    def read(number):
        return pd.DataFrame({"customer": [f"c{number}-{i}" for i in range(30_000)]})

    frame = dd.from_map(read, range(4), meta=read(0).iloc[:0])
    with pytest.raises(DataError, match=r"'customer' has more than 50,000 .*min_frequency"):
        OneHotEncoder().fit(frame)
    grouped = OneHotEncoder(min_frequency=10, **TOLERANT).fit_transform(frame)
    assert grouped.compute().sum() == 120_000


def test_one_hot_features_that_no_worker_can_expand_are_refused():
    customers = pd.DataFrame({"customer": np.arange(1_000_000) % 40_000})
    with pytest.raises(IncompatibleError, match=r"40,000 sparse features.* 298.02 GiB"):
        make_pipeline(OneHotEncoder(), SplineTransformer(sparse_output=True)).fit(
            dd.from_pandas(customers, 1)
        )


@pytest.mark.parametrize("sparse_output", [True, False])
def test_one_hot_features_are_scaled_only_if_they_are_dense(sparse_output):
    frame, reads = count_reads(LEVELS[["country"]])
    dense = make_pipeline(OneHotEncoder(sparse_output=sparse_output), StandardScaler()).fit(frame)
    assert len(reads) == 4 + 4
    shares = VISITS["country"].value_counts(dropna=False, normalize=True)
    np.testing.assert_allclose(dense[1].mean_, 0 if sparse_output else shares[["DE", "NL", None]])


def test_empty_partitions_have_no_rows():
    frame = dd.from_pandas(LEVELS, npartitions=3)
    found = OneHotEncoder().fit(frame).transform(frame[frame["country"] == "none"])
    assert found.compute().shape == (0, 3 + 5 + LEVELS["shop"].nunique())


@pytest.mark.slow(quick_cases=16)
@parametrize_with_checks([OneHotEncoder()])
def test_an_encoder_passes_scikit_learns_checks(estimator, check):
    check(estimator)


@pytest.mark.slow
@parametrize_with_checks([OrdinalEncoder()])
def test_the_remaining_transformers_pass_scikit_learns_checks(estimator, check):
    check(estimator)


def test_categories_that_are_numbers_stay_numbers_in_dask_frames():
    rooms = pd.DataFrame({"room": pd.Categorical([3, 1, 3, 7])})
    encoder = OneHotEncoder().fit(dd.from_pandas(rooms, npartitions=2))
    assert encoder.categories_[0].tolist() == [1, 3, 7]


@pytest.mark.parametrize("is_lazy", [False, True])
def test_numbers_beside_categories_are_encoded_with_a_warning(is_lazy):
    table = pd.DataFrame({"shop": pd.Categorical(["b", "a"]), "price": [9.5, 120.0]})
    with pytest.warns(UserWarning, match="numbers in 'price' become codes") as caught:
        encoder = OrdinalEncoder().fit(dd.from_pandas(table, npartitions=2) if is_lazy else table)
    assert len(caught) == 1
    assert encoder.transform(table)["price"].tolist() == [0, 1]


@pytest.mark.parametrize("options", [{}, {"min_frequency": 5}, {"max_categories": 3}])
@pytest.mark.filterwarnings("ignore:OrdinalEncoder encodes all columns")
def test_a_long_frame_is_encoded_as_by_scikit_learn(options):
    codes = np.random.default_rng(0).geometric(0.5, size=6_000)
    frame = pd.DataFrame({"int": codes, "float": np.where(codes == 2, np.nan, codes / 2)})
    frame = frame.assign(text=frame["float"].astype("str"), category=pd.Categorical(codes % 3))
    found = OrdinalEncoder(**options).fit(frame).transform(frame)
    expected = sklearn.preprocessing.OrdinalEncoder(**options).fit_transform(frame)
    np.testing.assert_array_equal(found, expected)

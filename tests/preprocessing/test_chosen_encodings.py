"""Users overrule `TableVectorizer` in the words of `describe`."""

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from numpy.testing import assert_allclose, assert_array_equal
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml.preprocessing import StandardScaler, TableVectorizer

RNG = np.random.default_rng(0)
CUSTOMER = RNG.integers(300, size=1_500)
X = pd.DataFrame(
    {
        "long": 2**60 + CUSTOMER,
        "zip": [f"{number:05}" for number in CUSTOMER],
        "name": RNG.choice(["Ann Lee", "Bo", "Cy"], 1_500),
        "size": pd.Categorical(RNG.integers(3, size=1_500)),
        "day": pd.date_range("2024", periods=1_500, freq="3h"),
    }
)
Y = RNG.normal(size=300)[CUSTOMER] + RNG.normal(size=1_500)


@pytest.mark.parametrize("for_trees", [False, True])
@pytest.mark.parametrize("y", [Y, None], ids=["target", "no target"])
def test_writing_down_the_choices_changes_nothing(for_trees, y):
    vectorizer = TableVectorizer(for_trees=for_trees)
    expected = np.asarray(vectorizer.fit_transform(X, y))
    vectorizer.set_params(encodings=vectorizer.describe()["became"].to_dict())
    assert_array_equal(np.asarray(vectorizer.fit_transform(X, y)), expected)


def test_the_description_is_that_of_the_fit():
    vectorizer = TableVectorizer(encodings={"day": "calendar"}).fit(X)
    assert vectorizer.set_params(encodings=None).describe()["became"]["day"] == "calendar"


@pytest.mark.slow(quick_cases=2, ci_cases=4)
@pytest.mark.parametrize(
    ("column", "kind", "became", "n_features"),
    [
        ("long", "category", "target", 1),
        ("zip", "number", "number", 1),
        ("long", "one-hot", "one-hot", len(set(CUSTOMER))),
        ("size", "number", "number", 4),
        ("name", "target", "target", 1),
        ("name", "frequency", "frequency", 1),
        ("name", "text", "text", 128),
        ("day", "drop", "drop", 0),
    ],
)
def test_a_kind_holds_for_partitions_saved_models_and_single_rows(
    tmp_path, column, kind, became, n_features
):
    vectorizer = TableVectorizer(encodings={column: kind})
    expected = np.asarray(vectorizer.fit(X, Y).transform(X))
    assert [*vectorizer.describe().loc[column][:2]] == [became, n_features]
    dml.save(vectorizer.fit(dd.from_pandas(X, npartitions=3), Y), tmp_path / "model")
    row = dml.load_model(tmp_path / "model").transform(X.iloc[7].to_dict())
    assert_allclose(np.asarray(row)[0], expected[7], atol=1e-5)


def test_row_numbers_are_kept_on_request():
    rows = pd.DataFrame({0: range(1_200)})
    assert_array_equal(
        TableVectorizer(encodings={0: "number"}, for_trees=True).fit_transform(rows), rows
    )


@pytest.mark.parametrize(("kind", "n_features"), [("frequency", 1), ("one-hot", 101), ("drop", 0)])
def test_high_cardinality_applies_only_to_columns_of_many_categories(kind, n_features):
    described = TableVectorizer(high_cardinality=kind, max_categories=100).fit(X, Y).describe()
    assert [*described.loc["zip"][:2]] == [kind, n_features]
    assert described["became"]["name"] == "one-hot"


@pytest.mark.parametrize(
    ("options", "y", "message"),
    [
        ({"encodings": {"zap": "drop"}}, Y, "encodings.*'zap'.*zip"),
        ({"encodings": {"zip": "onehot"}}, Y, "'onehot' for column 'zip'"),
        ({"encodings": {"name": "number"}}, Y, "'number' in column 'name'.*'Bo'"),
        ({"encodings": {"long": "date"}}, Y, "'date' in column 'long'"),
        ({"encodings": {"day": "interval"}}, Y, "'day'.*no other dates"),
        ({"encodings": {"day": "trend"}, "for_trees": True}, Y, "'day'.*linear models"),
        ({"encodings": {"zip": "target"}}, None, "'zip'.*needs a y"),
        ({"encodings": {"zip": "one-hot"}, "max_categories": 99}, Y, "'zip'.*max_categories"),
        ({"fold_by": "week"}, Y, "fold_by.*'week'"),
        ({"target_type": "binary"}, X["name"], "target_type.*3 classes"),
        ({"target_type": "continuous"}, X["name"], "target_type.*3 classes"),
        ({"target_type": "multiclass"}, Y, "target_type.*fractions"),
    ],
)
def test_an_impossible_request_is_refused_by_name(options, y, message):
    with pytest.raises(ValueError, match=message):
        TableVectorizer(**options).fit(X, y)


def test_a_scaler_gets_the_names_of_lazy_features():
    steps = make_pipeline(TableVectorizer(), StandardScaler())
    scaled = steps.fit_transform(dd.from_pandas(X[["name", "day"]], npartitions=2)).compute()
    names = steps[0].get_feature_names_out()
    assert steps[1].feature_names_in_.tolist() == names.tolist()
    is_number = ["=" not in name for name in names]  # One-hot features pass through.
    assert_allclose(scaled.toarray().std(axis=0)[is_number], [1.0], rtol=1e-4)

"""On every route to a model, an id without effect gets target means that do not reveal y."""

from __future__ import annotations

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn.compose
import sklearn.preprocessing
from sklearn.base import BaseEstimator, clone
from sklearn.pipeline import make_pipeline, make_union

from dask_dml._data.collections.conversion import compute_columns
from dask_dml._data.encoding import credibility
from dask_dml._math.matrix.operations import as_dense
from dask_dml.compose import make_column_transformer
from dask_dml.errors import IncompatibleError
from dask_dml.impute import SimpleImputer
from dask_dml.linear_model import Ridge
from dask_dml.preprocessing import Categorizer, StandardScaler, TableVectorizer
from dask_dml.wrappers import ParallelPostFit

# Some steps see nothing but the id.
pytestmark = pytest.mark.filterwarnings("ignore:(?s).*rows of a category are identical")

N_ROWS = 6000
COLUMNS = ["user", "shop", "row"]


@pytest.fixture(autouse=True)
def _keep_means_without_effect(monkeypatch):
    """Trees would get a constant for these users, in which no leak could show."""
    monkeypatch.setattr(credibility, "_SIGNIFICANT_ERRORS", -np.inf)


@pytest.fixture(scope="module")
def table():
    rng = np.random.default_rng(0)
    number = rng.integers(1500, size=N_ROWS)
    columns = {
        "number": number,
        "user": [f"u{each}" for each in number],
        "shop": rng.choice([*"abc"], N_ROWS),
        "row": np.arange(N_ROWS) + 0.5,  # Whole numbers would be dropped as an id.
        "y": rng.integers(2, size=N_ROWS),
    }
    return pd.DataFrame(columns)


class Recorder(BaseEstimator):
    def fit(self, X, y):
        self.X_ = X.compute() if hasattr(X, "compute") else X
        return self


def get_training_features(step, X, y):
    fitted = make_pipeline(clone(step), Recorder()).fit(X, y)
    features = fitted[-1].X_
    if isinstance(features, pd.DataFrame):
        return features
    return pd.DataFrame(as_dense(features), columns=fitted[0].get_feature_names_out())


def correlate(features, y):
    (means,) = features.filter(regex="(user|number)[^=]*$").to_numpy(float).T
    assert len(np.unique(means)) > 20, "these are frequencies, so y did not arrive"
    return abs(np.corrcoef(means, compute_columns(y=y)["y"])[0, 1])


def test_transform_reveals_the_targets_of_the_training_rows(table):
    vectorizer = TableVectorizer(for_trees=True).fit(table[COLUMNS], table["y"])
    assert correlate(vectorizer.transform(table), table["y"]) > 0.3


def in_branch(*steps, columns=COLUMNS):
    return make_column_transformer((make_pipeline(*steps), columns))


FOR_TREES = TableVectorizer(for_trees=True)
STEPS = {
    "alone": TableVectorizer(),
    "set_output": TableVectorizer().set_output(transform="pandas"),
    "interactions": TableVectorizer(interactions=True),
    "branch": in_branch(TableVectorizer(), columns=["shop", "user"]),
    "nested": in_branch(in_branch(TableVectorizer(), columns=["shop", "user"])),
    "remainder": make_column_transformer((StandardScaler(), ["row"]), remainder=FOR_TREES),
    "imputed": in_branch(
        SimpleImputer(strategy="most_frequent"), FOR_TREES, columns=["user", "shop"]
    ),
    "categorized": in_branch(Categorizer(), FOR_TREES),
    "scaled": in_branch(FOR_TREES, StandardScaler(), columns=["user"]),
    "after columns": make_pipeline(make_column_transformer(("passthrough", COLUMNS)), FOR_TREES),
    "wrapped": ParallelPostFit(FOR_TREES),
    "wrapped pipeline": ParallelPostFit(make_pipeline(FOR_TREES)),
    "wrapped in branch": in_branch(ParallelPostFit(FOR_TREES)),
}


@pytest.mark.slow(ci_cases=4)
@pytest.mark.parametrize("is_lazy", [False, True])
@pytest.mark.parametrize("name", STEPS)
def test_composed_steps_cross_fit(table, name, is_lazy):
    rows = dd.from_pandas(table, npartitions=3) if is_lazy else table
    features = get_training_features(STEPS[name], rows[COLUMNS], rows["y"])
    assert correlate(features, table["y"]) < 0.06


@pytest.mark.slow
@pytest.mark.parametrize(
    "step",
    [
        make_union(TableVectorizer()),
        sklearn.compose.make_column_transformer((TableVectorizer(), COLUMNS)),
    ],
)
def test_scikit_learns_composers_cross_fit(table, step):
    assert correlate(get_training_features(step, table[COLUMNS], table["y"]), table["y"]) < 0.06


def test_the_target_reaches_categories_that_an_earlier_step_makes_of_numbers(table):
    rows = dd.from_pandas(table, npartitions=3)
    step = in_branch(Categorizer(columns=["number"]), FOR_TREES, columns=["number"])
    assert correlate(get_training_features(step, rows[["number"]], rows["y"]), table["y"]) < 0.06


@pytest.mark.slow
def test_a_wrapped_foreign_encoder_cross_fits_or_is_refused(table):
    rows = dd.from_pandas(table, npartitions=2)
    step = ParallelPostFit(sklearn.preprocessing.TargetEncoder())
    assert correlate(get_training_features(step, rows[["user"]], rows["y"]), table["y"]) < 0.15
    with pytest.raises(IncompatibleError, match="TargetEncoder, in the branch"):
        in_branch(step).fit(rows, rows["y"])


@pytest.mark.slow
def test_a_model_predicts_from_a_wrapped_vectorizer(table):
    rows = dd.from_pandas(table, npartitions=2)
    wrapped, plain = (
        make_pipeline(step, Ridge()).fit(rows[COLUMNS], rows["y"]).predict(rows[COLUMNS]).compute()
        for step in (ParallelPostFit(TableVectorizer()), TableVectorizer())
    )
    np.testing.assert_allclose(wrapped, plain, rtol=1e-4)


SHOPS = pd.DataFrame({"shop": [*"abc"], "size": [1, 2, 3]})
CHANGES = {
    "filtered": lambda rows: rows[rows["shop"] != "a"],
    "empty partition": lambda rows: rows[rows["row"] >= N_ROWS / 4],
    "merged": lambda rows: rows.merge(dd.from_pandas(SHOPS, npartitions=2), broadcast=False),
    "shuffled": lambda rows: rows.shuffle("user"),
    "sorted": lambda rows: rows.sort_values("number").query("shop != 'a'"),
    "sampled": lambda rows: rows.sample(frac=0.9, random_state=0),
    "duplicate index": lambda rows: rows.set_index("number"),
    "categorical": lambda rows: rows.astype({"user": "category", "y": "category"}),
}


@pytest.fixture(scope="module")
def files(table, tmp_path_factory):
    folder = tmp_path_factory.mktemp("table")
    dd.from_pandas(table, npartitions=4).to_parquet(folder)
    return folder


def assert_cross_fitted(step, X, y, table):
    features = get_training_features(step, X, y)
    rows = features.filter(like="row").to_numpy(int).ravel()
    assert correlate(features, table["y"].iloc[rows]) < 0.06


@pytest.mark.each_value
@pytest.mark.slow
@pytest.mark.parametrize("step", [FOR_TREES, in_branch(FOR_TREES)])
@pytest.mark.parametrize("name", CHANGES)
def test_derived_frames_keep_their_folds(table, files, name, step):
    rows = CHANGES[name](dd.read_parquet(files))
    assert_cross_fitted(step, rows[COLUMNS], rows["y"], table)


@pytest.mark.each_value
@pytest.mark.slow
@pytest.mark.parametrize("step", [TableVectorizer(), in_branch(TableVectorizer())])
@pytest.mark.parametrize("name", CHANGES)
def test_cross_fitted_rows_stay_paired_with_their_targets(files, name, step):
    rows = CHANGES[name](dd.read_parquet(files))
    model = make_pipeline(clone(step), Ridge()).fit(rows[COLUMNS], rows["row"])
    known = rows[COLUMNS].compute()
    assert model.score(known, known["row"]) > 0.9999


@pytest.mark.slow
@pytest.mark.parametrize("step", [FOR_TREES, in_branch(FOR_TREES)])
@pytest.mark.parametrize(
    "convert",
    [
        list,
        pd.Series.to_frame,
        lambda y: y.map({0: "no", 1: "yes"}),
        lambda y: dd.from_pandas(y, npartitions=2),
        lambda y: dd.from_pandas(y, npartitions=2).to_dask_array(),
    ],
)
def test_files_pair_with_a_target_from_elsewhere(table, tmp_path, convert, step):
    dd.from_pandas(table[COLUMNS], npartitions=3).to_parquet(tmp_path, write_index=False)
    assert_cross_fitted(step, str(tmp_path), convert(table["y"]), table)


@pytest.mark.slow
def test_polars_frames_are_cross_fitted(table):
    rows = pytest.importorskip("polars").from_pandas(table)
    features = get_training_features(TableVectorizer(), rows[COLUMNS], rows["y"])
    assert correlate(features, table["y"]) < 0.06


def test_folds_do_not_depend_on_the_order_of_a_partitions_columns(table):
    X = dd.from_pandas(table[COLUMNS], npartitions=2)
    X = X.map_partitions(lambda part: part[COLUMNS[::-1]], meta=X._meta, enforce_metadata=False)
    assert_cross_fitted(FOR_TREES, X, table["y"], table)

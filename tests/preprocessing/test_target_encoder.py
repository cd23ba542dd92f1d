"""`TargetEncoder` learns dask data and their target in one pass, and keeps folds apart."""

from __future__ import annotations

import dask
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn.preprocessing
from sklearn.metrics import roc_auc_score
from sklearn.model_selection import KFold, PredefinedSplit
from sklearn.pipeline import make_pipeline
from sklearn.utils.estimator_checks import parametrize_with_checks
from support.tables import assert_same_fit, count_reads, make_visits

import dask_dml as dml
from dask_dml._data.collections.conversion import lazy_arrays, unwrap_array
from dask_dml._data.encoding import summaries
from dask_dml._data.encoding.target_sums import group_rows
from dask_dml.compose import make_column_transformer
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model import LogisticRegression
from dask_dml.preprocessing import StandardScaler, TargetEncoder

VISITS = make_visits()
LEVELS = VISITS[["country", "items", "shop"]]
TARGETS = {
    "binary": np.where(VISITS["amount"] > 20, "large", "small"),
    "multiclass": (VISITS["amount"] // 20).clip(upper=2).astype(int),
    "continuous": 1e6 + VISITS["amount"],
}


@pytest.mark.slow
@pytest.mark.parametrize("smooth", ["auto", 5.0])
@pytest.mark.parametrize("kind", [*TARGETS])
def test_frames_are_encoded_as_by_scikit_learn(kind, smooth):
    frame, reads = count_reads(LEVELS.assign(y=TARGETS[kind]))
    mine = TargetEncoder(smooth=smooth).set_output(transform="pandas")
    found = mine.fit_transform(frame[[*LEVELS]], frame["y"])
    assert sorted(reads) == [0, 1, 2, 3]
    parts = enumerate(np.split(np.arange(len(LEVELS)), 4))
    y = np.asarray(TARGETS[kind])
    groups = [group_rows(LEVELS.iloc[rows], y[rows], number) for number, rows in parts]
    folds = PredefinedSplit(np.concatenate(groups) % 5)
    theirs = sklearn.preprocessing.TargetEncoder(smooth=smooth, cv=folds)
    expected = theirs.fit_transform(LEVELS, TARGETS[kind])
    np.testing.assert_allclose(found.compute(), expected, rtol=1e-9)
    assert_same_fit(mine, theirs)
    np.testing.assert_allclose(mine.transform(LEVELS), theirs.transform(LEVELS), rtol=1e-9)
    assert found.columns.tolist() == theirs.get_feature_names_out().tolist()


@pytest.mark.slow
def test_a_branch_of_a_table_keeps_folds_apart_too(tmp_path):
    rng = np.random.default_rng(0)
    noise = pd.DataFrame({"id": rng.integers(0, 500, 2000), "x": rng.normal(size=2000)})
    noise["y"] = rng.integers(0, 2, 2000)
    frame, reads = count_reads(noise)
    encoding = make_pipeline(TargetEncoder(), StandardScaler())
    columns = make_column_transformer((encoding, ["id"]), (StandardScaler(), ["x"]))
    rows = columns.fit_transform(frame[["id", "x"]], frame["y"])
    assert len(reads) == 4 + 4  # for the first steps, and for the later one
    # The targets of a row's own fold would tell its class.
    assert abs(np.corrcoef(np.asarray(rows.compute())[:, 0], noise["y"])[0, 1]) < 0.15
    assert np.corrcoef(np.asarray(columns.transform(noise))[:, 0], noise["y"])[0, 1] > 0.3
    model = make_pipeline(columns, LogisticRegression()).fit(frame[["id", "x"]], frame["y"])
    dml.save(model, tmp_path / "model.zarr")
    loaded = dml.load_model(tmp_path / "model.zarr")
    np.testing.assert_array_equal(loaded.predict_proba(noise), model.predict_proba(noise))


def test_datasets_bring_their_target(tmp_path):
    dataset = dml.write_dataset(tmp_path / "v.zarr", VISITS[["items", "shop"]], VISITS["amount"])
    found = TargetEncoder().fit(dataset)
    expected = TargetEncoder().fit(VISITS[["items", "shop"]], VISITS["amount"])
    for mine, theirs in zip(found.encodings_, expected.encodings_, strict=True):
        np.testing.assert_allclose(mine, theirs)


@pytest.mark.slow
def test_frequent_categories_are_kept_if_there_are_very_many(monkeypatch):
    monkeypatch.setattr(summaries, "CATEGORY_BUDGET_BYTES", 0)
    rare = [f"id-{i}" for i in range(60_000)]
    frame = pd.DataFrame({"id": ["often"] * 500 + rare, "y": [1.0] * 500 + [0.0, 0.5] * 30_000})
    lazy = dd.from_pandas(frame, npartitions=3)
    with pytest.warns(UserWarning, match="only its 50,000 most frequent"):
        encoder = TargetEncoder().fit(lazy[["id"]], lazy["y"])
    assert len(encoder.categories_[0]) == 50_000
    found = encoder.transform(pd.DataFrame({"id": ["often", "new"]}))["id"]
    assert found.tolist() == pytest.approx([1.0, frame["y"].mean()], abs=0.01)


@pytest.mark.slow
def test_odd_targets_and_folds_are_refused():
    frame = dd.from_pandas(LEVELS.assign(y=TARGETS["binary"]), npartitions=2)
    X = frame[["items"]]
    with pytest.raises(ValueError, match="requires y"):
        TargetEncoder().fit(X)
    with pytest.raises(DataError, match=r"such as 'large', and .* needs numbers"):
        TargetEncoder(target_type="continuous").fit(X, frame["y"])
    with pytest.raises(IncompatibleError, match="number of folds from 2 to 10"):
        TargetEncoder(cv=20).fit_transform(X, frame["y"])
    with pytest.raises(DataError, match="too few for the 5 folds"):
        TargetEncoder().fit_transform(X.head(1, compute=False), [0.5])
    missing = LEVELS["items"].where(LEVELS.index != 7)
    with pytest.raises(DataError, match="y contains NaN"):
        TargetEncoder().fit(X, dd.from_pandas(missing, npartitions=2))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:`TargetEncoder.shuffle`")  # the checks set random_state
@parametrize_with_checks([TargetEncoder()])
def test_the_encoder_passes_scikit_learns_checks(estimator, check):
    check(estimator)


def make_orders(n_customers=500, n_each=4):
    """Each customer has one order in each quarter of the rows, and a chance of returning it."""
    rng = np.random.default_rng(0)
    customer = np.tile(np.arange(n_customers), n_each)
    chance = rng.random(n_customers)[customer]
    return pd.DataFrame({"customer": customer, "y": (rng.random(len(chance)) < chance) * 1})


@pytest.mark.slow
@pytest.mark.parametrize("index", ["sorted", "in each partition", "constant"])
def test_folds_do_not_depend_on_the_index(index):
    orders = make_orders()
    if index == "sorted":
        orders = orders.sort_values("customer")
    orders.index = (orders["customer"] * (index != "constant")).to_numpy()
    frame, _ = count_reads(orders)
    encoded = TargetEncoder().fit_transform(frame[["customer"]], frame["y"]).compute()
    expected = TargetEncoder().fit_transform(orders[["customer"]], orders["y"])
    scores = [roc_auc_score(orders["y"], each["customer"]) for each in (encoded, expected)]
    assert scores[0] == pytest.approx(scores[1], abs=0.03)


@pytest.mark.slow
def test_no_target_leaks_if_rows_come_in_another_order_each_time():
    rng = np.random.default_rng(0)
    noise = make_orders().sort_values("customer").assign(y=rng.integers(0, 2, 2000))
    frame = count_reads(noise)[0].map_partitions(
        lambda part: part.sample(frac=1.0).reset_index(drop=True)
    )
    encoded = TargetEncoder().fit_transform(frame[["customer"]], frame["y"])
    rows = lazy_arrays(X=unwrap_array(encoded, "X"), y=frame["y"])
    X, y = dask.compute(rows["X"], rows["y"], optimize_graph=False)
    assert abs(np.corrcoef(X[:, 0], y)[0, 1]) < 0.15


@pytest.mark.slow
@pytest.mark.parametrize("kind", [*TARGETS])
def test_a_scaler_learns_from_the_cross_fitted_rows(kind):
    frame, reads = count_reads(LEVELS.assign(y=TARGETS[kind]))
    steps = make_pipeline(TargetEncoder(cv=KFold(3, shuffle=True)), StandardScaler())
    scaled = steps.fit_transform(frame[[*LEVELS]], frame["y"])
    assert len(reads) == 4 + 4
    scaled = scaled.compute()
    np.testing.assert_allclose(scaled.mean(), 0.0, atol=1e-6)
    np.testing.assert_allclose(scaled.std(ddof=0), 1.0, rtol=1e-6)


def test_given_categories_and_a_target_in_memory():
    X = LEVELS[["items"]]
    y = VISITS["amount"].to_numpy()
    steps = make_pipeline(TargetEncoder(categories=[[1, 2]]), StandardScaler())
    scaled = steps.fit_transform(dd.from_pandas(X, npartitions=3), y).compute()
    theirs = sklearn.preprocessing.TargetEncoder(categories=[[1, 2]]).fit(X, y)
    np.testing.assert_allclose(steps[0].encodings_, theirs.encodings_)
    assert scaled.index.equals(X.index)
    assert scaled["items"].std(ddof=0) == pytest.approx(1.0)


def test_few_columns_keep_more_categories_and_lost_ones_are_reported(monkeypatch):
    monkeypatch.setattr(summaries, "MAX_COUNTED_CATEGORIES", 10)
    monkeypatch.setattr(summaries, "CATEGORY_BUDGET_BYTES", 20_000)
    rows = np.arange(500)
    table = pd.DataFrame({"customer": rows % 50, "shop": rows % 3, "y": np.sin(rows)})
    frame = dd.from_pandas(table, npartitions=2)
    alone = TargetEncoder().fit(frame[["customer"]], frame["y"])
    expected = sklearn.preprocessing.TargetEncoder().fit(table[["customer"]], table["y"])
    np.testing.assert_allclose(alone.encodings_, expected.encodings_)
    with pytest.warns(UserWarning, match=r"'customer': only its \d\d most frequent .* counted$"):
        TargetEncoder().fit(frame[["customer", "shop"]], frame["y"])


def test_categories_that_were_once_float32_are_recognized_after_a_lazy_fit():
    rates = np.float32([0.1, 0.2, 0.5] * 10).astype(np.float64)
    frame = dd.from_pandas(pd.DataFrame({"rate": rates, "y": 7.0 * rates}), npartitions=2)
    encoder = TargetEncoder(smooth=0.0).fit(frame[["rate"]], frame["y"])
    in_memory = encoder.transform(frame[["rate"]].compute())
    lazily = encoder.transform(frame[["rate"]]).compute()
    np.testing.assert_allclose(np.ravel(in_memory), 7.0 * rates)
    np.testing.assert_allclose(np.ravel(lazily), 7.0 * rates)


def test_float32_arrays_have_the_categories_of_float64_ones():
    rates = np.array([[0.1], [0.2], [0.5]] * 10)
    encoder = TargetEncoder(smooth=0.0).fit(rates, 7.0 * rates.ravel())
    np.testing.assert_allclose(encoder.transform(rates.astype(np.float32)), 7.0 * rates)

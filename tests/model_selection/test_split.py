"""Training and test rows of frames, arrays and datasets."""

from __future__ import annotations

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
import scipy.sparse
import sklearn.model_selection

import dask_dml as dml
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model import LogisticRegression
from dask_dml.model_selection import train_test_split

N_ROWS = 4_000


@pytest.fixture(scope="module")
def orders():
    rng = np.random.default_rng(0)
    return pd.DataFrame(
        {
            "number": np.arange(N_ROWS),
            "customer": rng.integers(0, 500, N_ROWS),
            "at": pd.Timestamp("2024-01-01") + pd.to_timedelta(rng.permutation(N_ROWS), "h"),
            "returned": np.where(rng.random(N_ROWS) < 0.03, "yes", "no"),
        }
    )


@pytest.fixture(params=["pandas", "dask"])
def frame(request, orders):
    return orders if request.param == "pandas" else dd.from_pandas(orders, npartitions=7)


def computed(*frames):
    return [each.compute() if hasattr(each, "compute") else each for each in frames]


@pytest.mark.slow(quick_cases=3)
@pytest.mark.parametrize(
    "rule",
    [{}, {"stratify": "returned"}, {"groups": "customer"}, {"time": "at"}, {"shuffle": False}],
)
def test_every_row_is_in_one_part_and_shuffled_unless_order_decides(frame, orders, rule):
    train, test = computed(*train_test_split(frame, test_size=0.2, random_state=1, **rule))
    assert sorted([*train["number"], *test["number"]]) == orders["number"].tolist()
    for part in (train, test):
        is_rising = np.diff(part["number"]) > 0
        if rule.keys() & {"time", "shuffle"}:
            assert is_rising.all()
        else:
            assert is_rising.mean() == pytest.approx(0.5, abs=0.1)
    assert len(test) == pytest.approx(0.2 * N_ROWS, rel=0.15 if "groups" in rule else 0.02)


def test_equal_seeds_give_equal_splits(frame):
    first, again, other = (
        computed(train_test_split(frame, random_state=seed)[1])[0] for seed in (1, 1, 2)
    )
    pd.testing.assert_frame_equal(first, again)
    assert not first["number"].equals(other["number"])


def test_a_split_without_a_seed_can_be_computed_twice(orders):
    _, test = train_test_split(dd.from_pandas(orders, npartitions=3))
    pd.testing.assert_frame_equal(test.compute(), test.compute())


def test_stratification_keeps_the_fraction_of_rare_classes(frame, orders):
    _, test = computed(*train_test_split(frame, test_size=0.25, stratify="returned"))
    expected = 0.25 * (orders["returned"] == "yes").sum()
    assert (test["returned"] == "yes").sum() == pytest.approx(expected, abs=4)


def test_groups_stay_together(frame):
    train, test = computed(*train_test_split(frame, groups="customer"))
    assert not set(train["customer"]) & set(test["customer"])


@pytest.mark.slow
@pytest.mark.parametrize("rule", [{"groups": "city"}, {"time": "year"}])
def test_few_groups_or_times_leave_neither_set_empty(frame, rule):
    few = frame.assign(city="c" + (frame["customer"] % 4).astype(str), year=frame["customer"] % 2)
    for seed in range(5):
        train, test = computed(*train_test_split(few, test_size=0.2, random_state=seed, **rule))
        assert len(train) + len(test) == N_ROWS
        assert 0 < len(test) < 0.6 * N_ROWS
    with pytest.raises(ValueError, match=r"only one value|train set will be empty"):
        train_test_split(few.assign(city="c"), groups="city")


def test_a_group_is_the_same_whatever_the_types_of_its_partitions():
    parts = [pd.DataFrame({"g": np.arange(50)}), pd.DataFrame({"g": np.arange(50.0)})]
    frame = dd.from_map(lambda number: parts[number], [0, 1], meta=parts[0])
    _, test = computed(*train_test_split(frame, groups="g", random_state=0))
    assert set(test["g"].value_counts()) == {2}


def test_rows_without_a_group_are_a_group_that_the_seed_places():
    groups = pd.DataFrame({"g": [*np.arange(90.0), *np.full(10, np.nan)]})
    frame = dd.from_pandas(groups, npartitions=2)
    n_missing_in_test = set()
    for seed in range(8):
        _, test = train_test_split(frame, test_size=0.5, groups="g", random_state=seed)
        n_missing_in_test.add(test["g"].isna().sum().compute())
    assert n_missing_in_test == {0, 10}


def test_the_test_set_is_later_than_the_training_set(frame):
    train, test = computed(*train_test_split(frame, test_size=0.1, time="at"))
    assert train["at"].max() < test["at"].min()


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("form", ["%d.%m.%Y", "%d/%m/%Y %H:%M", "%m/%d/%Y", "%Y-%m-%d"])
def test_dates_in_text_are_ordered_as_times(frame, form):
    text = frame.assign(day=frame["at"].dt.strftime(form))
    train, test = computed(*train_test_split(text, test_size=0.1, time="day"))
    assert train["at"].max() < test["at"].min() + pd.Timedelta("1D")
    assert len(test) == pytest.approx(0.1 * N_ROWS, abs=24)


@pytest.mark.slow(quick_cases=1)
def test_numbers_in_text_are_ordered_as_numbers(frame):
    text = frame.assign(week=frame["number"].astype(str))
    _, test = computed(*train_test_split(text, test_size=0.25, time="week"))
    assert test["number"].min() == 0.75 * N_ROWS


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("form", ["%Y-%m", "%G-W%V", "quarter", "ordered"])
def test_periods_and_ordered_categories_have_an_order(orders, form):
    if form == "quarter":
        period = orders["at"].dt.to_period("Q").astype(str)
    elif form == "ordered":
        names = ["winter", "spring", "summer"]
        period = pd.cut(orders["number"], 3, labels=names)
    else:
        period = orders["at"].dt.strftime(form)
    table = orders.assign(period=period.where(orders["number"] > 9))
    rank = "number" if form == "ordered" else "at"
    table["start"] = table.groupby("period", observed=True)[rank].transform("min")
    for rows in (table, dd.from_pandas(table, npartitions=3)):
        train, test = computed(*train_test_split(rows, time="period"))
        assert train["start"].max() <= test["start"].min()
        assert test["period"].notna().all()


def test_times_that_cannot_be_read_are_refused_and_not_for_training(frame):
    days = frame["at"].dt.strftime("%Y-%m-%d").where(frame["number"] < 3_000, "05/01/2025")
    with pytest.raises(DataError, match=r"time='day'.*'05/01/2025'.*to_datetime"):
        train_test_split(frame.assign(day=days), time="day")


@pytest.mark.parametrize("text", ["03/04/2024", "spring"])
def test_text_without_a_certain_order_is_refused(frame, text):
    with pytest.raises(DataError, match=rf"time='season'.*'{text}'.*to_datetime"):
        train_test_split(frame.assign(season=text), time="season")


def test_rows_without_a_time_are_for_training(frame):
    some = frame.assign(at=frame["at"].where(frame["number"] >= 10))
    train, _ = computed(*train_test_split(some, time="at"))
    assert train["at"].isna().sum() == 10


def test_smaller_training_sets_leave_rows_out(frame):
    train, test = computed(*train_test_split(frame, test_size=0.1, train_size=0.3))
    assert (len(train), len(test)) == pytest.approx((0.3 * N_ROWS, 0.1 * N_ROWS), abs=5)
    assert not set(train["number"]) & set(test["number"])


def test_columns_of_a_frame_are_split_alike(frame):
    parts = train_test_split(frame[["number"]], frame["returned"], frame["number"], random_state=0)
    train, test, _, _, numbers, test_numbers = computed(*parts)
    assert train["number"].tolist() == numbers.tolist()
    assert test["number"].tolist() == test_numbers.tolist()


def test_arrays_and_datasets_are_stratified_as_by_scikit_learn(tmp_path):
    rng = np.random.default_rng(0)
    X = rng.normal(size=(300, 3))
    y = rng.integers(0, 2, 300)
    options = {"test_size": 0.3, "random_state": 5, "stratify": y}
    expected = sklearn.model_selection.train_test_split(np.arange(300), **options)[1]
    np.testing.assert_array_equal(train_test_split(X, **options)[1], X[expected])
    lazy = da.arange(300, chunks=100)
    _, rows, _, labels = train_test_split(lazy, y, **options)
    np.testing.assert_array_equal(labels, y[rows.compute()])
    np.testing.assert_array_equal(np.bincount(labels), np.bincount(y[expected]))
    dataset = dml.write_dataset(tmp_path / "a.zarr", X, y, target="late")
    train, test = train_test_split(dataset, **options | {"stratify": "late"})
    np.testing.assert_array_equal(np.bincount(test.y.compute()), np.bincount(y[expected]))
    assert LogisticRegression().fit(train).score(test) > 0.3


def test_a_model_is_fitted_to_a_split_frame(orders):
    orders = orders.assign(returned=np.where(orders["customer"] < 250, "yes", "no"))
    train, test = train_test_split(dd.from_pandas(orders, npartitions=4), stratify="returned")
    model = LogisticRegression().fit(train[["number", "customer"]], train["returned"])
    assert model.score(test[["number", "customer"]], test["returned"]) > 0.9


def test_incompatible_arguments_are_refused(orders):
    lazy = dd.from_pandas(orders, npartitions=4)
    with pytest.raises(
        IncompatibleError, match=r"stratify=\.\.\. and time=\.\.\. are mutually exclusive"
    ):
        train_test_split(orders, stratify="returned", time="at")
    with pytest.raises(DataError, match=r"'customers'.*there is no such column.*'customer'"):
        train_test_split(lazy, groups="customers")
    with pytest.raises(ValueError, match="a fraction between 0 and 1"):
        train_test_split(lazy, test_size=1.5)
    with pytest.raises(ValueError, match="inconsistent numbers of samples"):
        train_test_split(lazy, orders["returned"][1:])
    for part in train_test_split(lazy[lazy["number"] > 5], lazy["returned"]):
        with pytest.raises(DataError, match="partitions have inconsistent numbers of samples"):
            part.compute()
    with pytest.raises(ValueError, match="inconsistent numbers of samples"):
        train_test_split(orders, [1, 2, 3])


@pytest.mark.parametrize("kind", [pl.from_pandas, pa.Table.from_pandas, scipy.sparse.coo_array])
def test_tables_and_matrices_keep_their_type(kind):
    frame = pd.DataFrame({"a": np.arange(1.0, 9.0), "b": 1.0})
    train, test = train_test_split(kind(frame), test_size=2, random_state=0)
    assert type(test).__module__.split(".")[0] == kind(frame).__class__.__module__.split(".")[0]
    assert (train.shape, test.shape) == ((6, 2), (2, 2))


def test_arrays_of_unknown_length_are_split_alike():
    frame = dd.from_pandas(pd.DataFrame({"a": np.arange(40.0), "b": 1.0}), npartitions=4)
    _, X, _, y = train_test_split(frame.values, frame["a"].values, test_size=10, random_state=0)
    assert X.shape == (10, 2)
    np.testing.assert_array_equal(X[:, 0], y)


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("sizes", [{}, {"test_size": 0.37}, {"train_size": 0.3, "test_size": 0.1}])
def test_without_shuffling_a_frame_is_split_as_by_scikit_learn(orders, sizes):
    lazy = train_test_split(dd.from_pandas(orders, npartitions=7), shuffle=False, **sizes)
    expected = sklearn.model_selection.train_test_split(orders["number"], shuffle=False, **sizes)
    assert [[*part["number"].compute()] for part in lazy] == [[*part] for part in expected]


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("options", [{}, {"test_size": 100}, {"shuffle": False}])
def test_rows_of_several_sources_stay_together(orders, options):
    X = dd.from_pandas(orders, npartitions=3)
    y = dd.from_pandas(orders["number"], npartitions=5)
    _, X, _, y, _, local = train_test_split(X, y, orders["number"].to_numpy(), **options)
    assert [*X["number"].compute()] == [*y.compute()] == [*local]
    assert (X["number"] - y).abs().sum().compute() == 0


def test_a_partition_has_the_same_rows_if_it_is_computed_alone(orders):
    _, test = train_test_split(dd.from_pandas(orders, npartitions=4), random_state=0)
    alone = pd.concat([test.partitions[number].compute() for number in range(4)])
    pd.testing.assert_frame_equal(alone, test.compute())


def test_a_column_of_the_test_rows_is_attached_to_the_whole_frame(orders):
    frame = dd.from_pandas(orders, npartitions=4)
    _, test = train_test_split(frame, random_state=0)
    known = frame.assign(tested=test["number"]).compute().dropna()
    assert len(known) == len(test)
    assert (known["tested"] == known["number"]).all()


def test_parties_with_different_columns_are_split(tmp_path):
    bank = tmp_path / "bank.zarr"
    shop = tmp_path / "shop.zarr"
    ids = np.arange(8)
    dml.write_dataset(bank, np.ones((8, 2)), ids % 2, ids=ids)
    dml.write_dataset(shop, np.ones((8, 1)), None, ids=ids)
    train, test = train_test_split(dml.open_dataset([bank, shop], join="id"), test_size=0.5)
    assert (train.n_rows, test.n_rows) == (4, 4)

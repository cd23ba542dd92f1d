"""A request for a few users does no work for the other users that the model knows."""

from __future__ import annotations

import pickle
import tracemalloc
from functools import cache

import cloudpickle
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from support.custom import make_interactions

import dask_dml as dml
from dask_dml.errors import DataError
from dask_dml.recommendation import ALS
from dask_dml.recommendation._interactions import find_positions

TABLE = make_interactions()
N_FEW = 100
N_MANY = 50_000
REQUESTS = {
    "recommend": lambda model, visit: model.recommend(3, visit["user"], visit).compute(),
    "recommend_new": lambda model, visit: model.recommend_new(visit, 3),
    "predict": lambda model, visit: model.predict(visit),
}


def make_clicks(n_users, dtype):
    users = np.arange(n_users)
    return pd.DataFrame({"user": users, "item": users % 20}).astype({"user": dtype})


@cache
def fit_clicks(n_users, dtype):
    return ALS(n_factors=2, max_iter=1).fit(make_clicks(n_users, dtype))


@pytest.fixture
def few(fitted):
    return fit_clicks(N_FEW, fitted)


@pytest.fixture
def many(fitted):
    return fit_clicks(N_MANY, fitted)


def measure_peak_bytes(request, model, visit):
    request(model, visit)  # builds the index
    tracemalloc.start()
    try:
        request(model, visit)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def assert_cost_ignores_other_users(few, many, visit):
    for method, request in REQUESTS.items():
        few_bytes = measure_peak_bytes(request, few, visit)
        many_bytes = measure_peak_bytes(request, many, visit)
        assert many_bytes - few_bytes < N_MANY / 2, method


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fitted", "given"),
    [
        *(("str", given) for given in ("str", "object", "string[pyarrow]", "category")),
        *(("int64", given) for given in ("int64", "int32", "uint64", "Int64", "float64", "object")),
        ("int32", "int64"),
    ],
)
@pytest.mark.fresh_process
def test_a_request_allocates_nothing_for_other_users(few, many, fitted, given):
    visit = pd.DataFrame({"user": [7, N_MANY + 1], "item": [1, 2]})
    visit = visit.astype({"user": fitted}).astype({"user": given})
    assert_cost_ignores_other_users(few, many, visit)


@pytest.mark.slow
@pytest.mark.parametrize("fitted", ["str", "int64"])
@pytest.mark.fresh_process
def test_a_loaded_or_unpickled_model_allocates_nothing_for_other_users(few, many, fitted, tmp_path):
    many.save(tmp_path / "model")
    unpickled = pickle.loads(pickle.dumps(many))  # noqa: S301
    for restored in (dml.load_model(tmp_path / "model"), unpickled):
        assert_cost_ignores_other_users(few, restored, make_clicks(2, fitted))


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["str", "int32"])
def test_a_cluster_is_sent_neither_other_users_nor_their_excluded_pairs(dtype):
    sizes_bytes = []
    for n_users in (N_FEW, N_MANY):
        clicks = make_clicks(n_users, dtype)
        best = fit_clicks(n_users, dtype).recommend(20, clicks["user"][:1], exclude=clicks)
        assert sorted(best.compute()["item"]) == [*range(1, 20)]
        sizes_bytes.append(len(cloudpickle.dumps(dict(best.dask))))
    assert sizes_bytes[1] < 1.1 * sizes_bytes[0]


@pytest.mark.parametrize(
    ("fitted", "given", "expected"),
    [
        ("int64", pd.Series([7.0, 7.5, np.nan, 7.0]), [7, -1, -1, 7]),
        ("int64", pd.Series([None, 7], dtype="Int32"), [-1, 7]),
        ("int64", pd.Series([7, "8", None, 2**70]), [7, -1, -1, -1]),
        ("int64", pd.Series([True, False]), [-1, -1]),
        ("int32", pd.Series([7, 2**32 + 7]), [7, -1]),
        ("uint64", pd.Series([7, -7]), [7, -1]),
        ("str", pd.Series(["7", 8, None, "guest"]), [7, -1, -1, -1]),
    ],
)
@pytest.mark.parametrize("n_ids", [10, 1_000])
def test_ids_of_another_dtype_match_only_equal_ones(fitted, given, expected, n_ids):
    ids = pd.Index(np.arange(n_ids)).astype(fitted)
    assert find_positions(ids, given).tolist() == expected


def test_excluded_users_of_the_wrong_type_are_refused():
    model = ALS(max_iter=1).fit(TABLE)
    with pytest.raises(DataError, match=r"'user' are int64.*astype"):
        model.recommend(users=["u001"], exclude=TABLE.assign(user=1)).compute()


def test_a_refit_changes_later_requests_but_not_earlier_lazy_results():
    model = ALS(n_factors=2, max_iter=1).fit(TABLE)
    frame = dd.from_pandas(TABLE[:50], npartitions=2)
    lazy = [model.predict(frame), model.recommend(2, ["u100"]), model.recommend_new(frame, 2)]
    before = [each.compute() for each in lazy]
    other = TABLE[TABLE["user"] > "u050"]
    model.fit(other)
    for each, expected in zip(lazy, before, strict=True):
        assert each.compute().equals(expected)
    fresh = ALS(**model.get_params()).fit(other)
    np.testing.assert_array_equal(model.predict(TABLE), fresh.predict(TABLE))


def test_replaced_factors_are_used_for_known_and_unknown_users():
    model = ALS(max_iter=1).fit(TABLE)
    pairs = pd.DataFrame({"user": ["u001", "stranger"], "item": 1})
    before = model.predict(pairs)
    model.user_factors_ = 2 * model.user_factors_
    np.testing.assert_allclose(model.predict(pairs), 2 * before)


def test_the_index_of_the_users_is_not_pickled():
    model = ALS(max_iter=1).fit(TABLE)
    before = pickle.dumps(model)
    model.predict(TABLE)
    assert len(pickle.dumps(model)) == len(before)

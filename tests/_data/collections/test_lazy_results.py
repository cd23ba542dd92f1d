"""A lazy result has the values that an eager one would have had, whatever happens afterwards."""

from __future__ import annotations

import re

import dask
import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn.preprocessing
from sklearn.base import clone
from support.tiers import seeds

import dask_dml as dml
from dask_dml.cluster import KMeans
from dask_dml.compose import ColumnTransformer
from dask_dml.decomposition import PCA
from dask_dml.errors import DataError
from dask_dml.linear_model import LinearRegression, LogisticRegression, Ridge
from dask_dml.metrics import pairwise_distances_argmin_min
from dask_dml.preprocessing import BlockTransformer, LabelEncoder, StandardScaler

FEATURES = ["a", "b"]
N_ROWS = 240
ROWS = pd.DataFrame(np.random.default_rng(0).random((N_ROWS, 2)), columns=FEATURES).assign(
    id=range(N_ROWS), shop=np.arange(N_ROWS) % 5
)
LABELS = ROWS["a"] > ROWS["b"]
SHOPS = pd.DataFrame({"shop": range(5), "area": np.arange(5.0)})


def to_lazy(kind):
    if kind == "frame":
        return ROWS[FEATURES], dd.from_pandas(ROWS[FEATURES], npartitions=3)
    return ROWS[FEATURES].to_numpy(), da.from_array(ROWS[FEATURES].to_numpy(), chunks=(80, 2))


@pytest.mark.parametrize("kind", ["frame", "array"])
@pytest.mark.parametrize(
    ("model", "method"),
    [
        (StandardScaler(), "transform"),
        (StandardScaler(), "inverse_transform"),
        (ColumnTransformer([("s", sklearn.preprocessing.StandardScaler(), [0, 1])]), "transform"),
        (PCA(2), "transform"),
        (KMeans(2, n_init=1, random_state=0), "transform"),
        (LogisticRegression(), "predict_proba"),
    ],
)
def test_a_result_follows_neither_its_input_nor_its_model(model, method, kind):
    rows, lazy = to_lazy(kind)
    model = clone(model).fit(rows, LABELS)
    expected = np.array(getattr(model, method)(rows))
    result = getattr(model, method)(lazy)

    lazy["a" if kind == "frame" else np.s_[:, 0]] = 7.0
    for fitted in [model, *getattr(model, "named_transformers_", {}).values()]:
        for name in {"mean_", "coef_", "cluster_centers_"}.intersection(vars(fitted)):
            getattr(fitted, name)[...] += 1.0
    model.fit(2 * rows, ~LABELS)

    np.testing.assert_allclose(result.compute(), expected)
    next_step = Ridge().fit(result, ROWS["a"].to_numpy())
    np.testing.assert_allclose(next_step.coef_, Ridge().fit(expected, ROWS["a"]).coef_)


def test_codes_and_nearest_points_follow_no_later_change():
    encoder = LabelEncoder()
    codes = encoder.fit_transform(da.from_array(np.array([5, 7, 5]), chunks=2))
    encoder.fit([1, 5, 7])
    assert codes.compute().tolist() == [0, 1, 0]

    points = np.array([[0.0], [1.0]])
    nearest, _ = pairwise_distances_argmin_min(da.from_array(points.copy()), points)
    points[:] = points[::-1]
    assert nearest.compute().tolist() == [0, 1]


# -- random programs ------------------------------------------------------------------------------


def double_in_place(table):
    table["a"] = 2 * table["a"]
    return table


def lazy_only(step):
    return lambda table: table if isinstance(table, pd.DataFrame | pd.Series) else step(table)


def merge_lazily(table):
    is_lazy = isinstance(table, dd.DataFrame)
    shops = dd.from_pandas(SHOPS, npartitions=2) if is_lazy else SHOPS
    return table.drop(columns="area", errors="ignore").merge(shops, on="shop")


persist = lazy_only(lambda values: values.persist())
BEFORE = [
    double_in_place,
    merge_lazily,
    persist,
    lambda table: table.drop(columns="area", errors="ignore").merge(SHOPS, on="shop"),
    lambda table: table[table["id"] % 3 > 0],
    lambda table: table[table["id"] > N_ROWS / 2],
    lambda table: table.reset_index(drop=True),
    lambda table: table.assign(b=table["a"] + table["b"]),
    lazy_only(lambda table: table.repartition(npartitions=2)),
    lazy_only(lambda table: table.shuffle("shop", shuffle_method="tasks")),
]
REGRESSOR = LinearRegression().fit(ROWS[FEATURES], 3 * ROWS["a"] - ROWS["b"])
CLASSIFIER = LogisticRegression().fit(ROWS[FEATURES], LABELS)
SCALER = StandardScaler().fit(ROWS[FEATURES])


def predict(X):
    predicted = REGRESSOR.predict(X)
    return pd.Series(predicted, X.index) if isinstance(X, pd.DataFrame) else predicted


def predict_proba(X):
    proba = CLASSIFIER.predict_proba(X)
    return (pd.DataFrame(proba, X.index) if isinstance(X, pd.DataFrame) else proba.to_frame())[1]


def set_in_place(table, result):
    table["result"] = result
    return table


MODELS = [
    predict,
    lambda X: persist(predict(X)),
    lambda X: 2 * persist(predict(X)) + 1,
    lambda X: persist(predict(X)).to_frame("price")["price"],
    lambda X: np.exp(persist(persist(predict(X)))),
    predict_proba,
    lambda X: persist(predict_proba(X)),
    lambda X: persist((100 * predict(X)).round(6)),
    lambda X: SCALER.transform(X)["a"],
    lambda X: persist(SCALER.transform(X).a),
    lambda X: persist(SCALER.transform(X))["a"],
    lambda X: lazy_only(lambda rows: dask.persist(rows)[0])(SCALER.transform(X)[["a"]])["a"],
    lambda X: persist(BlockTransformer(np.exp).fit_transform(X))["b"],
]
BETWEEN = [lambda table: table, double_in_place, persist, lambda table: table[table["shop"] > 0]]
ASSIGNMENTS = [
    set_in_place,
    lambda table, result: table.assign(result=result),
    lambda table, result: persist(table.assign(result=result)),
    lambda table, result: table.assign(result=result, flag=result > 0.5),
]


def run_program(table, seed):
    rng = np.random.default_rng(seed)

    def draw(steps):
        return steps[rng.integers(len(steps))]

    for _ in range(rng.integers(4)):
        table = draw(BEFORE)(table)
    X = table[FEATURES]
    result = draw(MODELS)(X)
    X["b"] = 0.0
    return draw(ASSIGNMENTS)(draw(BETWEEN)(table), result)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("orders")
    for start in range(0, N_ROWS, 80):
        ROWS[start : start + 80].to_parquet(folder / f"part.{start}.parquet", index=False)
    return folder


READERS = {
    "read_frame": lambda folder: dml.read_frame(folder, partition_size=3000),
    "read_parquet": dd.read_parquet,
    "from_pandas": lambda _: dd.from_pandas(ROWS, npartitions=3),
}


@pytest.mark.slow(quick_cases=1, ci_cases=3)
@pytest.mark.parametrize("seed", seeds(2, in_soak=40))
@pytest.mark.parametrize("reader", READERS)
def test_random_programs_give_pandas_result_or_are_refused(folder, reader, seed):
    n_right = 0
    for program in range(20 * seed, 20 * seed + 20):
        expected = run_program(ROWS.copy(), program)
        try:
            computed = run_program(READERS[reader](folder), program).compute()
        except ValueError as error:  # The second refusal is pandas' own.
            assert re.search("index, which repeats|duplicate labels", str(error))  # noqa: PT017
            continue
        computed, expected = (each.set_index("id").sort_index() for each in (computed, expected))
        pd.testing.assert_frame_equal(computed, expected, obj=f"program {program}")
        n_right += 1
    assert n_right


def test_persisted_predictions_are_refused_only_where_the_index_repeats(folder):
    table = READERS["read_frame"](folder)
    assert table.npartitions == 3
    expected = REGRESSOR.predict(ROWS[FEATURES])
    scored = table.assign(price=predict(table[FEATURES]).persist())
    np.testing.assert_allclose(scored["price"].compute(), expected)

    for repeating in (table.merge(SHOPS, on="shop"), dd.read_parquet(folder)):
        price = predict(repeating[FEATURES])
        for wrong in (
            repeating.assign(p=price.persist()),
            repeating[price.persist() > 0],
            repeating.loc[price.persist() > 0],
            repeating.assign(residual=(repeating["a"] - price).persist()),
            repeating.assign(p=predict_proba(repeating[FEATURES]).persist()),
            SCALER.transform(repeating[FEATURES]).persist().assign(id=repeating["id"]),
        ):
            with pytest.raises(DataError, match="persist afterwards"):
                wrong.compute()
        advised = repeating.assign(price=price).persist().compute().sort_values("id")
        np.testing.assert_allclose(advised["price"], expected)


def test_a_frame_of_features_does_not_follow_the_array_that_it_came_from():
    _, lazy = to_lazy("frame")
    features = CLASSIFIER.predict_proba(StandardScaler().fit_transform(lazy))
    frame = features.to_frame()
    expected = Ridge().fit(frame.compute(), LABELS).coef_
    features[:, 0] = 0.0
    np.testing.assert_allclose(Ridge().fit(frame, LABELS).coef_, expected, rtol=1e-5)

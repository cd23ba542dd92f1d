"""Rows that Dask shuffles are never paired by position with values in another order."""

from __future__ import annotations

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn.linear_model
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml.errors import DataError
from dask_dml.linear_model import LinearRegression, SGDClassifier
from dask_dml.metrics import r2_score
from dask_dml.model_selection import GridSearchCV, cross_val_score, train_test_split
from dask_dml.preprocessing import TableVectorizer
from dask_dml.wrappers import Incremental, ParallelPostFit

RNG = np.random.default_rng(0)
ORDERS = pd.DataFrame({"key": range(400), "a": RNG.normal(size=400), "day": np.arange(400) % 9})
ORDERS["y"] = ORDERS["a"]
CLIENTS = pd.DataFrame({"key": RNG.permutation(400), "b": RNG.normal(size=400)})
MODEL = LinearRegression().fit(ORDERS[["a"]], ORDERS[["y"]].assign(z=0.0))
pytestmark = pytest.mark.slow


def lazy(table):
    return dd.from_pandas(table, npartitions=3)


def merge():
    return lazy(ORDERS).merge(lazy(CLIENTS), on="key")


def score(model, *data):
    return model.fit(*data).score(ORDERS[["a"]], ORDERS["y"])


# Each takes lazy features, a lazy target and a folder, and gives 1 if the rows are paired rightly.
CALLS = {
    "fit": lambda X, y, _: score(LinearRegression(), X, y.compute()),
    "features in memory": lambda X, y, _: score(LinearRegression(), X.compute(), y),
    "wrapped": lambda X, y, _: score(LinearRegression(), X, da.from_array(y.compute().to_numpy())),
    "persisted": lambda X, y, _: score(LinearRegression(), X, y.persist()),
    "array": lambda X, y, _: LinearRegression().fit(X.to_dask_array(True), y.compute()).coef_[0],
    "weights": lambda X, y, _: score(LinearRegression(), X, y, y.abs().compute()),
    "pipeline": lambda X, y, _: score(
        make_pipeline(TableVectorizer(), LinearRegression()), X, y.compute()
    ),
    "foreign": lambda X, y, _: score(
        ParallelPostFit(sklearn.linear_model.LinearRegression()), X, y.compute()
    ),
    "metric": lambda X, y, _: r2_score(y.compute(), MODEL.predict(X)[:, 0]),
    "folds": lambda X, y, _: cross_val_score(LinearRegression(), X, y.compute(), cv=2).min(),
    "split": lambda X, y, _: score(LinearRegression(), *train_test_split(X, y.compute())[::2]),
    "store": lambda X, y, folder: score(
        LinearRegression(), dml.write_dataset(folder / "rows", X, y.compute())
    ),
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_a_merged_frame_is_refused_until_it_is_persisted(tmp_path, call):
    table = merge()
    with pytest.raises(DataError, match=r"Dask has shuffled.*table\.persist\(\)"):
        call(table[["a"]], table["y"], tmp_path)
    table = table.persist()
    assert call(table[["a"]], table["y"], tmp_path) == pytest.approx(1)


@pytest.mark.parametrize(
    "shuffle",
    [
        lambda frame: frame.merge(lazy(CLIENTS), on="key").optimize(),
        lambda frame: frame.sort_values("day"),
        lambda frame: frame.set_index("day"),
        lambda frame: frame.groupby("key").mean(split_out=2),
    ],
)
def test_other_shuffles_need_lazy_columns_of_the_same_frame(shuffle):
    table = shuffle(lazy(ORDERS))
    with pytest.raises(DataError, match="pass lazy columns of the same frame"):
        LinearRegression().fit(table[["a"]], table["y"].compute())
    assert score(LinearRegression(), table[["a"]], table["y"]) == pytest.approx(1)


@pytest.mark.parametrize(
    "make_table",
    [
        lambda: lazy(ORDERS).join(lazy(CLIENTS[["b"]])),
        lambda: lazy(ORDERS).groupby("key").mean(),
        lambda: merge().sort_values("key"),
        lambda: merge().set_index("key"),
    ],
)
def test_a_frame_whose_order_is_fixed_takes_a_target_in_memory(make_table):
    table = make_table()
    assert score(LinearRegression(), table[["a"]], table["y"].compute()) == pytest.approx(1)


def test_a_list_of_classes_is_not_taken_for_rows():
    table = merge()
    search = GridSearchCV(Incremental(SGDClassifier()), {"estimator__alpha": [1e-4]}, cv=2)
    search.fit(table[["a"]], table["y"] > 0, classes=np.array([False, True]))
    assert search.best_score_ > 0.8

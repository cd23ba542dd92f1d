"""Raw tables on a cluster: learned, fitted and predicted partition by partition."""

from __future__ import annotations

import gc
from pathlib import Path
from uuid import uuid4

import dask
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from sklearn.base import clone
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml.compose import make_column_transformer
from dask_dml.decomposition import PCA
from dask_dml.errors import IngestError
from dask_dml.feature_extraction.text import TfidfVectorizer
from dask_dml.impute import SimpleImputer
from dask_dml.linear_model import LogisticRegression
from dask_dml.preprocessing import OneHotEncoder, StandardScaler, TableVectorizer

N = 900


def make_reader(folder):
    """Return a function that reads a partition, and leaves a trace in the folder."""

    def read(number):  # inside a function, so that it is pickled with its code
        Path(folder, f"{number}-{uuid4().hex}").touch()
        rng = np.random.default_rng(number)
        table = pd.DataFrame({"x": rng.lognormal(size=N), "c": rng.choice(["a", "b", "c"], N)})
        late = np.log(table["x"]) + (table["c"] == "a") + rng.normal(size=N) > 0.5
        return table.assign(late=late.astype(int))

    return read


def test_one_warning_counts_what_all_workers_cannot_read(client):
    table = pd.DataFrame({"x": np.random.default_rng(0).normal(size=N)})
    fitted = TableVectorizer().fit(table)
    late = table.astype("str")
    late.iloc[::20, 0] = "high"
    late.iloc[5, 0] = "n/v"
    lazy = fitted.transform(dd.from_pandas(late, npartitions=6))
    with pytest.warns(UserWarning, match="cannot be read") as caught:
        lazy.compute()
    (warning,) = caught
    assert "'x': 2 values such as 'high'" in str(warning.message)
    assert "46 of 900 rows" in str(warning.message)
    assert warning.filename == __file__


def test_many_partitions_are_not_mistaken_for_data_in_the_graph(client, tmp_path):
    table = dd.from_map(make_reader(tmp_path), range(40))
    model = make_pipeline(TableVectorizer(), LogisticRegression())
    # Thousands of partitions would reach Dask's default. A warning is an error here.
    with dask.config.set({"distributed.admin.large-graph-warning-threshold": "50 kB"}):
        model.fit(table[["x", "c"]], table["late"])


def test_a_column_is_empty_only_if_it_is_on_all_workers(client):
    table = pd.DataFrame(np.random.default_rng(0).normal(size=(N, 2)), columns=["x", "z"])
    fitted = TableVectorizer().fit(table)
    late = dd.from_pandas(table.assign(x=np.nan, z=table["z"].where(table.index < 9)), 6)
    with pytest.warns(UserWarning, match="'x': empty in all 900 rows") as caught:
        fitted.set_params(on_mismatch="warn").transform(late).compute()
    (warning,) = caught
    assert "'z'" not in str(warning.message)
    for on_mismatch in ("auto", "raise"):
        with pytest.raises(ValueError, match="'x': empty in all 900 rows"):
            fitted.set_params(on_mismatch=on_mismatch).transform(late)


def make_columns():
    numbers = make_pipeline(SimpleImputer(), StandardScaler())
    return make_column_transformer((OneHotEncoder(), ["c"]), (numbers, ["x"]))


@pytest.mark.slow
@pytest.mark.parametrize(("make_features", "n_steps"), [(TableVectorizer, 2), (make_columns, 3)])
def test_a_cluster_reads_partitions_once_for_each_step_and_fits_the_same_model(
    client, tmp_path, patient, make_features, n_steps
):
    read = make_reader(str(tmp_path))
    whole = pd.concat([read(number) for number in range(4)])
    frame = dd.from_map(read, range(4), meta=whole[:0])
    # The partitions of a suspected worker would be read again, which happens on a busy machine.
    model = make_pipeline(make_features(), LogisticRegression(runtime=patient))
    model.fit(frame[["x", "c"]], frame["late"])
    assert len(list(tmp_path.iterdir())) == (1 + n_steps) * 4
    alone = make_pipeline(make_features(), LogisticRegression())
    alone.fit(whole[["x", "c"]], whole["late"])
    np.testing.assert_allclose(model[1].coef_, alone[1].coef_, atol=1e-6)
    np.testing.assert_allclose(model.predict_proba(frame), alone.predict_proba(whole), atol=1e-6)


@pytest.mark.slow
def test_text_beside_columns_of_merged_parquet_files(client, tmp_path):
    rng = np.random.default_rng(0)
    words = rng.choice([f"word{i}" for i in range(50)], (300, 2))
    table = pd.DataFrame(
        {
            "id": range(300),
            "text": map(" ".join, words),
            "x": rng.normal(size=300),
            "k": [0, 1, 2] * 100,
        }
    )
    table = table.assign(y=(table["x"] > 0) * 1, **{f"unused{j}": 0.0 for j in range(12)})
    shops = pd.DataFrame({"k": [0, 1, 2], "shop": ["a", "b", "c"]})
    dd.from_pandas(table, npartitions=6).to_parquet(tmp_path, write_index=False)
    frame = dd.read_parquet(tmp_path)
    frame = frame[frame["id"] >= 60].merge(shops, on="k")
    whole = table[table["id"] >= 60].merge(shops, on="k")
    columns = make_column_transformer(
        (TfidfVectorizer(), "text"), (TableVectorizer(), ["shop"]), (PCA(1), ["x", "k"])
    )
    model = make_pipeline(columns, LogisticRegression(tol=1e-8))
    expected = clone(model).fit(whole, whole["y"]).predict_proba(whole)
    np.testing.assert_allclose(
        model.fit(frame, frame["y"]).predict_proba(frame), expected, atol=1e-4
    )


@pytest.mark.slow
def test_a_file_that_changes_is_named_and_no_worker_is_blamed(client, tmp_path):
    rows = pd.DataFrame({"x": [0.0, 1.0, 2.0], "y": [0, 1, 0]})
    for name in "ab":
        rows.to_parquet(tmp_path / f"{name}.parquet")
    frame = dml.read_frame(tmp_path)
    rows[::-1].to_parquet(tmp_path / "b.parquet")
    with dml.supervise() as scope, pytest.raises(IngestError, match=r"b\.parquet has changed"):
        LogisticRegression().fit(frame[["x"]], frame["y"])
    assert scope.faults.empty


def test_persisted_predictions_are_matched_by_a_unique_index_or_refused(client):
    rows = pd.DataFrame({"a": np.arange(60.0), "shop": np.arange(60) % 5})
    model = dml.linear_model.LinearRegression(runtime=dml.Runtime("local"))
    model.fit(rows[["a"]], rows["a"])

    def score(table):
        predicted = model.predict(table[["a"]]).persist()
        try:
            return table.assign(predicted=predicted).compute()
        finally:
            client.cancel(predicted)

    table = dd.from_pandas(rows, npartitions=3).clear_divisions()
    scored = score(table)
    np.testing.assert_allclose(scored["predicted"], scored["a"], atol=1e-6)
    with pytest.raises(dml.errors.DataError, match="persist afterwards"):
        score(table.merge(pd.DataFrame({"shop": range(5)}), on="shop"))
    gc.collect()

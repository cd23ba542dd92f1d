"""Stores without a target: for clustering, for plain analysis, or since another party has it."""

from __future__ import annotations

import json
import pickle

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from click.testing import CliRunner
from zarr.storage import MemoryStore

from dask_dml import ingest, write_dataset
from dask_dml._data.parties.federated_dataset import require_target
from dask_dml._tools.cli import main
from dask_dml.cluster import KMeans
from dask_dml.errors import DataError
from dask_dml.linear_model import Ridge

IDS = [f"row {i}" for i in range(9)]
X = np.random.default_rng(0).normal(size=(9, 4))


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize(
    ("layout", "chunks"), [("horizontal", (4, -1)), ("vertical", (-1, 2)), ("hybrid", (4, 3))]
)
def test_features_and_ids_are_stored_shown_and_repartitioned(tmp_path, layout, chunks):
    first = write_dataset(tmp_path / "a.zarr", X, None, layout, chunks, ids=IDS)
    second = pickle.loads(pickle.dumps(first)).repartition(tmp_path / "b.zarr", "vertical")  # noqa: S301
    for dataset in (first, second):
        np.testing.assert_array_equal(dataset.X.compute(), X)
        assert dataset.ids.compute().tolist() == IDS
        assert dataset.y is dataset.classes is dataset.target is dataset.sample.y is None
    assert "target none" in repr(first)
    assert "<td>none</td>" in first._repr_html_()


FRAME = pd.DataFrame({"id": IDS, "a": X[:, 0], "b": X[:, 1], "kind": list("xyz") * 3})


def csv_of(folder):
    FRAME.to_csv(folder / "rows.csv", index=False)
    return folder / "rows.csv"


@pytest.mark.slow
@pytest.mark.parametrize(
    "source",
    [csv_of, lambda _: FRAME, lambda _: dd.from_pandas(FRAME, npartitions=2)],
    ids=["csv", "pandas", "dask"],
)
def test_sources_are_ingested_without_a_target(tmp_path, source):
    dataset = ingest(source(tmp_path), tmp_path / "shop.zarr", ids="id", categorical=["kind"])
    assert dataset.feature_names == ["a", "b", "kind=x", "kind=y", "kind=z"]
    expected = np.hstack([FRAME[["a", "b"]], pd.get_dummies(FRAME["kind"])]).astype(float)
    np.testing.assert_array_equal(dataset.X.compute(), expected)
    assert dataset.ids.compute().tolist() == IDS
    assert dataset.y is None


def test_a_name_needs_a_target(tmp_path):
    with pytest.raises(DataError, match="y is None and target='late' names it"):
        write_dataset(tmp_path / "d.zarr", X, target="late")
    assert list(tmp_path.iterdir()) == []


def test_rows_without_target_and_ids_are_clustered():
    expected = KMeans(2, random_state=0).fit(X[:, :2]).cluster_centers_
    for dataset in (
        write_dataset(MemoryStore(), X[:, :2]),
        ingest(FRAME[["a", "b"]], MemoryStore()),
    ):
        assert dataset.y is dataset.target is dataset.ids is None
        np.testing.assert_allclose(
            KMeans(2, random_state=0).fit(dataset).cluster_centers_, expected
        )


@pytest.mark.parametrize("columns", [["id", "a", "kind"], ["id"]])
def test_a_table_without_a_target_comes_back(columns):
    table = pd.concat([FRAME.assign(id=FRAME["id"] + end) for end in "ab"], ignore_index=True)
    dataset = ingest(table[columns], MemoryStore(), chunks=5)
    pd.testing.assert_frame_equal(dataset.to_frame().compute(), table[columns])


def test_a_fit_without_a_target_explains_how_to_join_stores():
    dataset = write_dataset(MemoryStore(), X, None, ids=IDS)
    with pytest.raises(DataError, match=r"has features and ids and no target: open it together"):
        Ridge().fit(dataset)
    with pytest.raises(DataError, match=r"open_dataset\(\[store, other\], join='id'\)"):
        require_target(dataset)
    y = X @ [1.0, 2.0, 0.0, -1.0]
    np.testing.assert_allclose(Ridge().fit(dataset, y).coef_, Ridge().fit(X, y).coef_, rtol=1e-10)


def test_a_feature_may_be_named_y():
    table = pd.DataFrame(X[:, :2], columns=["x", "y"])
    dataset = ingest(table, MemoryStore())
    pd.testing.assert_frame_equal(dataset.to_frame().compute(), table)
    assert ingest(dataset, MemoryStore(), target="y").y.compute().tolist() == X[:, 1].tolist()


def test_a_fit_without_target_and_ids_explains_how_to_name_one():
    with pytest.raises(DataError, match=r"has no target.*ingest the store again with target="):
        Ridge().fit(write_dataset(MemoryStore(), X))


def test_commands_work_without_a_target(tmp_path):
    run = CliRunner().invoke
    store = str(tmp_path / "shop.zarr")
    done = run(main, ["ingest", str(csv_of(tmp_path)), store, "--ids", "id", "--drop", "kind"])
    assert done.exit_code == 0, done.output
    facts = json.loads(run(main, ["info", store, "--json"]).stdout)
    assert facts["target"] is facts["classes"] is None
    done = run(main, ["fit", store, "--model", str(tmp_path / "m.zarr"), "--estimator", "ridge"])
    assert done.exit_code == 1
    assert "open it together with the store of the party that holds the target" in done.stderr

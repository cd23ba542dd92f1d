"""However a table is cut into files, each row has one label, and gets its own prediction."""

from itertools import pairwise
from unittest.mock import Mock

import dask
import fsspec
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from deltalake import WriterProperties, write_deltalake
from sklearn.pipeline import make_pipeline
from support.slow_s3 import slow_bucket

import dask_dml as dml
from dask_dml.errors import IngestError
from dask_dml.linear_model import Ridge
from dask_dml.model_selection import train_test_split
from dask_dml.preprocessing import StandardScaler, TableVectorizer

ROWS = pd.DataFrame(
    {"id": range(600), "x": np.random.default_rng(0).normal(size=600), "shop": [*"abc"] * 200}
)
EDGES = {
    "one": [0, 600],
    "equal": range(0, 601, 100),
    "unequal": [0, 3, 3, 10, 400, 599, 600],
    "tiny": range(0, 601, 25),
    "split": [0, 10, 600],
}
STEPS = {
    "whole": lambda table: table,
    "persist": lambda table: table.persist(),
    "filter": lambda table: table[(table["x"] > 0) & (table["id"] > 400)],
    "random": lambda table: train_test_split(table, random_state=0)[0],
    "counted": lambda table: train_test_split(table, test_size=100, random_state=0)[1],
    "last": lambda table: train_test_split(table, shuffle=False)[1],
    "past": lambda table: train_test_split(table, time="id")[0],
    "kept": lambda table: train_test_split(table, time="id")[0].dropna().persist(),
    "future": lambda table: train_test_split(table, time="id")[1],
}


@pytest.fixture(scope="module")
def model():
    return make_pipeline(TableVectorizer(), Ridge()).fit(ROWS[["x", "shop"]], ROWS["x"])


@pytest.fixture
def open_table(tmp_path, monkeypatch):
    def write_and_open(kind, layout, **options):
        monkeypatch.setattr("dask_dml._data.readers.plan.MERGED_BYTES", 4_000)
        if layout == "split":
            monkeypatch.setattr("dask_dml._data.collections.file_parts.PART_BYTES", 4_000)
            monkeypatch.setattr("dask_dml._data.readers.csv.PART_BYTES", 4_000)
        for number, (start, stop) in enumerate(pairwise(EDGES[layout])):
            rows = ROWS[start:stop].reset_index(drop=True)
            if kind == "delta":
                properties = WriterProperties(max_row_group_size=50)
                write_deltalake(tmp_path, rows, mode="append", writer_properties=properties)
            elif kind == "parquet":
                rows.to_parquet(tmp_path / f"{number}.parquet", row_group_size=50, index=True)
            else:
                rows.to_csv(tmp_path / f"{number}.{kind}", index=False)
        return dml.read_frame(tmp_path, **options)

    return write_and_open


@pytest.mark.slow(quick_cases=2, ci_cases=8)
@pytest.mark.pairwise
@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("layout", EDGES)
@pytest.mark.parametrize("kind", ["parquet", "csv", "delta"])
def test_each_row_gets_its_own_prediction(open_table, model, kind, layout, step):
    table = open_table(kind, layout)
    assert layout == "one" or 1 < table.npartitions < 10
    part = STEPS[step](table)
    ids = part["id"].compute().tolist()
    assert (ids != sorted(ids)) == (step in ("random", "counted"))
    expected = ROWS.assign(p=model.predict(ROWS[["x", "shop"]])).loc[ids]
    own = model.predict(part[["x", "shop"]])
    of_table = model.predict(table[["x", "shop"]])
    for predictions in (own, own.persist(), of_table, of_table.persist(), *dask.persist(of_table)):
        for scored in (part.assign(p=predictions), part.join(predictions.to_frame("p"))):
            pd.testing.assert_frame_equal(scored.compute().astype({"shop": "str"}), expected)
    narrow = part.drop(columns="shop").assign(p=of_table).assign(x=table["x"])
    pd.testing.assert_frame_equal(narrow.compute(), expected.drop(columns="shop"))
    scaled = StandardScaler().fit_transform(part[["x"]])
    assert scaled.compute().index.tolist() == ids
    if step == "future":
        assert part.assign(z=table["x"]).compute().index.tolist() == ids
        assert len(part.head(1)) == 1


@pytest.mark.parametrize(("kind", "layout"), [("csv", "split"), ("csv.gz", "unequal")])
def test_csv_files_that_are_not_scanned_have_labels_within_the_divisions(open_table, kind, layout):
    table = open_table(kind, layout, dtype={"id": int, "x": float, "shop": str})
    labels = table.compute().index
    assert labels.is_unique
    assert labels.is_monotonic_increasing
    assert table.loc[labels[::7].tolist()]["id"].compute().tolist() == list(range(0, 600, 7))


def test_medium_files_keep_partitions_of_their_own(tmp_path):
    for number, n_rows in enumerate([10, 10, 300_000, 300_000, 300_000]):
        pd.DataFrame({"x": np.zeros(n_rows)}).to_parquet(tmp_path / f"{number}.parquet")
    assert dml.read_frame(tmp_path).divisions == (0, 300_020, 600_020, 900_019)


@pytest.mark.parametrize("line", [",2", "a,2", "1,2,3"])
def test_an_error_names_the_file_among_merged_ones(tmp_path, line):
    for number, last in enumerate(["1,2", line, "1,2"]):
        (tmp_path / f"{number}.csv").write_text(f"x,y\n1,2\n{last}\n")
    with pytest.raises(IngestError, match=r"1\.csv"):
        dml.read_frame(tmp_path, dtype=int).compute()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["parquet", "csv"])
def test_the_requests_for_merged_files_overlap(kind):
    content = ROWS.to_parquet() if kind == "parquet" else ROWS.to_csv(index=False).encode()
    with slow_bucket() as bucket:
        fsspec.filesystem("s3").pipe({f"{bucket.url}/t/{n}.{kind}": content for n in range(40)})
        table = dml.read_frame(f"{bucket.url}/t")
        assert table.npartitions == 1
        assert bucket.count_round_trips(table.compute, delay_s=0.2) < 20


@pytest.mark.parametrize("kind", ["csv", "parquet"])
def test_arrow_gives_back_its_unused_memory_after_each_partition(tmp_path, kind, monkeypatch):
    getattr(pd.DataFrame({"x": ["a", "b"]}), f"to_{kind}")(tmp_path / f"a.{kind}", index=False)
    frame = dml.read_frame(tmp_path)
    pool = Mock()
    monkeypatch.setattr(pa, "default_memory_pool", lambda: pool)
    frame.compute()
    assert pool.release_unused.call_count == frame.npartitions

"""Files that no worker can hold: we split them, and refuse Dask's readers before a worker dies."""

from __future__ import annotations

import gzip

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from sklearn.pipeline import make_pipeline
from support.clusters import workers_of

import dask_dml as dml
from dask_dml._data.collections.dask_frames import count_rows, delayed_partitions
from dask_dml.errors import ClusterError, IngestError
from dask_dml.feature_extraction.text import CountVectorizer
from dask_dml.linear_model import LogisticRegression
from dask_dml.preprocessing import OneHotEncoder, OrdinalEncoder, TableVectorizer, TargetEncoder

pytestmark = pytest.mark.slow

N_ROWS = 600_000
SMALL = pd.DataFrame({"id": ["a", "b"] * 10, "x": np.arange(20), "y": [0, 1] * 10})


def write_ids(path, n_rows, **options):
    """Write a small file that decodes to 2 kB per row."""
    codes = np.arange(n_rows) % 2
    ids = pa.DictionaryArray.from_arrays(codes, ["a" * 2000, "b" * 2000])
    table = pa.table({"id": ids, "x": codes, "y": codes})
    pq.write_table(table, path, store_schema=False, **options)
    return path


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("large")
    write_ids(folder / "a.parquet", 10)
    write_ids(folder / "huge.parquet", N_ROWS)
    return folder


def read_with_arrow(folder):
    return dd.read_parquet(str(folder), filesystem="arrow")


def fit_pipeline(X):
    return make_pipeline(TableVectorizer(), LogisticRegression()).fit(X.drop(columns="y"), X["y"])


@pytest.mark.parametrize("read", [dd.read_parquet, read_with_arrow])
def test_calls_refuse_a_huge_row_group(client, folder, read):
    workers = workers_of(client)
    calls = [
        fit_pipeline,
        fit_pipeline(SMALL).predict,
        dml.profile,
        OneHotEncoder().fit,
        OrdinalEncoder().fit,
        lambda X: fit_pipeline(X[X["x"] % 5 < 3].astype({"id": "category"})),
        lambda X: TargetEncoder().fit(X[["id"]], X["y"]),
        lambda X: CountVectorizer().fit(X["id"]),
    ]
    for call in calls:
        with pytest.raises(IngestError, match=r"row group 0 of .*huge\.parquet.*read_frame"):
            call(read(folder))
    assert workers_of(client) == workers


def test_our_reader_splits_a_huge_row_group(client, folder):
    workers = workers_of(client)
    frame = dml.read_frame(folder)
    assert (fit_pipeline(frame).predict(frame) == frame["y"]).sum().compute() == N_ROWS + 10
    assert workers_of(client) == workers


def test_columns_and_files_that_are_not_read_do_not_count(client, folder):
    assert count_rows(dd.read_parquet(folder).drop(columns="id")) == (10, N_ROWS)
    assert count_rows(dd.read_parquet(folder).partitions[0]) == (10,)


def test_small_row_groups_are_refused_only_if_they_are_read_at_once(client, tmp_path):
    path = write_ids(tmp_path / "groups.parquet", N_ROWS, row_group_size=10_000)
    with pytest.raises(IngestError, match=r"groups\.parquet.*read_frame"):
        delayed_partitions(dd.read_parquet(path))
    assert len(delayed_partitions(dd.read_parquet(path, split_row_groups=True))) == 60
    assert count_rows(dml.read_frame(path)) == (30_000,) * 20


def test_only_our_reader_can_split_a_huge_compressed_file(client, tmp_path):
    path = tmp_path / "huge.csv.gz"
    rows = gzip.compress(b"".join(b"%s,%d\n" % (b"a" * 100, n) for n in range(10_000)))
    path.write_bytes(gzip.compress(b"id,x\n") + 1000 * rows)
    with pytest.raises(IngestError, match=r"huge\.csv\.gz.*read_frame"):
        TableVectorizer().fit(dd.read_csv(path, blocksize=None))
    workers = workers_of(client)
    assert dml.read_frame(path)["x"].sum().compute() == 1000 * sum(range(10_000))
    assert workers_of(client) == workers


def test_short_values_of_a_csv_file_count_with_their_parsed_size(client, tmp_path):
    path = tmp_path / "flags.csv"
    path.write_bytes(b"a,b,c,d\n" + b"0,1,1,0\n" * 15_000_000)
    flags = dd.read_csv(path, blocksize=None)
    with pytest.raises(IngestError, match=r"flags\.csv.*blocksize="):
        delayed_partitions(flags)
    assert delayed_partitions(flags[["a"]])
    assert delayed_partitions(dd.read_csv(path, blocksize=None, dtype="int8"))
    with path.open("r+b") as file:  # Later rows are longer, and so there are fewer.
        file.seek(8_000_000)
        file.write(b"1000,1000,1000,1000\n" * 5_600_001)
    assert delayed_partitions(dd.read_csv(path, blocksize=None))


def test_an_error_about_memory_names_a_large_file_that_was_not_refused(client, tmp_path):
    frame = dd.read_parquet(write_ids(tmp_path / "large.parquet", 100_000))

    def run_out_of_memory():
        with dml.supervise():
            delayed_partitions(frame)
            raise ClusterError("workers died at their memory limit")

    with pytest.raises(ClusterError, match=r"memory limit.*large\.parquet.*read_frame"):
        run_out_of_memory()

"""What reading and writing cost in a bucket, counted in bytes and requests."""

import errno

import fsspec
import numpy as np
import pandas as pd
import pytest
from support.slow_s3 import slow_bucket

import dask_dml as dml
from dask_dml._data.zarr.saved_arrays import load_arrays, save_arrays
from dask_dml._utils.storage_requests import with_enough_connections
from dask_dml.errors import StoreError

ARRAYS = {f"step/{number}": np.full(3, number) for number in range(60)}


@pytest.fixture
def bucket():
    with slow_bucket() as bucket:
        yield bucket


@pytest.mark.slow
def test_only_the_selected_columns_are_downloaded_and_only_once(bucket, monkeypatch):
    monkeypatch.setattr("dask_dml._data.collections.file_parts.PART_BYTES", 2**21)
    rows = pd.DataFrame(np.random.default_rng(0).normal(size=(100_000, 10))).add_prefix("x")
    content = rows.to_parquet(row_group_size=10_000)
    fsspec.filesystem("s3").pipe(f"{bucket.url}/a.parquet", content)
    frame = dml.read_frame(bucket.url)
    assert bucket.count_bytes(frame.compute) < 1.1 * len(content)
    assert bucket.count_bytes(frame["x3"].compute) < 0.11 * len(content)


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["*/a.parquet", "*/a.csv"])
def test_files_are_opened_side_by_side_with_one_request_each(bucket, pattern):
    content = b"x\n1\n" if pattern.endswith("csv") else pd.DataFrame({"x": [1]}).to_parquet()
    url = f"{bucket.url}/{pattern}"
    fsspec.filesystem("s3").pipe({url.replace("*", f"day={day}"): content for day in range(80)})
    assert bucket.count_round_trips(lambda: dml.read_frame(url), delay_s=0.1) < 40
    assert len(bucket.requests) < 90


@pytest.mark.slow
def test_arrays_are_written_and_read_side_by_side(bucket):
    url = f"{bucket.url}/model"
    assert bucket.count_round_trips(lambda: save_arrays(url, ARRAYS, {}), delay_s=0.1) <= 80
    assert bucket.count_round_trips(lambda: load_arrays(url), delay_s=0.1) <= 30


@pytest.mark.slow
def test_a_write_that_fails_midway_leaves_the_old_model_and_nothing_else(bucket):
    url = f"{bucket.url}/model"
    save_arrays(url, {"old": np.ones(1)}, {})
    files = fsspec.filesystem("s3").find(url)
    bucket.refuses = lambda line: line.startswith("PUT") and "/step/7/c" in line
    with pytest.raises(StoreError, match=f"{url} refuses"):
        save_arrays(url, ARRAYS, {}, overwrite=True)
    assert load_arrays(url)[0] == {"old": 1}
    assert fsspec.filesystem("s3").find(url) == files


def test_the_users_settings_prevail(monkeypatch):
    own = {"config_kwargs": {"max_pool_connections": 2, "read_timeout": 9}, "max_concurrency": 3}
    assert with_enough_connections("s3://bucket", own) == own
    monkeypatch.setitem(fsspec.config.conf, "s3", own)
    assert with_enough_connections("s3://bucket", None) == own


def test_a_full_disk_is_explained_and_leaves_the_old_model(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    save_arrays(tmp_path, {"old": np.ones(1)}, {})
    monkeypatch.setattr("zarr.Array.set_basic_selection", fail)
    with pytest.raises(StoreError, match=f"{tmp_path.name} could not be written.*free space"):
        save_arrays(tmp_path, {"new": np.ones(1)}, {}, overwrite=True)
    assert load_arrays(tmp_path)[0] == {"old": 1}

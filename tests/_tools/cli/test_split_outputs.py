"""`split --overwrite` replaces what an earlier split wrote, and nothing else."""

from __future__ import annotations

import os
import stat
import uuid
from pathlib import Path

import dask.dataframe as dd
import fsspec
import pandas as pd
import pyarrow.parquet as pq
import pytest
from support.commands import call, call_json

import dask_dml as dml
from dask_dml._data.write_tables import write_tables
from dask_dml.errors import StoreExistsError

TABLE = pd.DataFrame({"id": range(40)})


@pytest.fixture(params=["folder", "memory", pytest.param("s3", marks=pytest.mark.slow)])
def root(request, tmp_path):
    if request.param == "s3":
        return request.getfixturevalue("s3")
    return str(tmp_path / "out") if request.param == "folder" else f"memory://{uuid.uuid4().hex}"


@pytest.fixture
def split(tmp_path):
    TABLE.to_parquet(tmp_path / "rows.parquet")

    def run(root, status=0):
        outputs = ["--train", f"{root}/train", "--test", f"{root}/test"]
        return call("split", tmp_path / "rows.parquet", *outputs, "--overwrite", status=status)

    return run


def write_larger_split(root):
    earlier = dd.from_pandas(TABLE + 100, npartitions=3)
    write_tables({f"{root}/train": earlier, f"{root}/test": earlier}, overwrite=False)


def read_files(root):
    files = fsspec.get_mapper(str(root))
    files.fs.invalidate_cache()
    return dict(files)


def test_notes_stay_and_stale_parts_go(root, split):
    write_larger_split(root)
    own = {"train/notes.md": b"a", "train/code/fit.py": b"b", "test/.old/part.1.parquet": b"c"}
    abandoned = {f"train/.dml-{uuid.uuid4().hex}/part.0.parquet.partial": b"d"}
    fsspec.get_mapper(root).update(own | abandoned)
    split(root)
    files = read_files(root)
    assert files.keys() == {*own, "train/part.0.parquet", "test/part.0.parquet"}
    assert own.items() <= files.items()
    ids = dml.read_frame([f"{root}/train", f"{root}/test"])["id"].compute()
    assert sorted(ids) == TABLE["id"].tolist()


@pytest.mark.parametrize("name", ["part.0.parquet", "part.7.parquet", "a/b.parquet", "mine.csv"])
def test_a_folder_with_another_table_is_refused(root, split, name):
    write_larger_split(root)
    fsspec.get_mapper(root)[f"test/{name}"] = TABLE.to_parquet()
    before = read_files(root)
    assert f"holds {name}" in split(root, status=1).stderr
    assert read_files(root) == before


def test_a_copy_of_a_part_and_a_damaged_file_are_kept(tmp_path, split):
    split(tmp_path)
    copy = (tmp_path / "train/part.0.parquet").rename(tmp_path / "train/best.parquet")
    assert "holds best.parquet" in split(tmp_path, status=1).stderr
    copy.rename(tmp_path / "train/part.0.parquet").write_text("mine")
    assert "holds part.0.parquet" in split(tmp_path, status=1).stderr


@pytest.mark.parametrize("has_earlier_split", [False, True])
def test_a_failure_in_the_test_set_changes_nothing(root, split, monkeypatch, has_earlier_split):
    if has_earlier_split:
        write_larger_split(root)
    before = read_files(root)
    writers = [pq.write_table]

    def fill_the_disk(*arguments, **options):
        if not writers:
            raise OSError("No space left on device")
        writers.pop()(*arguments, **options)

    monkeypatch.setattr(pq, "write_table", fill_the_disk)
    assert "No space left" in split(root, status=1).stderr
    assert read_files(root) == before
    assert Path(root, "train").exists() == (has_earlier_split and "://" not in root)


def test_a_table_that_appears_during_the_split_is_kept(tmp_path, split, monkeypatch):
    theirs = tmp_path / "train/part.0.parquet"
    write_table = pq.write_table

    def write_both(*arguments, **options):
        theirs.write_text("mine")
        write_table(*arguments, **options)

    monkeypatch.setattr(pq, "write_table", write_both)
    assert "changed during this call" in split(tmp_path, status=1).stderr
    assert theirs.read_text() == "mine"


def test_of_two_splits_at_once_the_slower_changes_nothing(root):
    write_larger_split(root)

    def read_while_overtaken(_):
        write_tables({f"{root}/train": dd.from_pandas(TABLE, npartitions=1)}, overwrite=True)
        return TABLE + 1_000

    slower = dd.from_map(read_while_overtaken, [0], meta=TABLE[:0])
    with pytest.raises(StoreExistsError, match="changed during this call"):
        write_tables({f"{root}/train": slower}, overwrite=True)
    assert dml.read_frame(f"{root}/train").compute()["id"].tolist() == list(range(40))


@pytest.mark.skipif(os.name != "posix", reason="needs file modes")
def test_private_outputs_stay_private(tmp_path, split):
    split(tmp_path)
    (tmp_path / "train").chmod(0o700)
    (tmp_path / "train/part.0.parquet").chmod(0o600)
    write_tables({str(tmp_path / "train"): dd.from_pandas(TABLE, npartitions=2)}, overwrite=True)
    paths = [tmp_path / "train", *(tmp_path / "train").iterdir()]
    assert [stat.S_IMODE(path.stat().st_mode) for path in paths] == [0o700, 0o600, 0o600]


def test_a_link_to_a_folder_stays_a_link(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    TABLE.to_parquet("rows.parquet")
    write_larger_split(tmp_path / "disk")
    Path("train").symlink_to("disk/train")
    result = call_json("split", "rows.parquet", "--train", "train/", "--test", "t", "--overwrite")
    assert Path("train").is_symlink()
    assert len(pd.read_parquet("disk/train")) == result["train_rows"]

"""The order of a Delta table's rows, its deletion vectors and its old versions."""

import re

import fsspec
import pandas as pd
import pyarrow as pa
import pytest
from deltalake import DeltaTable, WriterProperties, write_deltalake
from sklearn.pipeline import make_pipeline
from support.delta import WITH_VECTORS, delete_rows

import dask_dml as dml
from dask_dml.errors import IngestError
from dask_dml.linear_model import Ridge
from dask_dml.preprocessing import TableVectorizer
from dask_dml.privacy._files import identify_version, open_partitions

KEPT = [x for x in range(60) if x not in (10, 17, 39)]


def append(folder, week):
    rows = pa.table({"x": range(10 * week, 10 * week + 10), "shop": ["a b/5%"] * 10})
    write_deltalake(
        folder,
        rows,
        mode="append",
        partition_by=["shop"],
        configuration=WITH_VECTORS,
        writer_properties=WriterProperties(max_row_group_size=3),
    )


@pytest.fixture
def lake(tmp_path):
    """Six weeks. Versions 4 and 7 delete rows, and version 4 has a checkpoint."""
    folder = tmp_path / "my lake"
    for week in range(4):
        append(folder, week)
    delete_rows(folder, added_in=1, rows=[0, 7])
    DeltaTable(folder).create_checkpoint()
    for week in (4, 5):
        append(folder, week)
    delete_rows(folder, added_in=3, rows=[9])
    return folder


def read(source, **options):
    return dml.read_frame(source, **options)["x"].compute().tolist()


@pytest.mark.parametrize("place", ["tmp_path", pytest.param("s3", marks=pytest.mark.slow)])
def test_each_version_has_its_rows_in_the_order_of_the_appends(lake, place, request):
    url = f"{request.getfixturevalue(place)}/copy"
    fsspec.get_mapper(url).update(fsspec.get_mapper(str(lake)))
    for version in range(8):
        expected = pa.table(DeltaTable(lake, version=version).scan())["x"].to_pylist()
        assert read(url, version=version) == sorted(expected)
    assert read(url) == KEPT
    assert read(url, filters=[("x", ">", 15), ("x", "<", 21)]) == [16, 18, 19, 20]


def test_the_order_outlasts_the_commits_before_a_checkpoint(lake):
    for version in range(4):
        (lake / "_delta_log" / f"{version:020}.json").unlink()
    assert read(lake) == KEPT
    with pytest.raises(IngestError, match=r"version 2 of .* from 4 to 7"):
        read(lake, version=2)


def test_the_order_does_not_depend_on_the_writers_clocks(tmp_path):
    for week in range(4):
        append(tmp_path, week)
        commit = tmp_path / "_delta_log" / f"{week:020}.json"
        commit.write_text(re.sub(r'(?<="modificationTime":)\d+', str(9 - week), commit.read_text()))
    DeltaTable(tmp_path).create_checkpoint()
    assert read(tmp_path) == list(range(40))


def test_a_rewritten_file_keeps_its_place_and_a_vacuumed_version_is_named(lake):
    DeltaTable(lake).delete("x = 0")
    assert read(lake) == KEPT[1:]
    DeltaTable(lake).vacuum(0, dry_run=False, enforce_retention_duration=False)
    with pytest.raises(IngestError, match=r"version 0 of .* vacuumed"):
        read(lake, version=0)


def test_new_rows_come_last_even_if_their_commit_removes_the_oldest(lake):
    rows = pa.table({"x": [60], "shop": ["a b/5%"]})
    write_deltalake(lake, rows, mode="overwrite", predicate="x < 10 or x = 60")
    assert read(lake) == [*KEPT[10:], 60]


def test_a_lost_deletion_vector_does_not_bring_its_rows_back(lake):
    next(lake.glob("v7/*.bin")).unlink()
    with pytest.raises(IngestError, match="deletion vector was vacuumed"):
        read(lake)


def test_a_version_must_be_one_of_a_delta_table(lake, tmp_path):
    for version in (8, -1, "3", 1.0):
        with pytest.raises(IngestError, match=f"version.*{version}"):
            read(lake, version=version)
    pd.DataFrame({"x": [1]}).to_parquet(tmp_path / "a.parquet")
    with pytest.raises(IngestError, match="version=0 is for Delta tables"):
        read(tmp_path / "a.parquet", version=0)


def test_a_table_without_files_has_its_columns(lake):
    DeltaTable(lake).delete()
    assert dml.read_frame(lake).compute().to_dict("list") == {"x": [], "shop": []}


def test_private_tables_see_deletions(lake):
    parts = open_partitions([str(lake)], ["x"])
    assert [x for part in parts for x in part.compute()["x"]] == KEPT
    before = identify_version([str(lake)])
    delete_rows(lake, added_in=0, rows=[1])
    assert identify_version([str(lake)]) != before


@pytest.mark.slow
def test_an_export_is_checked_without_the_deleted_rows(lake, tmp_path):
    model = make_pipeline(TableVectorizer(encodings={"x": "number"}), Ridge())
    model.fit(pd.DataFrame({"x": KEPT}), KEPT)
    dml.export(model, tmp_path / "model.sql", dialect="duckdb", table="t", check=lake)
    assert (tmp_path / "model.sql").exists()

"""Settled frames have the same partitions, whatever is computed of them."""

from __future__ import annotations

import dask
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from dask.dataframe.io.parquet.arrow import ArrowDatasetEngine

from dask_dml._utils.compat.dask import freeze_partitions, share_source
from dask_dml.errors import DataError
from dask_dml.linear_model import Ridge
from dask_dml.model_selection import cross_val_score, train_test_split
from dask_dml.preprocessing import TableVectorizer


@pytest.fixture
def folder(tmp_path):
    table = pd.DataFrame(np.random.default_rng(0).normal(size=(400, 9)), columns=list("abcdefghy"))
    table = table.assign(number=range(400), part=np.arange(400) // 50, key=np.arange(400) % 7)
    table.to_parquet(tmp_path, partition_cols=["part"], index=False)
    return str(tmp_path)


def list_partitions(column):
    return sorted(part.tolist() for part in dask.compute(*column.to_delayed()))


@pytest.mark.parametrize("options", [{}, {"filesystem": "arrow"}])
def test_the_selection_of_columns_does_not_change_the_partitions(folder, options):
    frame = dd.read_parquet(folder, **options)
    assert frame["number"].optimize().npartitions < 8  # Dask fuses the reads
    (settled,) = freeze_partitions(frame)
    assert list_partitions(settled["number"]) == np.arange(400).reshape(8, 50).tolist()
    assert dask.config.get("optimization.tune.active", True)


def test_a_filter_still_skips_files(folder):
    frame = dd.read_parquet(folder, filesystem="arrow")
    frame = frame[frame["part"] == 6]
    X, y = freeze_partitions(frame[["a", "b"]], frame["number"])
    assert X.optimize().npartitions == y.optimize().npartitions == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "shuffle",
    [
        lambda frame: frame.merge(frame[["number", "h"]], on="number"),
        lambda frame: frame.shuffle("key"),
        lambda frame: frame.set_index("h"),
        lambda frame: frame.sort_values("key"),
        lambda frame: frame.repartition(partition_size="5kB"),
    ],
    ids=["merge", "shuffle", "set_index", "sort_values", "by size"],
)
def test_parts_of_a_shuffled_frame_match_if_computed_separately(folder, shuffle):
    frame = shuffle(dd.read_parquet(folder))
    parts = train_test_split(frame[["a", "number"]], frame["number"], random_state=0)
    X_train, X_test, y_train, y_test = (part.compute() for part in parts)
    assert [*X_train["number"], *X_test["number"]] == [*y_train, *y_test]
    assert sorted([*y_train, *y_test]) == [*range(400)]


@pytest.mark.slow
def test_a_split_by_count_of_a_frame_that_was_filtered_between_two_sorts(folder):
    frame = dd.read_parquet(folder).sort_values("h")
    frame = frame[frame["a"] > -1.0].assign(k=lambda f: f["h"]).set_index("k")
    X, _, y, _ = train_test_split(frame[["b", "number"]], frame["number"], test_size=70)
    scores = cross_val_score(Ridge(alpha=1e-9), X, y, cv=2)
    np.testing.assert_allclose(scores, 1.0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "sort",
    [
        lambda f: f.sort_values("h").repartition(npartitions=2),
        lambda f: f.merge(f[["number"]].assign(k=1), on="number", how="left").set_index("h"),
    ],
    ids=["repartitioned afterwards", "merged before"],
)
def test_partitions_of_a_sorted_frame_do_not_depend_on_the_selected_columns(folder, sort):
    (frame,) = freeze_partitions(sort(dd.read_parquet(folder)))
    selections = frame, frame["number"], frame[["a", "b"]]
    lengths = {tuple(map(len, dask.compute(*each.to_delayed()))) for each in selections}
    assert len(lengths) == 1


def test_columns_that_were_split_by_count_stay_aligned_without_a_shuffle(folder):
    frame = dd.read_parquet(str(folder), filesystem="arrow").reset_index(drop=True)
    frame = frame[frame["a"] > -1.0]
    _, X, _, y = train_test_split(frame[["b", "number"]], frame["number"], test_size=70)
    assert share_source([X, y])  # Dask would otherwise align them by their ambiguous index
    both = X.assign(y=y).compute()
    assert len(both) == 70
    assert (both["y"] == both["number"]).all()


@pytest.mark.slow
def test_only_the_columns_in_use_are_read(folder, monkeypatch):
    read = ArrowDatasetEngine.read_partition
    columns = set()

    def record(_, filesystem, pieces, wanted, *arguments, **options):
        columns.update(wanted)
        return read(filesystem, pieces, wanted, *arguments, **options)

    frame = dd.read_parquet(folder)
    monkeypatch.setattr(ArrowDatasetEngine, "read_partition", classmethod(record))
    X, _, y, _ = train_test_split(frame[["a", "b"]], frame["y"])
    y.compute()
    assert columns == {"y"}
    vectorizer = TableVectorizer().fit(X)
    Ridge().fit(vectorizer.transform(X), y).predict(vectorizer.transform(frame)).compute()
    assert columns == {"a", "b", "y"}


@pytest.mark.slow
def test_values_in_memory_beside_a_shuffled_frame_are_refused(folder):
    frame = dd.read_parquet(folder)
    keys = pd.DataFrame({"key": range(7)})
    merged = frame.merge(dd.from_pandas(keys, npartitions=3), on="key")
    with pytest.raises(DataError, match="Dask has shuffled"):
        Ridge().fit(merged[["a"]], np.zeros(400))
    for fixed in (frame.merge(keys, on="key"), merged.persist(), train_test_split(merged)[0]):
        Ridge().fit(fixed[["a"]], fixed["y"].compute())


@pytest.mark.slow
def test_a_frame_with_known_categories_is_fitted(folder):
    frame = dd.read_parquet(folder).categorize(["key"])
    features = TableVectorizer().fit_transform(frame[["a", "key"]])
    assert Ridge().fit(features, frame["a"]).score(features, frame["a"]) > 0.99

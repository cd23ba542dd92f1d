"""One test for each internal of Dask's DataFrame expressions that `compat.dask` relies on."""

from __future__ import annotations

import inspect
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import dask.dataframe as dd
import pandas as pd
import pytest

from dask_dml._utils.compat import dask as compat

TABLE = pd.DataFrame({"a": range(8), "b": [*"xyxyxyxy"]})


@pytest.fixture
def frame():
    return dd.from_pandas(TABLE, npartitions=4)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("parquet")
    for start in range(0, 8, 2):
        TABLE[start : start + 2].assign(text="long" * 99).to_parquet(folder / f"{start}.parquet")
    return folder


@pytest.mark.parametrize("reader", [compat.ReadParquetFSSpec, compat.ReadParquetPyarrowFS])
@pytest.mark.parametrize("name", ["_filter_passthrough", "_fusion_compression_factor"])
def test_parquet_reader_attribute(reader, name):
    assert hasattr(reader, name)


@pytest.mark.parametrize("sort", [compat.SetIndex, compat.SortValues])
def test_sort_simplify_up(sort):
    assert [*inspect.signature(sort._simplify_up).parameters] == ["self", "parent", "dependents"]


@pytest.mark.parametrize("filesystem", ["fsspec", "arrow"])
def test_frozen_parquet_readers_fuse_no_files(folder, filesystem):
    (frozen,) = compat.freeze_partitions(dd.read_parquet(folder, filesystem=filesystem))
    assert compat.count_partitions(frozen[["a"]]) == 4


def test_repartition_partition_size(frame):
    (frozen,) = compat.freeze_partitions(frame.repartition(partition_size="1 MB"))
    assert compat.count_partitions(frozen) == 4


def test_categorize_operands(frame):
    categorized = frame.categorize("b")
    assert type(categorized.expr) is compat.Categorize
    (frozen,) = compat.freeze_partitions(categorized)
    assert not any(type(node) is compat.Categorize for node in frozen.expr.walk())
    assert frozen.dtypes.equals(categorized.dtypes)


@pytest.mark.parametrize(
    "shuffle",
    [lambda f: f.shuffle("b"), lambda f: f.merge(f, on="b"), lambda f: f.drop_duplicates()],
    ids=["ShuffleBase", "Merge", "DropDuplicates"],
)
def test_shuffle_expression_and_its_method_parameter(frame, shuffle):
    assert not compat.has_arbitrary_order(frame, has_ties=lambda _: False)
    assert compat.has_arbitrary_order(shuffle(frame), has_ties=lambda _: False)
    (frozen,) = compat.freeze_partitions(shuffle(frame))
    assert frozen.expr.operand(compat._shuffle_parameter(frozen.expr)) == "tasks"


def test_are_co_aligned(frame):
    assert compat.share_source([frame["a"], frame[frame["a"] > 2]])
    assert not compat.share_source([frame, dd.from_pandas(TABLE, npartitions=2)])


def test_elemwise(frame):
    assert compat.have_same_rows([frame["a"] + 1, frame[["b"]]])
    assert not compat.have_same_rows([frame["a"], frame[frame["a"] > 2]])


def test_expr_walk_and_dependencies(frame):
    (meta,) = compat.source_metas(frame["a"] + 1)
    assert list(meta) == ["a", "b"]


def test_expr_subclass_with_a_task_per_partition(frame):
    values = compat.per_partition([3, 2, 1, 0])
    assigned = frame.map_partitions(lambda part, a: part.assign(a=a), values, meta=frame._meta)
    assert assigned["a"].compute().tolist() == [3, 3, 2, 2, 1, 1, 0, 0]


def test_blockwise_subclass(frame):
    assigned = compat.map_with_position(lambda part, i, n: part.assign(a=10 * n + i), frame)
    assert assigned["a"].compute().tolist() == [40, 40, 41, 41, 42, 42, 43, 43]


def test_series_constructor_takes_an_expression(frame):
    assert dd.Series(frame["a"].expr).compute().tolist() == [*range(8)]


def test_frames_stay_aligned_without_their_first_partitions(frame):
    # Dask has to ignore the operand "_series" when it compares the two expressions.
    other = dd.from_pandas(TABLE * 2, npartitions=4)
    X, y, unrelated = compat.skip_partitions([frame[["a"]], frame["b"], other], 1)
    assert compat.share_source([X, y])
    assert not compat.share_source([X, unrelated])
    assert X.divisions == frame.divisions[1:]
    pd.testing.assert_frame_equal(X.assign(b=y).compute(), frame.compute()[2:])


def test_threads_that_plan_frames_share_no_lock():
    """In Python 3.11, one thread could hold the lock of `Projection`, and another of its input."""
    frame = dd.from_pandas(pd.DataFrame({"a": [1], "b": [2]}), npartitions=1)
    barrier = Barrier(2)

    def meet(part):
        barrier.wait(timeout=10.0)
        return part

    meet.__dask_tokenize__ = lambda: "meet"
    with ThreadPoolExecutor(2) as pool:
        planned = pool.map(lambda name: frame[[name]].map_partitions(meet).columns, "ab")
        assert list(map(list, planned)) == [["a"], ["b"]]

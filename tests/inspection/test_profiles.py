"""Profiles of datasets and arrays, compared with pandas."""

from __future__ import annotations

import subprocess
import sys

import dask
import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import polars as pl
import pytest
import scipy.sparse
from zarr.storage import MemoryStore, WrapperStore

import dask_dml as dml
from dask_dml.errors import DataError, IncompatibleError, StoreError

LAYOUTS = {"horizontal": (300, -1), "vertical": (-1, 3), "hybrid": (300, 3)}
QUANTILES = {"1%": 0.01, "5%": 0.05, "25%": 0.25, "50%": 0.5, "75%": 0.75, "95%": 0.95, "99%": 0.99}
N_ROWS = 1_000


@pytest.fixture(scope="module")
def frame() -> pd.DataFrame:
    """Columns that are plain, far off, half missing, infinite at times, constant, empty, tied."""
    rng = np.random.default_rng(0)
    X = pd.DataFrame(rng.normal(size=(N_ROWS, 7)), columns=list("abcdefg"))
    X["b"] = 1e9 + X["b"]
    X.loc[rng.random(N_ROWS) < 0.5, "c"] = np.nan
    X.loc[[3, 800], "d"] = np.inf
    X["e"] = 0.1
    X["f"] = np.nan
    X["g"] = rng.integers(0, 4, N_ROWS)
    return X


def assert_rows(found: pd.DataFrame, X: pd.DataFrame, exact: bool = True) -> None:
    """Check that a table has the statistics that pandas computes for each column of X."""
    finite = X.replace([np.inf, -np.inf], np.nan)
    expected = pd.DataFrame(
        {
            "count": X.count(),
            "missing": X.isna().sum(),
            "infinite": np.isinf(X).sum(),
            "mean": finite.mean(),
            "variance": finite.var(),
            "std": finite.std(),
            "min": finite.min(),
            "max": finite.max(),
        }
    )
    pd.testing.assert_frame_equal(
        found[list(expected)], expected, check_names=False, rtol=1e-7, atol=1e-15
    )
    for name, probability in QUANTILES.items():
        for column in X:
            known = X[column].dropna()
            value = found.loc[column, name]
            if known.empty:
                assert np.isnan(value)
            elif exact:
                assert value == np.quantile(known, probability, method="inverted_cdf")
            else:
                # Sketches keep nearly all of 1,000 rows, so their errors are small.
                assert (
                    (known < value).mean() - 0.01 <= probability <= (known <= value).mean() + 0.01
                )


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_columns_and_blocks_of_every_layout_have_the_statistics_of_pandas(tmp_path, frame, layout):
    y = np.where(np.arange(N_ROWS) % 3 == 0, "late", "on time")
    store = tmp_path / "d.zarr"
    ds = dml.write_dataset(store, frame, y, layout=layout, chunks=LAYOUTS[layout])
    found = dml.profile(ds)
    assert found.n_rows == N_ROWS
    assert found.source == ds.url
    assert found.columns.index.tolist() == ds.feature_names
    assert_rows(found.columns, frame, exact=False)
    for i in range(ds.grid.shape[0]):
        rows = slice(*ds.grid.row_bounds(i))
        assert_rows(found.blocks.loc[i], frame[rows])
        shares = pd.Series(y[rows]).value_counts(normalize=True)
        assert found.class_fractions.loc[i, "late"] == pytest.approx(shares["late"])
    assert found.class_fractions.loc["all"].tolist() == pytest.approx([0.334, 0.666])
    assert found.class_counts.sum().tolist() == [334, 666]
    assert found.target is None
    pd.testing.assert_frame_equal(dml.profile(str(store)).blocks, found.blocks)


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize(
    "given",
    [
        pd.DataFrame.to_numpy,
        lambda frame: frame,
        pl.DataFrame,
        lambda frame: da.from_array(frame.to_numpy(), chunks=(130, 2)),
        lambda frame: da.from_array(frame.to_numpy(), chunks=(130, 2))[np.arange(N_ROWS) >= 0],
        lambda frame: dd.from_pandas(frame, npartitions=4),
        scipy.sparse.csr_array,
        lambda frame: da.from_array(frame.to_numpy(), chunks=(200, -1)).map_blocks(
            scipy.sparse.csr_array, meta=scipy.sparse.csr_array((0, 0))
        ),
    ],
    ids=["numpy", "pandas", "polars", "dask", "unknown", "dask frame", "sparse", "dask sparse"],
)
def test_arrays_and_frames_are_profiled_too(frame, given):
    found = dml.profile(given(frame))
    assert_rows(found.columns.set_axis(frame.columns), frame, exact=False)
    assert found.class_fractions is None
    assert found.class_counts is None
    assert found.target is None


@pytest.mark.slow(quick_cases=5)
@pytest.mark.parametrize("dtype", ["float32", "int8", "uint16", "int64", "bool", ">f4"])
def test_all_number_types_are_taken(dtype):
    X = np.random.default_rng(1).integers(0, 2, size=(500, 2)).astype(dtype)
    assert_rows(
        dml.profile(da.from_array(X, chunks=100)).columns,
        pd.DataFrame(X.astype(float), columns=["x0", "x1"]),
        exact=False,
    )


def test_a_numeric_target_has_the_statistics_of_a_column(tmp_path, frame):
    y = np.random.default_rng(2).gamma(2.0, size=N_ROWS)
    ds = dml.write_dataset(tmp_path / "d.zarr", frame, y, chunks=300, target="delay")
    found = dml.profile(ds)
    assert found.class_fractions is None
    assert found.target.index.tolist() == ["all", 0, 1, 2, 3]
    parts = {"all": y, 0: y[:300], 3: y[900:]}
    for key, part in parts.items():
        row = found.target.loc[[key]].set_axis(["delay"])
        assert_rows(row, pd.DataFrame({"delay": part}), exact=key != "all")


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize(
    "labels", [np.array([False, True]), np.array([3, 7, -1]), np.array(["a", "b & c"])]
)
def test_labels_of_every_kind_are_counted(tmp_path, labels):
    y = np.repeat(labels, 100)  # sorted: no block has all classes
    ds = dml.write_dataset(tmp_path / "d.zarr", np.zeros((len(y), 1)), y, chunks=100)
    shares = dml.profile(ds).class_fractions
    assert shares.columns.tolist() == sorted(labels.tolist())
    assert shares.loc["all"].tolist() == pytest.approx([1 / len(labels)] * len(labels))
    for i, label in enumerate(labels.tolist()):
        assert shares.loc[i].to_dict() == {other: float(other == label) for other in shares}


def test_categories_are_profiled_as_one_hot_columns(tmp_path):
    rng = np.random.default_rng(3)
    frame = pd.DataFrame(
        {
            "x": rng.normal(size=600),
            "carrier": rng.choice(["AA", "UA", None], 600),
            "y": rng.normal(size=600),
        }
    )
    ds = dml.ingest(
        frame, tmp_path / "d.zarr", target="y", categorical=["carrier"], missing="keep", chunks=200
    )
    dense = pd.DataFrame({"x": frame["x"]})
    for value in ("AA", "UA"):
        is_value = (frame["carrier"] == value).astype(float)
        dense[f"carrier={value}"] = is_value.where(frame["carrier"].notna())
    found = dml.profile(ds)
    assert_rows(found.columns, dense, exact=False)
    assert_rows(found.blocks.loc[1], dense[200:400])


def test_sparse_datasets_are_profiled(tmp_path):
    X = scipy.sparse.random_array((900, 5), density=0.1, rng=np.random.default_rng(4), format="csr")
    X.data[::7] = np.nan
    ds = dml.write_dataset(tmp_path / "d.zarr", X, np.zeros(900), chunks=200)
    dense = pd.DataFrame(X.toarray(), columns=ds.feature_names)
    found = dml.profile(ds)
    assert_rows(found.columns, dense, exact=False)
    assert_rows(found.blocks.loc[4], dense[800:])


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_chunk_is_read_once(frame, layout):
    read = []

    class Counting(WrapperStore):
        async def get(self, key, prototype, byte_range=None):
            read.append(key.partition("/")[2])  # behind the version of the store
            return await self._store.get(key, prototype, byte_range)

    store = Counting(MemoryStore())
    ds = dml.write_dataset(store, frame, np.arange(N_ROWS) / 7, layout, LAYOUTS[layout])
    read.clear()
    dml.profile(ds)
    down, across = ds.grid.shape
    blocks = [f"X/c/{i}/{j}" for i in range(down) for j in range(across)]
    assert sorted(read) == sorted([*blocks, *(f"y/c/{i}" for i in range(down))])


def test_empty_blocks_are_allowed(frame):
    X = da.from_array(frame.to_numpy(), chunks=(250, -1))
    chosen = np.arange(N_ROWS) // 250 != 1
    found = dml.profile(X[da.from_array(chosen, chunks=250)])
    assert_rows(found.columns.set_axis(frame.columns), frame[chosen], exact=False)
    assert found.blocks.loc[1]["count"].tolist() == [0] * 7
    assert found.blocks.loc[1][["mean", "min", "50%", "max"]].isna().all(axis=None)


class TestOutliers:
    @pytest.fixture
    def rows(self) -> np.ndarray:
        return np.random.default_rng(5).normal(size=(2_000, 3))

    def found(self, X, chunks=200):
        return dml.profile(da.from_array(X, chunks=(chunks, -1))).outliers

    def test_shuffled_rows_have_no_outlier_blocks(self, rows):
        assert self.found(rows).empty
        assert "No block differs from the rest" in repr(dml.profile(rows))

    def test_blocks_with_another_mean_are_named(self, rows):
        rows[400:600, 1] += 5.0
        rows[1_800:, 1] -= 1.0
        found = self.found(rows)
        assert found[["block", "what", "name"]].values.tolist() == [
            [2, "mean", "x1"],
            [9, "mean", "x1"],
        ]
        rest = np.delete(rows[:, 1], [*range(400, 600), *range(1_800, 2_000)])
        parts = rows[400:600, 1], rows[1_800:, 1]
        for row, own in zip(found.itertuples(), parts, strict=True):
            assert row.value == pytest.approx(own.mean())
            assert row.rest == pytest.approx(rest.mean())
            spread = np.sqrt((own.var(ddof=1) + rest.var(ddof=1)) / 2)
            assert row.effect == pytest.approx((own.mean() - rest.mean()) / spread)
        assert found["words"][0].startswith("block 2: the mean of x1 is ")
        assert "standard deviations above the" in found["words"][0]
        assert "standard deviations below the" in found["words"][1]

    def test_blocks_with_more_missing_values_are_named(self, rows):
        rows[:200, 2] = np.nan
        rows[200:300, 2] = np.nan
        found = self.found(rows)
        assert found[["block", "what", "name", "value", "rest"]].values.tolist() == [
            [0, "missing", "x2", 1.0, 0.0],
            [1, "missing", "x2", 0.5, 0.0],
        ]
        assert found["effect"].tolist() == pytest.approx([np.pi, np.pi / 2])
        assert found["words"][1] == "block 1: 50\xa0% of x2 is missing, versus 0\xa0% in the rest"

    def test_blocks_with_other_classes_are_named(self, rows, tmp_path):
        y = np.random.default_rng(6).choice(["a", "b", "c"], 2_000)
        y[:200] = "a"
        ds = dml.write_dataset(tmp_path / "d.zarr", rows, y, chunks=200)
        found = dml.profile(ds).outliers
        assert set(zip(found["block"], found["what"], found["name"], strict=True)) == {
            (0, "class", label) for label in "abc"
        }
        assert found["words"][0].startswith("block 0: 100\xa0% of the rows are a, versus ")

    def test_only_one_of_two_classes_is_named(self, rows, tmp_path):
        ds = dml.write_dataset(tmp_path / "d.zarr", rows, np.arange(2_000) < 200, chunks=200)
        found = dml.profile(ds).outliers
        assert found[["block", "name", "value", "rest"]].values.tolist() == [[0, True, 1.0, 0.0]]

    def test_a_numeric_target_can_have_outliers(self, rows, tmp_path):
        y = rows[:, 0].copy()
        y[:200] += 9.0
        ds = dml.write_dataset(tmp_path / "d.zarr", rows, y, chunks=200, target="delay")
        assert dml.profile(ds).outliers[["block", "name"]].values.tolist() == [[0, "delay"]]

    def test_a_block_of_one_row_is_no_outlier(self, rows):
        rows[1_800] = 9.0
        assert self.found(rows[:1_801], chunks=200).empty

    @pytest.mark.slow
    def test_large_but_insignificant_effects_are_not_listed(self):
        rng = np.random.default_rng(7)
        X = rng.normal(size=(1_000 * 12, 1))
        found = self.found(X, chunks=12)
        # Among a thousand blocks of twelve rows hundreds are 0.2 off, and some 0.8.
        means = X.reshape(1_000, 12).mean(axis=1)
        assert (np.abs(means) > 0.8).any()
        assert found.empty

    def test_significant_but_tiny_effects_are_not_listed(self, rows):
        rng = np.random.default_rng(8)
        rows = rng.normal(size=(80_000, 1))
        rows[:20_000] += 0.1
        assert self.found(rows, chunks=20_000).empty
        rows[:20_000] += 0.2
        assert self.found(rows, chunks=20_000)["block"].tolist() == [0]

    def test_one_of_two_blocks_can_be_an_outlier(self, rows):
        rows[:1_000] += 3.0
        assert self.found(rows, chunks=1_000)["block"].tolist() == [0, 0, 0]

    def test_at_most_half_of_the_blocks_are_outliers(self):
        X = np.repeat(np.arange(10.0), 100)[:, None]
        found = self.found(X, chunks=100)
        assert 1 <= len(found) <= 5

    def test_a_single_block_is_no_outlier(self, rows):
        assert self.found(rows, chunks=2_000).empty


def test_representations_escape_names(tmp_path):
    X = pd.DataFrame(np.random.default_rng(9).normal(size=(400, 2)), columns=["<b>x</b>", "z"])
    X.iloc[:100] += 9.0
    y = np.where(np.arange(400) % 2, "<i>late</i>", "on time")
    ds = dml.write_dataset(tmp_path / "<u>d.zarr", X, y, chunks=100)
    found = dml.profile(ds)
    text = repr(found)
    page = found._repr_html_()
    assert "400 rows x 2 columns in 4 row blocks" in text
    assert "block 0: the mean of <b>x</b> is" in text
    for tag in ("<b>", "<i>", "<u>"):
        assert tag in text
        assert tag not in page
        assert tag.replace("<", "&lt;").replace(">", "&gt;") in page


def test_long_tables_are_shortened_visibly():
    X = np.zeros((300, 50))
    X[:100] = 1.0
    found = dml.profile(da.from_array(X, chunks=(100, 50)))
    assert "... and 20 more rows" in repr(found)
    assert "... and 20 more in .outliers" in repr(found)
    assert "x49" not in repr(found)
    assert "x49" not in found._repr_html_()


@pytest.mark.parametrize(
    ("given", "error", "message"),
    [
        (np.zeros(5), DataError, "data must have 2 dimensions"),
        (np.zeros((0, 3)), DataError, "data has shape"),
        (np.zeros((3, 0)), DataError, "data has shape"),
        (np.array([["a", "b"]]), DataError, "data holds .* real numbers are needed"),
        (np.zeros((2, 2), dtype=complex), DataError, "real numbers are needed"),
        (pd.DataFrame([[1.0, 2.0]], columns=["a", "a"]), DataError, "more than once: a"),
        (da.zeros((3, 3, 3)), DataError, "data must have 2 dimensions"),
        ("nowhere.zarr", StoreError, "nowhere.zarr"),
        (7, StoreError, "found int"),
        (None, StoreError, "found NoneType"),
    ],
)
def test_other_input_is_refused(given, error, message):
    with pytest.raises(error, match=message):
        dml.profile(given)


@pytest.fixture(scope="module")
def stores(tmp_path_factory, frame):
    folder = tmp_path_factory.mktemp("owners")
    ids = np.arange(N_ROWS)
    y = ids % 2
    first = folder / "bank.zarr"
    second = folder / "shop.zarr"
    dml.write_dataset(first, frame[["a", "b"]], y, ids=ids, chunks=300)
    dml.ingest(frame[["c", "g"]].assign(id=ids), second, ids="id", missing="keep", chunks=300)
    return first, second


def test_a_store_without_a_target_is_profiled(stores, frame):
    found = dml.profile(stores[1])
    assert_rows(found.columns, frame[["c", "g"]].astype(float), exact=False)
    assert found.class_fractions is None
    assert found.target is None


def test_joined_stores_are_refused_by_name(stores):
    joined = dml.open_dataset(list(stores), join="id", owners=["bank", "shop"])
    with pytest.raises(IncompatibleError, match="'bank', 'shop' must stay with their parties"):
        dml.profile(joined)
    assert dml.profile(joined.owners[0].dataset).n_rows == N_ROWS


def test_block_statistics_do_not_depend_on_the_number_of_threads(frame):
    X = da.from_array(frame.to_numpy(), chunks=(100, 3))
    with dask.config.set(scheduler="synchronous"):
        alone = dml.profile(X)
    pd.testing.assert_frame_equal(dml.profile(X).blocks, alone.blocks, check_exact=True)


@pytest.mark.slow
def test_workers_do_not_import_pandas():
    # Dask itself imports xarray where it is installed, and with it pandas.
    code = "import sys; sys.modules['xarray'] = None; import dask_dml._data.block_statistics; "
    code += "print('pandas' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "False"


@pytest.mark.slow
def test_a_plot_keeps_long_categories_distinct():
    names = [f"MEDIAN_HOUSEHOLD_INCOME_OF_{year}" for year in (2022, 2023)]
    (ax,) = dml.profile(pd.DataFrame({"source": names * 50})).plot().axes
    assert sorted(label.get_text()[-4:] for label in ax.get_yticklabels()) == ["2022", "2023"]

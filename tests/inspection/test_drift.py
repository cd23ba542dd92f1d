"""Comparisons of two datasets, checked with NumPy."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest
import scipy.sparse
from support.tables import count_reads

import dask_dml as dml
from dask_dml.errors import DataError


@pytest.fixture
def old() -> pd.DataFrame:
    return pd.DataFrame(np.random.default_rng(0).normal(size=(2_000, 3)), columns=list("abc"))


@pytest.fixture
def new() -> pd.DataFrame:
    return pd.DataFrame(np.random.default_rng(1).normal(size=(1_000, 3)), columns=list("abc"))


def verdicts(old, new) -> dict[str, str]:
    return dml.compare(old, new).columns["verdict"].to_dict()


def test_all_statistics_follow_their_definitions(old, new):
    new["a"] = 3.0 * new["a"] + 1.0
    new.loc[:99, "b"] = np.nan
    table = dml.compare(old, new).columns
    for name in "abc":
        x = old[name]
        z = new[name].dropna()
        row = table.loc[name]
        spread = np.sqrt((x.var() + z.var()) / 2)
        assert row["mean_difference"] == pytest.approx((z.mean() - x.mean()) / spread)
        assert row["variance_ratio"] == pytest.approx(z.var() / x.var())
        edges = [-np.inf, *np.quantile(x, np.arange(1, 10) / 10), np.inf]
        a, b = (np.histogram(v, edges)[0] / len(v) for v in (x, z))
        # Quantiles are kept in steps of half a per cent.
        index = np.sum((b - a) * np.log(b / a))
        assert row["stability_index"] == pytest.approx(index, rel=0.1, abs=0.01)
    assert table.loc["b", "missing_change"] == pytest.approx(0.1)
    assert table.loc["b", "missing_effect"] == pytest.approx(2 * np.arcsin(np.sqrt(0.1)))
    assert table.loc["c", ["missing_change", "missing_effect"]].tolist() == [0.0, 0.0]
    assert table.index.tolist() == ["a", "b", "c"]
    assert table["verdict"].tolist() == ["large", "moderate", "none"]


@pytest.mark.parametrize(("shift", "verdict"), [(0.1, "none"), (0.25, "small"), (0.6, "large")])
def test_shifts_have_the_conventional_names(shift, verdict):
    x = np.random.default_rng(2).normal(size=(20_000, 1))
    # A shift of 0.6 has a stability index of 0.35, which is large; one of 0.25 has 0.06.
    assert verdicts(x, x + shift) == {"x0": verdict}


def test_a_new_variance_is_a_drift_with_the_same_mean(old):
    assert verdicts(old, 2.0 * old)["a"] == "large"


def test_a_difference_in_few_rows_is_no_drift(old):
    few = old.sample(15, random_state=0)
    few["a"] += 0.5
    assert verdicts(old, few)["a"] == "none"


def test_columns_are_matched_by_name(old, new):
    new = new[["c", "a"]].assign(d=1.0)
    found = dml.compare(old, new).columns
    assert found["verdict"].to_dict() == {
        "b": "only in old",
        "d": "only in new",
        "a": "none",
        "c": "none",
    }
    assert found.index.tolist()[:2] == ["b", "d"]
    assert found.loc[["b", "d"]].drop(columns="verdict").isna().all(axis=None)
    assert found.loc["a", "mean_difference"] == pytest.approx(
        dml.compare(old[["a"]], new[["a"]]).columns.loc["a", "mean_difference"]
    )


def test_no_column_in_common_is_refused(old):
    with pytest.raises(DataError, match="no column in common: old has a, b, c, new has x0, x1"):
        dml.compare(old, np.zeros((3, 2)))


@pytest.mark.parametrize("values", [[np.nan, 1.0], [1.0, np.nan]])
def test_a_column_that_becomes_or_was_empty_is_a_large_drift(values):
    old, new = (np.full((100, 1), value) for value in values)
    row = dml.compare(old, new).columns.loc["x0"]
    assert row["verdict"] == "large"
    assert abs(row["missing_effect"]) == pytest.approx(np.pi)
    assert np.isnan(row["stability_index"])


def test_a_constant_that_changes_is_large():
    row = dml.compare(np.full((100, 1), 1.0), np.full((100, 1), 2.0)).columns.loc["x0"]
    assert row["mean_difference"] == np.inf
    assert row["verdict"] == "large"


def test_infinite_values_and_ties_do_no_harm(old, new):
    old["a"], new["a"] = (old["a"] > 1).astype(float), (new["a"] > 1).astype(float)
    new.loc[0, "b"] = np.inf
    assert verdicts(old, new) == {"a": "none", "b": "none", "c": "none"}


def test_sparse_and_dense_rows_are_compared():
    rng = np.random.default_rng(3)
    X = scipy.sparse.random_array((5_000, 2), density=0.3, rng=rng, format="csr")
    found = dml.compare(X, X.toarray()).columns
    np.testing.assert_allclose(found["mean_difference"], 0.0, atol=1e-12)
    # Not exactly 0: seven in ten values are zero, and quantiles are kept in steps.
    assert found["stability_index"].max() < 0.01
    assert verdicts(X, 3.0 * X.toarray()) == {"x0": "large", "x1": "large"}


class TestTarget:
    def write(self, path, y, **options):
        X = np.zeros((len(y), 1))
        return dml.write_dataset(path, X, y, chunks=500, **options)

    @pytest.mark.slow
    def test_drift_of_class_fractions(self, tmp_path):
        old = self.write(tmp_path / "a.zarr", np.repeat(["a", "b", "c"], [800, 150, 50]))
        new = self.write(tmp_path / "b.zarr", np.repeat(["a", "b", "d"], [810, 40, 150]))
        table = dml.compare(old, str(tmp_path / "b.zarr")).target
        assert table["old"].to_dict() == {"a": 0.8, "b": 0.15, "c": 0.05, "d": 0.0}
        assert table["new"].to_dict() == {"a": 0.81, "b": 0.04, "c": 0.0, "d": 0.15}
        assert table["effect"]["d"] == pytest.approx(2 * np.arcsin(np.sqrt(0.15)))
        assert table.index.tolist() == ["d", "c", "b", "a"]
        assert table["verdict"].tolist() == ["moderate", "small", "small", "none"]
        assert dml.compare(new, new).target["verdict"].unique().tolist() == ["none"]

    @pytest.mark.slow
    def test_drift_of_a_numeric_target(self, tmp_path):
        y = np.random.default_rng(4).normal(size=2_000)
        old = self.write(tmp_path / "a.zarr", y, target="delay")
        new = self.write(tmp_path / "b.zarr", y + 1.0, target="delay")
        table = dml.compare(old, new).target
        assert table.index.tolist() == ["delay"]
        assert table["mean_difference"]["delay"] == pytest.approx(1.0 / y.std(ddof=1))
        assert table["verdict"].tolist() == ["large"]

    @pytest.mark.slow
    def test_labels_are_not_compared_with_numbers(self, tmp_path):
        labels = self.write(tmp_path / "a.zarr", np.repeat(["a", "b"], 500))
        numbers = self.write(tmp_path / "b.zarr", np.linspace(0, 1, 1_000))
        assert dml.compare(labels, numbers).target is None
        assert dml.compare(numbers, np.zeros((10, 1))).target is None


def test_profiles_can_be_compared_without_reading_again(old, new):
    lazy, reads = count_reads(old, n_partitions=1)
    before = dml.profile(lazy)
    reads.clear()
    found = dml.compare(before, dml.profile(new))
    assert reads == []
    assert (found.columns["verdict"] == "none").all()


def test_representations_escape_names(tmp_path, old, new):
    names = ["<b>a</b>", "b", "c"]
    new["a"] += 5.0
    old = old.set_axis(names, axis=1)
    new = new.set_axis(names, axis=1)
    y = np.where(np.arange(2_000) % 2, "<i>late</i>", "on time")
    before = dml.write_dataset(tmp_path / "a.zarr", old, y)
    after = dml.write_dataset(tmp_path / "b.zarr", new, y[:1_000])
    found = dml.compare(before, after)
    text = repr(found)
    page = found._repr_html_()
    assert f"{after.url} compared with {before.url}, column drift: 2 none, 1 large" in text
    assert "target" in text
    for tag in ("<b>", "<i>"):
        assert tag in text
        assert tag not in page
        assert tag.replace("<", "&lt;").replace(">", "&gt;") in page

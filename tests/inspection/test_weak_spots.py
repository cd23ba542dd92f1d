"""The error analysis names a model's weak spot first, and blames no group for overlapping it."""

from __future__ import annotations

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from scipy.special import expit
from sklearn.base import BaseEstimator, ClassifierMixin, RegressorMixin
from sklearn.dummy import DummyRegressor
from sklearn.linear_model import LinearRegression, RidgeClassifier
from support.clinics import allow_bins
from support.tiers import soak
from support.weak_spots import make_case, names_spot

import dask_dml as dml
from dask_dml._data.inputs.rows import open_rows
from dask_dml.inspection._evaluation_pass import run_test_pass
from dask_dml.inspection._party_report import analyze_at_parties
from dask_dml.linear_model import Ridge

N = 4_000


def price_of(houses):
    return (80_000.0 + 1_500.0 * houses["area"] + 400.0 * (houses["year_built"] - 1900)).to_numpy()


def log_odds_of(houses):
    return (price_of(houses) - 280_000.0) / 30_000.0


class TruePrice(RegressorMixin, BaseEstimator):
    def predict(self, X):
        return price_of(X)


class TrueProbability(ClassifierMixin, BaseEstimator):
    classes_ = np.array([0, 1])

    def predict_proba(self, X):
        return expit(np.outer(log_odds_of(X), [-1.0, 1.0]))

    def predict(self, X):
        return (log_odds_of(X) > 0.0).astype(int)


@pytest.fixture(scope="module")
def houses():
    rng = np.random.default_rng(0)
    year = rng.integers(1880, 2021, N)
    return pd.DataFrame(
        {
            "year_built": year,
            "area": rng.lognormal(4.7, 0.35, N),
            "rooms": rng.integers(1, 8, N),
            "garage": rng.random(N) < np.where(year < 1950, 0.2, 0.8),
            "neighborhood": rng.choice(list("abcdefghijkl"), N),
            "tax": np.where(rng.random(N) < 0.1, np.nan, rng.uniform(0.0, 1e5, N)),
        }
    )


@pytest.fixture
def noise():
    return 20_000.0 * np.random.default_rng(1).normal(size=N)


def analyze(model, X, y=None, weight=None):
    return run_test_pass(model, X, y, weight).results["groups"]


def list_names(model, X, y=None):
    return [name for name, *_ in analyze(model, X, y)["worst"]]


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("is_bias", [False, True])
@pytest.mark.parametrize(
    ("query", "name"),
    [
        ("year_built < 1920", "year_built < 1920"),
        ("1950 <= year_built < 1960", "1950 ≤ year_built < 1960"),
        ("area >= 200", "area ≥ 200"),
        ("tax < 20_000", "tax < 20,000"),
        ("tax != tax", "tax = missing"),
        ("rooms == 3", "rooms = 3"),
        ("rooms > 5", "rooms ≥ 6"),
        ("garage", "garage = True"),
        ("neighborhood == 'c'", "neighborhood = c"),
    ],
)
def test_only_the_weak_spot_is_listed(query, name, is_bias, houses, noise):
    spot = houses.eval(query).to_numpy()
    errors = noise + 60_000.0 * spot if is_bias else np.where(spot, 10.0, 1.0) * noise
    predicted = price_of(houses)
    (listed,) = analyze(TruePrice(), houses, predicted + errors)["worst"]
    assert listed[:2] == (name, spot.sum())
    if is_bias:
        means = [predicted[spot].mean(), (predicted + errors)[spot].mean()]
        assert listed[2:] == pytest.approx((*means, "mean"))
    else:
        assert listed[2] == pytest.approx(np.abs(noise).mean(), rel=0.15)
        assert listed[3:] == pytest.approx((np.abs(errors[spot]).mean(), "mean absolute error"))


@pytest.mark.parametrize("is_bias", [False, True])
def test_a_fit_that_a_weak_spot_has_distorted_is_not_blamed_elsewhere(is_bias, houses, noise):
    X = pd.get_dummies(houses.drop(columns="tax"))
    is_old = (X["year_built"] < 1920).to_numpy()
    y = price_of(X) + (noise + 60_000.0 * is_old if is_bias else noise * is_old)
    model = LinearRegression().fit(X[:2_000], y[:2_000])
    assert list_names(model, X[2_000:], y[2_000:]) == ["year_built < 1920"]


def test_a_second_weak_spot_is_listed_with_its_own_rows(houses, noise):
    is_old = (houses["year_built"] < 1920).to_numpy()
    is_small = (houses["rooms"] == 1).to_numpy()
    y = price_of(houses) + np.where(is_old, 4.0, 1.0) * noise - 30_000.0 * is_small
    assert {spot[:2] for spot in analyze(TruePrice(), houses, y)["worst"]} in (
        {("year_built < 1920", is_old.sum()), ("rooms = 1", (is_small & ~is_old).sum())},
        {("year_built < 1920", (is_old & ~is_small).sum()), ("rooms = 1", is_small.sum())},
    )


@pytest.mark.parametrize("kind", ["proportional", "counts", "shifted", "exact"])
def test_what_all_rows_share_is_no_weak_spot(kind, houses, noise):
    price = price_of(houses)
    y = {
        "proportional": price * (1.0 + noise / 2e5),
        "counts": 2e4 * np.random.default_rng(0).poisson(price / 2e4),
        "shifted": price + noise + 30_000.0,
        "exact": price.astype(np.float32),
    }[kind]
    groups = analyze(TruePrice(), houses, y)
    assert groups["worst"] == []
    expected = {"measure": "mean", "predicted": price.mean(), "actual": y.mean()}
    assert groups["overall"] == pytest.approx(expected)


@pytest.mark.parametrize("kind", ["calibrated", "shifted", "biased", "flipped"])
def test_a_classifier_is_weak_where_it_is_wrong_more_often_than_it_expects(kind, houses):
    rng = np.random.default_rng(2)
    spot = (houses["neighborhood"] == "c").to_numpy()
    shift = {"shifted": 1.5, "biased": 2.0 * spot}.get(kind, 0.0)
    y = log_odds_of(houses) + shift + rng.logistic(size=N) > 0.0
    y ^= spot & (rng.random(N) < 0.4) & (kind == "flipped")
    listed = [(spot[0], spot[4]) for spot in analyze(TrueProbability(), houses, y)["worst"]]
    measure = {"biased": "rate of 1", "flipped": "accuracy"}.get(kind)
    assert listed == ([("neighborhood = c", measure)] if measure else [])


def test_errors_near_the_boundary_are_no_weak_spot_without_probabilities(houses):
    X = houses[["year_built", "area", "rooms"]]
    y = log_odds_of(X) + np.random.default_rng(2).logistic(size=N) > 0.0
    model = RidgeClassifier().fit(X, y)
    assert list_names(model, X, y) == []
    assert list_names(model, X, y ^ (X["rooms"] == 2)) == ["rooms = 2"]


def test_a_group_that_decides_the_prediction_can_be_weak(houses, noise):
    X = houses[["garage"]]
    y = 50_000.0 * X["garage"] + np.where(X["garage"], 1.0, 4.0) * noise
    assert list_names(LinearRegression().fit(X, y), X, y) == ["garage = False"]


@pytest.mark.parametrize("unit", [1e-9, 1.0, 1e12])
def test_an_edge_is_no_value_of_a_row(unit, noise):
    values = unit * np.random.default_rng(3).lognormal(size=N)
    spot = values > np.quantile(values, 0.9)
    model = DummyRegressor().fit(values[:, None], noise)
    (name,) = list_names(model, values[:, None], np.where(spot, 5.0, 1.0) * noise)
    edge = float(name.removeprefix("x0 ≥ ").replace(",", ""))
    assert edge == float(f"{edge:.2g}")
    assert edge == pytest.approx(values[spot].min(), rel=0.1, abs=0.0)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sorted partitions", "store"])
def test_lazy_rows_have_the_same_weak_spots(kind, houses, noise, tmp_path):
    table = houses.drop(columns=["tax", "garage"])
    spread = np.where(table["neighborhood"] == "c", 4.0, 1.0)
    table["price"] = price_of(table) + spread * noise + 40_000.0 * (table["year_built"] < 1890)
    if kind == "store":
        store = dml.ingest(table, tmp_path / "rows.zarr", target="price")
        model = Ridge().fit(store)
        lazy = analyze(model, store)
    else:
        model = TruePrice()
        frame = dd.from_pandas(table.sort_values("year_built", ignore_index=True), npartitions=17)
        lazy = analyze(model, frame, "price")
    local = analyze(model, table, "price")
    assert {spot[0] for spot in local["worst"]} == {"neighborhood = c", "year_built < 1890"}
    pd.testing.assert_frame_equal(pd.DataFrame(lazy["worst"]), pd.DataFrame(local["worst"]))


@pytest.mark.slow
def test_a_large_test_set_is_sampled_but_hides_no_small_category(houses, noise):
    X = pd.concat([houses] * 100, ignore_index=True)
    errors = np.random.default_rng(4).choice(noise, len(X))
    is_old = (X["year_built"] < 1920).to_numpy()
    groups = analyze(TruePrice(), X, price_of(X) + np.where(is_old, 3.0, 1.0) * errors)
    ((name, n_rows, *_),) = groups["worst"]
    assert (name, groups["sampled"]) == ("year_built < 1920", 100_000)
    assert n_rows == pytest.approx(is_old.sum(), rel=0.02)

    is_rare = X.index < 50
    X.loc[is_rare, "neighborhood"] = "z"
    ((name, n_rows, *_),) = analyze(TruePrice(), X, price_of(X) + errors + 1e5 * is_rare)["worst"]
    assert (name, n_rows) == ("neighborhood = z", 50)


@pytest.mark.slow
@allow_bins
@pytest.mark.parametrize("is_shared", [False, True])
def test_parties_blame_no_complement_and_no_shared_bias(is_shared, noise, tmp_path):
    X = (np.random.default_rng(5).random((N, 2)) < [0.3, 0.5]).astype(float)
    bias = 40_000.0 * (1.0 if is_shared else X[:, 0] - 0.3)
    parties = ["bank", "shop"]
    for party, rows in zip(parties, np.array_split(np.arange(N), 2), strict=True):
        dml.write_dataset(tmp_path / party, X[rows], (noise + bias)[rows])
    dataset = dml.open_dataset([tmp_path / name for name in parties], join="rows", owners=parties)
    groups = analyze_at_parties(Ridge().fit(X, noise), open_rows(dataset), "y", None)["groups"]
    assert [spot[0] for spot in groups["worst"]] == ([] if is_shared else ["x0 = 1"])
    assert groups["overall"]["actual"] == pytest.approx((noise + bias).mean())


def test_the_page_names_a_weak_spot_as_text(noise, tmp_path):
    X = pd.DataFrame({"<i>year</i>": np.arange(N) % 140 + 1880})
    y = np.where(X["<i>year</i>"] < 1920, 10.0, 1.0) * noise
    dml.write_report(DummyRegressor().fit(X, y), tmp_path / "report.html", X, y)
    page = (tmp_path / "report.html").read_text("utf-8").replace("<wbr>", "")
    assert "&lt;i&gt;year&lt;/i&gt; &lt; 1920" in page
    assert "mean absolute error higher than expected" in page


@pytest.mark.exhaustive
@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
@pytest.mark.parametrize("n_tables", [20, soak(200)])
def test_planted_spots_are_named_first_and_few_others(n_tables, record_property):
    n_named = 0
    n_false = 0
    for seed in range(n_tables):
        case = make_case(seed, has_spot=True)
        worst = analyze(case.model, case.X, case.y, case.weight)["worst"]
        n_named += bool(worst) and names_spot(case, worst[0][0])
        case = make_case(seed, has_spot=False)
        n_false += len(analyze(case.model, case.X, case.y, case.weight)["worst"])
    record_property("n_named", int(n_named))  # pytest-xdist cannot send NumPy's integers.
    record_property("n_false", n_false)
    assert n_named >= 0.9 * n_tables
    assert n_false <= 0.1 * n_tables

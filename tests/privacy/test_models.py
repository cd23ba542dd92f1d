"""What the private models learn, and how they predict, are saved and are exported."""

from __future__ import annotations

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from click.testing import CliRunner
from scipy.special import expit
from sklearn.linear_model import LinearRegression, LogisticRegression
from sklearn.metrics import log_loss
from support.databases import open_duckdb, open_sqlite, run_onnx, split_result, write_query
from support.patients import SCHEMA, make_patients, open_table, seeded_noise

import dask_dml as dml
from dask_dml import privacy
from dask_dml._tools.cli import main
from dask_dml.errors import DataError, StoreFormatError

TRAIN = make_patients(20_000)
TEST = make_patients(5000, seed=1)
KINDS = {"died": privacy.LogisticRegression, "days": privacy.LinearRegression}
ODD_ROWS = pd.DataFrame(
    {
        "age": [np.nan, np.inf, -5.0, 1e300],
        "dose": [-np.inf, np.nan, 60.0, 0.0],
        "ward": ["new", None, "B", " C"],
    }
)


def fit(ledger, target, source=TRAIN, schema=SCHEMA, unit=None, **parameters):
    schema = {name: v for name, v in schema.items() if name == target or name not in KINDS}
    table = open_table(source, ledger, schema=schema, unit=unit)
    with seeded_noise():
        return KINDS[target](**parameters).fit(table, target)


@pytest.fixture(scope="module", params=KINDS)
def model(request, tmp_path_factory):
    return fit(tmp_path_factory.mktemp("model") / "ledger", request.param)


def true_features(frame):
    dose = frame["dose"]
    return np.c_[np.abs(frame["age"] - 50), dose.fillna(0), dose.isna(), frame["ward"] == "B"]


def assert_nearly_optimal(model):
    """Compare with scikit-learn, which is given the true features and no noise."""
    X = true_features(TRAIN)
    X_test = true_features(TEST)
    if isinstance(model, privacy.LinearRegression):
        best = LinearRegression().fit(X, TRAIN["days"]).score(X_test, TEST["days"])
        assert model.score(TEST, "days") > best - 0.02
    else:
        best = LogisticRegression().fit(X, TRAIN["died"]).predict_proba(X_test)
        loss = log_loss(TEST["died"], model.predict_proba(TEST))
        assert loss < log_loss(TEST["died"], best) + 0.02


@pytest.mark.slow(quick_cases=1)
def test_a_model_learns_nonlinear_effects_from_raw_rows(model):
    assert_nearly_optimal(model)
    guarantee = {"epsilon": 1.0, "delta": 1e-6, "rho": pytest.approx(0.024356, 1e-4), "unit": None}
    assert model.privacy_ == guarantee | {"fit": 0}
    assert {"ward=B", "dose is missing"} < set(model.terms_)
    assert len(model.terms_) == model.coef_.size


@pytest.mark.slow
@pytest.mark.parametrize("target", KINDS)
def test_ranges_may_be_far_too_wide_and_people_may_have_several_rows(tmp_path, target):
    wide = SCHEMA | {"age": (-500, 700), "dose": (0, 500), "days": (0, 1000)}
    assert_nearly_optimal(fit(tmp_path / "ledger", target, TRAIN, wide, "patient", epsilon=2.0))


@pytest.mark.parametrize("rare_class", [True, False])
@pytest.mark.slow(ci_cases=2)
def test_the_risks_of_a_rare_class_add_up_and_have_the_right_ratio(tmp_path, rare_class):
    rng = np.random.default_rng(0)
    frame = pd.DataFrame({"age": rng.uniform(20, 90, 100_000)})
    is_case = rng.random(len(frame)) < expit(-7.0 + (frame["age"] - 55) / 15)
    rows = frame.assign(died=is_case == rare_class)
    schema = {"age": (0, 120), "died": [False, True]}
    model = fit(tmp_path / "ledger", "died", rows, schema, epsilon=10.0, effects="linear")
    expected = LogisticRegression(tol=1e-8).fit(frame, rows["died"])
    n_predicted = model.predict_proba(frame)[:, int(rare_class)].sum()
    assert n_predicted == pytest.approx(is_case.sum(), rel=0.05)
    assert model.coef_[0, 0] == pytest.approx(expected.coef_[0, 0], rel=0.1)


def test_a_class_that_the_noise_hides_gives_a_warning(tmp_path):
    with pytest.warns(UserWarning, match="too small for epsilon=1.*in the rarer class"):
        model = fit(tmp_path / "ledger", "died", TRAIN.assign(died=TRAIN.index < 5))
    assert model.predict_proba(TEST)[:, 1].mean() < 0.005


@pytest.mark.slow
def test_linear_effects_are_the_slopes_of_least_squares(tmp_path):
    frame = TRAIN.assign(days=30 + 0.3 * TRAIN["age"] + TRAIN["dose"].fillna(0))
    schema = {"age": (0, 120), "days": (0, 100)}
    model = fit(tmp_path / "ledger", "days", frame, schema, epsilon=5.0, effects="linear")
    expected = LinearRegression().fit(frame[["age"]], frame["days"])
    assert model.coef_[0] == pytest.approx(expected.coef_[0], rel=0.03)
    assert model.intercept_ == pytest.approx(expected.intercept_, rel=0.03)


@pytest.mark.slow
@pytest.mark.parametrize("effects", ["piecewise", "linear"])
def test_a_regression_follows_a_heavy_tail(tmp_path, effects):
    rng = np.random.default_rng(0)
    size = rng.lognormal(sigma=1.5, size=30_000)
    frame = pd.DataFrame({"size": size, "days": 2 * size + rng.normal(size=len(size))})
    schema = {"size": (0, 5000), "days": (0, 10_000)}
    model = fit(tmp_path / "ledger", "days", frame, schema, epsilon=3.0, effects=effects)
    assert model.predict(pd.DataFrame({"size": [500.0]}))[0] == pytest.approx(1000, rel=0.1)


@pytest.mark.slow
def test_reports_and_the_command_line_take_a_private_model(model, tmp_path):
    dml.write_report(model, tmp_path / "report.html", TEST[:200], TEST[model._target_name][:200])
    model.save(tmp_path / "model.zip")
    result = CliRunner().invoke(main, ["info", str(tmp_path / "model.zip")])
    assert "epsilon 1.0, delta 1e-06" in result.output


@pytest.mark.slow
@pytest.mark.parametrize("unit", [None, "patient"])
def test_the_sums_do_not_depend_on_the_container_or_the_partitions(tmp_path, unit):
    frame = TRAIN[:4000].round(3)
    lazy = dd.from_pandas(frame, npartitions=5)
    lazy.to_csv(tmp_path / "csv" / "*.csv", index=False)
    dd.from_pandas(TRAIN.round(3).reset_index(), 9).to_parquet(tmp_path / "all")
    frame.to_parquet(tmp_path / "parquet", partition_cols=["ward"])
    filtered = dd.read_parquet(tmp_path / "all").query("index < 4000")
    merged = filtered.drop(columns="age").merge(lazy[["age"]].reset_index(), on="index")
    sources = [frame[::-1], pa.table(frame), lazy, tmp_path / "csv", tmp_path / "parquet", merged]
    expected = fit(tmp_path / "ledger", "died", frame, unit=unit)
    for number, source in enumerate(sources):
        model = fit(tmp_path / str(number), "died", source, unit=unit)
        np.testing.assert_array_equal(model.coef_, expected.coef_)


@pytest.mark.parametrize("n_rows", [0, 1, 60])
@pytest.mark.parametrize("target", KINDS)
@pytest.mark.parametrize("is_lazy", [True, False])
@pytest.mark.slow(quick_cases=1)
def test_a_tiny_table_gives_a_warning_and_a_usable_model(tmp_path, n_rows, target, is_lazy):
    source = dd.from_pandas(TRAIN[:n_rows], npartitions=2) if is_lazy else TRAIN[:n_rows]
    with pytest.warns(UserWarning, match="too small for epsilon=0.1.*noisy count"):
        model = fit(tmp_path / "ledger", target, source, unit="patient", epsilon=0.1)
    assert np.isfinite(model.predict(ODD_ROWS)).all()


def test_predictions_clip_numbers_and_take_unknown_categories_as_missing(model):
    plain = {"age": [np.nan, 120, 0, 120], "dose": [0, np.nan, 50, 0], "ward": [None, None, *"BC"]}
    predict = getattr(model, "predict_proba", model.predict)
    np.testing.assert_array_equal(predict(ODD_ROWS), predict(pd.DataFrame(plain)))
    with pytest.raises(DataError, match="one column 'age'"):
        model.predict(TEST.drop(columns="age"))


def test_predictions_for_a_lazy_frame_are_lazy_and_aligned(model):
    lazy = dd.from_pandas(TEST, npartitions=3).query("age > 40")
    result = lazy.assign(predicted=model.predict(lazy)).compute()
    np.testing.assert_allclose(result["predicted"], model.predict(result), rtol=1e-12)
    if hasattr(model, "predict_proba"):
        np.testing.assert_allclose(model.predict_proba(lazy).compute(), model.predict_proba(result))


def test_a_wrapped_model_is_not_loaded_as_the_linear_model_of_its_name(model, tmp_path):
    dml.save(dml.wrappers.ParallelPostFit(model), tmp_path / "model")
    assert type(dml.load_model(tmp_path / "model").estimator) is type(model)


def test_a_saved_model_predicts_alike_and_states_its_guarantee(model, tmp_path):
    dml.save(model, tmp_path / "model.zip")
    loaded = dml.load_model(tmp_path / "model.zip")
    assert type(loaded) is type(model)
    assert (loaded.privacy_.epsilon, loaded.terms_) == (1.0, model.terms_)
    np.testing.assert_array_equal(loaded.predict(TEST), model.predict(TEST), strict=True)
    loaded._features.columns[0] = 99
    loaded.save(tmp_path / "forged")
    with pytest.raises(StoreFormatError, match="terms"):
        dml.load_model(tmp_path / "forged")


@pytest.mark.parametrize(
    "engine", [pytest.param("onnx", marks=pytest.mark.slow), "duckdb", "sqlite"]
)
def test_an_exported_model_predicts_alike(model, tmp_path, engine):
    rows = pd.concat([ODD_ROWS, TEST[:200]], ignore_index=True)[[*ODD_ROWS]]
    if engine == "onnx":
        predictions, *probabilities = run_onnx(model, rows, tmp_path)
    else:
        with {"duckdb": open_duckdb, "sqlite": open_sqlite}[engine](rows) as run:
            predictions, *probabilities = split_result(run(write_query(model, tmp_path, engine)))
    np.testing.assert_allclose(predictions.astype(float), model.predict(rows), rtol=1e-9)
    for each in probabilities:
        np.testing.assert_allclose(each, model.predict_proba(rows), atol=1e-9)

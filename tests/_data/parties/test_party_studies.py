"""Parties that hold different rows make the calls of one table, and get its results."""

from __future__ import annotations

import warnings
from contextlib import nullcontext
from functools import cache

import numpy as np
import pandas as pd
import pytest
import scipy.sparse
import sklearn.impute
import sklearn.linear_model
import sklearn.metrics
import sklearn.model_selection
import sklearn.preprocessing
from sklearn.base import clone
from sklearn.compose import make_column_transformer
from sklearn.pipeline import make_pipeline
from support.clinics import (
    FEATURES,
    ONE_HOT,
    PATIENTS,
    SITES,
    SIZES,
    allow_bins,
    ingest_patients,
    open_clinics,
)
from support.oracles import translated

import dask_dml as dml
from dask_dml._data.inputs.rows import open_rows
from dask_dml.ensemble import (
    HistGradientBoostingClassifier,
    HistGradientBoostingRegressor,
    RandomForestClassifier,
    RandomForestRegressor,
)
from dask_dml.errors import DataError, DataWarning, IncompatibleError
from dask_dml.impute import SimpleImputer
from dask_dml.inspection._evaluation_pass import run_test_pass
from dask_dml.inspection._party_report import analyze_at_parties
from dask_dml.linear_model import (
    LogisticRegression,
    QuantileRegressor,
    Ridge,
    RidgeCV,
    SGDRegressor,
)
from dask_dml.linear_model._objective.local_steps import LinearSteps
from dask_dml.metrics import evaluate, get_scorer
from dask_dml.model_selection import (
    GridSearchCV,
    KFold,
    cross_val_predict,
    cross_val_score,
    cross_validate,
    train_test_split,
)
from dask_dml.preprocessing import MinMaxScaler, RobustScaler, StandardScaler

pytestmark = allow_bins


@pytest.fixture(scope="module")
def clinics(tmp_path_factory):
    @cache
    def get(target="ill", **options):
        return open_clinics(tmp_path_factory.mktemp("clinics"), target, **options)

    return get


def make_model(target="ill"):
    last = Ridge() if target == "cost" else LogisticRegression(tol=1e-13)
    return make_pipeline(SimpleImputer(), StandardScaler(), last)


def apply_to_numbers(step):
    """Treat the dense features as our steps treat the codes of a dataset."""
    numbers = [name for name in ONE_HOT if "=" not in name]
    return make_column_transformer((step, numbers), remainder="passthrough")


def join_arrays(folder, X, y):
    for site, rows in zip(SITES, np.array_split(np.arange(len(y)), 3), strict=True):
        dml.write_dataset(folder / site, X[rows], y[rows])
    return dml.open_dataset([folder / site for site in SITES], join="rows", owners=SITES)


def read_features(dataset):
    return np.vstack([np.asarray(block.compute()) for block in dataset.X.to_delayed().ravel()])


def change_west(column, value):
    return PATIENTS.assign(
        **{column: PATIENTS[column].astype(object).mask(PATIENTS["site"] == "west", value)}
    )


# -- the join -------------------------------------------------------------------------------------


@pytest.mark.parametrize("encoding", ["categorical", "one_hot"])
@pytest.mark.parametrize("west", ["mild", None])
def test_the_join_has_the_columns_of_the_pooled_table(tmp_path, encoding, west):
    table = change_west("diabetes", west)
    table.loc[::17, "diabetes"] = None
    with pytest.warns(DataWarning, match="'west' has 'mild'") if west else nullcontext():
        joined = open_clinics(tmp_path, table=table, encoding=encoding)
    pooled = ingest_patients(table, tmp_path / "pooled", encoding=encoding)
    assert joined.feature_names == pooled.feature_names
    np.testing.assert_array_equal(read_features(joined), read_features(pooled))


@pytest.mark.parametrize(
    ("column", "value", "message"),
    [
        ("diabetes", 0, "'diabetes' seem to be coded.*'west' has 0"),
        ("ill", 2, "the target seem to be coded.*'west' has 2"),
    ],
)
def test_a_party_that_codes_a_column_differently_is_named(tmp_path, column, value, message):
    with pytest.warns(DataWarning, match=message):
        open_clinics(tmp_path, table=change_west(column, value))


def test_a_party_that_spells_a_category_differently_is_refused(tmp_path):
    with pytest.raises(DataError, match=r"'diabetes' are coded.*'west' has 'None '"):
        open_clinics(tmp_path, table=change_west("diabetes", "None "))


@pytest.mark.parametrize(
    "codings", [[[0.0, 1.0], [1.0, 2.0]], [[0, 1], [0, 1, 2], [7, 8], [7, 8, 9]]]
)
def test_other_codings_of_the_classes_are_noticed(tmp_path, codings):
    stores = [tmp_path / str(number) for number in range(len(codings))]
    for store, classes in zip(stores, codings, strict=True):
        dml.write_dataset(store, np.eye(6), np.resize(classes, 6))
    with pytest.raises(DataError, match="coded in different ways"):
        dml.open_dataset(stores, join="rows")


def test_booleans_beside_zeros_and_ones_are_one_coding(tmp_path):
    rows = pd.DataFrame({"smoker": [0, 0, 1, 1, 1], "ill": [0, 1, 1, 1, 0]})
    stores = [tmp_path / "a", tmp_path / "b"]
    for store, dtype in zip(stores, (bool, int), strict=True):
        dml.ingest(rows.astype(dtype), store, "ill", categorical=["smoker"])
    joined = dml.open_dataset(stores, join="rows", owners=["a", "b"])
    model = LogisticRegression(C=np.inf, tol=1e-12).fit(joined)
    for smoker in (True, 1):
        assert model.predict_proba({"smoker": smoker})[0, 1] == pytest.approx(2 / 3, abs=1e-5)


def test_numbers_at_one_party_and_text_at_another_are_refused(tmp_path):
    ingest_patients(PATIENTS, tmp_path / "north")
    dml.ingest(
        PATIENTS[[*FEATURES, "ill"]].assign(diabetes=1), tmp_path / "west", "ill", missing="keep"
    )
    with pytest.raises(DataError, match=r"'diabetes' holds categories.*'north'.*numbers at 'west'"):
        dml.open_dataset([tmp_path / "north", tmp_path / "west"], join="rows")


def test_a_party_with_two_rows_is_refused(tmp_path):
    with pytest.raises(IncompatibleError, match="party 'west' has only 2 of the 3 rows"):
        open_clinics(tmp_path, table=PATIENTS[:802])


def test_a_last_block_of_one_row_joins_its_neighbor(tmp_path):
    dataset = open_clinics(tmp_path, table=PATIENTS[99:])
    assert dataset.grid.row_chunks == (200, 201, 200, 100, 160)
    np.testing.assert_array_equal(read_features(dataset), ONE_HOT[99:])


def test_a_join_by_id_has_no_block_of_one_or_two_rows(tmp_path):
    def join(n_matches):
        ids = np.arange(n_matches)
        store = tmp_path / str(n_matches)
        dml.write_dataset(store, np.ones((n_matches, 1)), None, ids=ids)
        return dml.open_dataset([tmp_path / "north", store], join="id", owners=SITES[:2])

    dml.write_dataset(tmp_path / "north", np.eye(12), np.ones(12), ids=np.arange(12), chunks=4)
    assert join(9).grid.row_chunks == (4, 5)
    with pytest.raises(IncompatibleError, match=r"'north' has only 2 .* in common"):
        join(2)


@pytest.mark.parametrize(
    "labels",
    [[0, 1, 2, 3, 4, 9], [100, 100, 100, 100, 404, 500], ["1", "20", "30", "40", "50", "60"]],
)
def test_rare_classes_are_not_taken_for_amounts(tmp_path, labels):
    dataset = join_arrays(tmp_path, np.eye(18), np.tile(labels, 3))
    np.testing.assert_array_equal(LogisticRegression().fit(dataset).classes_, np.unique(labels))


def test_a_target_of_few_classes_is_not_read_to_open_it(tmp_path, monkeypatch):
    monkeypatch.setattr("dask_dml._data.zarr.parts.read_chunk", pytest.fail)
    assert join_arrays(tmp_path, np.eye(18), np.arange(18) % 3).classes.tolist() == [0, 1, 2]


def test_amounts_may_be_cut_into_a_few_classes(tmp_path):
    dataset = join_arrays(tmp_path, np.eye(18), 37 * np.arange(18))
    model = LogisticRegression().fit(dataset, dataset.y // 300)
    assert model.classes_.tolist() == [0, 1, 2]
    assert model.score(dataset, dataset.y // 300) > 0.8


def test_quantile_regression_warns_that_it_shows_a_few_rows(tmp_path):
    values = np.arange(18.0)
    with pytest.warns(DataWarning, match="rows of the parties can be inferred"):
        QuantileRegressor().fit(join_arrays(tmp_path, values[:, None], values**2))


def test_an_error_about_values_names_their_party(clinics):
    with pytest.raises(DataError, match=r"party 'west'.*NaN.*'dose'"):
        LogisticRegression().fit(clinics().party("west"))


# -- selections -----------------------------------------------------------------------------------


def test_a_selection_keeps_its_order_and_its_owners(clinics):
    rows = [900, 802, 850, *range(201)]
    selected = clinics()[rows]
    assert selected.parties.by_chunk == ("west", "north")
    assert selected.grid.row_chunks == (3, 201)  # A chunk of one row would show it.
    np.testing.assert_array_equal(read_features(selected), ONE_HOT.iloc[rows])
    with pytest.raises(DataError, match="no rows of party 'south'"):
        selected.party("south")


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        (slice(502), "'south' with only 2"),
        ([5, 5, 5], "'north' with only 1"),
        ([0, 1, 2, 900, 901, 902, 3], "sort the positions"),
    ],
)
def test_a_selection_that_would_show_rows_is_refused(clinics, rows, message):
    with pytest.raises(IncompatibleError, match=message):
        clinics()[rows]


def test_a_stratified_split_has_its_share_of_each_class_at_each_party(clinics):
    train, test = train_test_split(clinics(), test_size=240, stratify="ill", random_state=0)
    ages = np.append(read_features(train)[:, 0], read_features(test)[:, 0])
    np.testing.assert_array_equal(np.sort(ages), np.sort(PATIENTS["age"]))
    assert test.n_rows == 240
    for site, rows in PATIENTS.groupby("site"):
        counts = np.bincount(test.party(site).y.compute())
        np.testing.assert_allclose(counts, np.bincount(rows["ill"]) / 4, atol=1)


def test_a_class_with_one_row_at_each_party_reaches_all_folds(tmp_path):
    y = np.arange(90) % 30 == 0
    dataset = join_arrays(tmp_path, np.arange(90.0)[:, None], y)
    results = cross_validate(LogisticRegression(), dataset, cv=3, return_indices=True)
    assert [y[test].sum() for test in results["indices"]["test"]] == [1, 1, 1]


@pytest.mark.parametrize("cv", ["parties", KFold(2, shuffle=True, random_state=0)], ids=str)
def test_a_search_has_the_scores_and_coefficients_of_scikit_learn(clinics, cv):
    grid = translated(logisticregression__C=[0.01, 1.0])
    options = {"param_grid": grid, "scoring": "neg_log_loss"}
    search = GridSearchCV(make_model(), cv=cv, **options).fit(clinics())
    pipeline = make_pipeline(
        apply_to_numbers(
            make_pipeline(sklearn.impute.SimpleImputer(), sklearn.preprocessing.StandardScaler())
        ),
        sklearn.linear_model.LogisticRegression(solver="newton-cholesky", tol=1e-12),
    )
    by_site = sklearn.model_selection.PredefinedSplit(pd.factorize(PATIENTS["site"])[0])
    expected = sklearn.model_selection.GridSearchCV(
        pipeline, cv=by_site if cv == "parties" else cv, **options
    )
    expected.fit(ONE_HOT, PATIENTS["ill"])
    assert search.cv is cv
    for name in ("split0_test_score", "mean_test_score"):
        np.testing.assert_allclose(search.cv_results_[name], expected.cv_results_[name], atol=1e-6)
    np.testing.assert_allclose(
        search.best_estimator_[-1].coef_, expected.best_estimator_[-1].coef_, atol=1e-6
    )


def test_a_fold_of_a_cv_model_cuts_no_single_row_off_a_party(tmp_path):
    X = np.random.default_rng(0).normal(size=(30, 2))
    y = np.exp(X[:, 0])
    dataset = join_arrays(tmp_path, X, y)
    # KFold would cut at the rows 8, 16 and 23, and the first party has ten.
    folds = sklearn.model_selection.PredefinedSplit(np.repeat(range(4), [10, 6, 7, 7]))
    expected = sklearn.linear_model.RidgeCV(cv=folds).fit(X, y)
    assert RidgeCV(cv=4).fit(dataset).best_score_ == pytest.approx(expected.best_score_)
    with pytest.raises(IncompatibleError, match="use fewer folds"):
        RidgeCV(cv=10).fit(dataset)


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_sgd_sends_no_update_from_one_or_two_rows(tmp_path, monkeypatch):
    take_steps = LinearSteps.__call__
    n_changed = set()

    def count_changes(query, block):
        sums = take_steps(query, block)
        is_same = np.isclose(sums.state / sums.n_rows, query.state, rtol=1e-12, atol=0.0)
        n_changed.add(np.count_nonzero(~is_same[0, 0]))
        return sums

    monkeypatch.setattr(LinearSteps, "__call__", count_changes)
    dataset = join_arrays(tmp_path, np.eye(90), np.ones(90))  # Each row has its own coefficient.
    SGDRegressor(penalty=None, fit_intercept=False, max_iter=1, tol=None).fit(dataset[:63])
    assert min(n_changed) == 3


def test_cross_validation_uses_the_stored_weights(clinics):
    cv = KFold(2, shuffle=True, random_state=0)
    predicted = cross_val_predict(make_model("cost"), clinics("cost", weight="weight"), cv=cv)
    params = {"ridge__sample_weight": PATIENTS["weight"]}
    pooled = make_pipeline(apply_to_numbers(make_model("cost")[:-1]), Ridge())
    expected = cross_val_predict(pooled, ONE_HOT, PATIENTS["cost"], cv=cv, params=params)
    np.testing.assert_allclose(predicted, expected)


@pytest.mark.parametrize("target", ["ill", "cost"])
def test_a_number_of_folds_divides_each_party(clinics, target):
    results = cross_validate(make_model(target), clinics(target), cv=2, return_indices=True)
    for test in results["indices"]["test"]:
        doubled = 2 * PATIENTS["site"].iloc[test].value_counts()
        assert doubled.to_dict() == pytest.approx(SIZES, abs=2)


@pytest.mark.parametrize(
    "scoring",
    [lambda *_: 0.0, sklearn.metrics.make_scorer(lambda *_: 0.0), "neg_max_error"],
    ids=["scorer", "metric", "name"],
)
def test_a_scorer_that_needs_rows_is_refused(clinics, scoring):
    with pytest.raises(IncompatibleError, match=r"scoring=.*'north'"):
        cross_val_score(make_model(), clinics(), scoring=scoring)


def test_a_party_with_one_class_is_named_if_it_has_no_auc(tmp_path):
    X = np.arange(90.0)[:, None]
    dataset = join_arrays(tmp_path, X, (X[:, 0] % 2 == 0) & (X[:, 0] < 60))
    with pytest.warns(UserWarning, match="rows of 'west' lack a class"):
        cross_val_score(LogisticRegression(), dataset, cv="parties", scoring="roc_auc")
    losses = -cross_val_score(LogisticRegression(), dataset, cv="parties", scoring="neg_log_loss")
    table = dml.compare_models({"linear": LogisticRegression()}, dataset, cv="parties")
    assert table["log_loss"].item() == pytest.approx(losses.mean())


def test_stores_that_are_joined_without_owners_are_an_ordinary_dataset(tmp_path):
    X = np.random.default_rng(0).normal(size=(100, 3))
    dml.write_dataset(tmp_path / "a", X[:, :2], X[:, 2], ids=np.arange(100))
    dml.write_dataset(tmp_path / "b", X[::-1, 2:], None, ids=np.arange(100)[::-1])
    joined = dml.open_dataset([tmp_path / "a", tmp_path / "b"], join="id")
    train, test = train_test_split(joined, random_state=0)
    model = HistGradientBoostingRegressor(max_iter=2).fit(train)
    np.testing.assert_array_equal(model.predict(test), model.predict(X[test.ids.compute()]))
    assert cross_val_score(Ridge(), joined, cv=2, scoring="r2").min() > 0.99
    dml.write_report(model, tmp_path / "report.html", test)


# -- columns --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("step", "tolerance"),
    [
        (SimpleImputer(add_indicator=True), 1e-12),
        (SimpleImputer(strategy="constant", fill_value=-1), 0.0),
        (SimpleImputer(strategy="median"), 1e-5),
        (StandardScaler(), 1e-12),
        (MinMaxScaler(), 1e-12),
        (RobustScaler(), 2e-3),
    ],
    ids=str,
)
def test_a_transformer_learns_what_it_would_from_the_pooled_table(clinics, step, tolerance):
    transformed = clone(step).fit_transform(clinics()).compute()
    expected = apply_to_numbers(step).fit_transform(ONE_HOT)
    np.testing.assert_allclose(transformed, expected, rtol=tolerance, atol=tolerance)


def test_the_most_frequent_small_integer_is_exact(clinics):
    imputer = SimpleImputer(strategy="most_frequent").fit(clinics())
    np.testing.assert_array_equal(imputer.statistics_[2:], ONE_HOT.mode().iloc[0, 2:])


@pytest.mark.parametrize("n_rows", [301, 100_001])
def test_outliers_and_offsets_do_not_blur_the_quantiles(tmp_path, n_rows):
    noise = np.random.default_rng(0).normal(size=n_rows)
    X = np.column_stack(
        [np.append(noise[1:], 1e12), 1.7e9 + noise, np.exp(8 * noise), -1e-9 * noise]
    )
    scaler = RobustScaler().fit(join_arrays(tmp_path, X, noise))
    expected = sklearn.preprocessing.RobustScaler().fit(X)
    np.testing.assert_allclose(scaler.scale_, expected.scale_, rtol=2e-3)
    np.testing.assert_array_less(np.abs(scaler.center_ - expected.center_), 2e-3 * expected.scale_)


@pytest.mark.parametrize("target", ["ill", "cost"])
def test_a_profile_describes_the_pooled_table_and_names_the_parties(clinics, tmp_path, target):
    profile = dml.profile(clinics(target))
    expected = dml.profile(ingest_patients(PATIENTS, tmp_path / "pooled", target))
    pd.testing.assert_frame_equal(profile.columns, expected.columns, rtol=1e-3)
    assert "party west: 100\xa0% of dose is missing" in str(profile)


def test_a_dataset_warns_once_that_bins_can_show_values(tmp_path):
    dataset = open_clinics(tmp_path)
    with warnings.catch_warnings(record=True, action="always") as caught:
        model = make_model().fit(dataset)
        get_scorer("neg_log_loss")(model, dataset)
        assert not caught
        evaluate(model, dataset.party("north"))
        dml.profile(dataset)
    assert ["can be inferred" in str(each.message) for each in caught] == [True]


# -- metrics --------------------------------------------------------------------------------------


def assert_same_metrics(metrics, expected):
    assert metrics.keys() == expected.keys()
    for name, value in expected.items():
        tolerance = 2e-3 if name in ("roc_auc", "average_precision") else 1e-9
        assert metrics[name] == pytest.approx(value, abs=tolerance, nan_ok=True), name


SCORERS = {
    "ill": ["roc_auc", "average_precision", "f1", "neg_brier_score"],
    "stage": ["roc_auc_ovr", "neg_log_loss", "balanced_accuracy"],
    "cost": ["r2", "neg_root_mean_squared_error", "neg_median_absolute_error"],
}


@pytest.mark.parametrize("target", SCORERS)
def test_metrics_are_those_of_the_pooled_rows(clinics, target):
    dataset = clinics(target, weight="weight")
    model = make_model(target).fit(dataset)
    pooled = [ONE_HOT, PATIENTS[target], PATIENTS["weight"]]
    assert_same_metrics(evaluate(model, dataset), evaluate(model, *pooled))
    west = [values[PATIENTS["site"] == "west"] for values in pooled]
    assert_same_metrics(evaluate(model, dataset.party("west")), evaluate(model, *west))
    for name in SCORERS[target]:
        expected = sklearn.metrics.get_scorer(name)(model, ONE_HOT, PATIENTS[target])
        assert get_scorer(name)(model, dataset) == pytest.approx(expected, abs=1e-3), name


@pytest.mark.parametrize("strength", [1e-8, 1.0])
def test_the_auc_holds_for_a_rare_outcome_that_one_party_lacks(tmp_path, strength):
    rng = np.random.default_rng(0)
    X = rng.normal(size=(9_000, 2))
    y = (X[:, 0] + rng.logistic(size=len(X)) > 4.7) & (np.arange(len(X)) < 6_000)
    dataset = join_arrays(tmp_path, X, y)
    model = LogisticRegression(C=strength).fit(dataset)
    for label in (True, False):
        assert_same_metrics(
            evaluate(model, dataset, pos_label=label), evaluate(model, X, y, pos_label=label)
        )
    assert "roc_auc" not in evaluate(model, dataset.party("west"))


@pytest.mark.parametrize("target", SCORERS)
def test_a_report_has_the_pooled_metrics_and_no_bar_of_one_or_two_rows(clinics, target):
    model = make_model(target).fit(clinics(target))
    results = analyze_at_parties(model, open_rows(clinics(target)[::10]), target, None)
    expected = run_test_pass(model, ONE_HOT[::10], PATIENTS[target][::10]).results
    if target == "cost":  # The median would take counts of the targets in bins, so it is the mean.
        y = PATIENTS[target][::10]
        expected["metrics"][0] = expected["metrics"][0]._replace(
            baseline=(y - y.mean()).abs().mean()
        )
    np.testing.assert_allclose(
        [row[2:] for row in results["metrics"]], [row[2:] for row in expected["metrics"]], atol=1e-9
    )
    assert {row[0]: 10 * row[1] for row in results["parties"]["rows"]} == SIZES
    if target == "ill":
        counts = -np.diff(results["thresholds"]["flagged"], append=0)
    else:
        counts = results["classes" if target == "stage" else "errors"]["counts"]
    assert np.nansum(counts) > 80
    assert not np.isin(counts, [1, 2]).any()


# -- trees ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("model", "target"),
    [
        (HistGradientBoostingClassifier(max_iter=8), "ill"),
        (HistGradientBoostingRegressor(max_iter=8, loss="absolute_error"), "cost"),
        (RandomForestClassifier(8, min_samples_leaf=10), "stage"),
    ],
    ids=["boosting", "median", "forest"],
)
@pytest.mark.slow(quick_cases=1)
def test_trees_are_as_good_as_those_of_the_pooled_table(clinics, tmp_path, model, target):
    pooled = ingest_patients(PATIENTS, tmp_path / "pooled", target)
    fitted = clone(model).fit(clinics(target))
    assert fitted.is_categorical_.tolist() == [False, False, False, True]
    assert fitted.score(clinics(target)) == pytest.approx(
        clone(model).fit(pooled).score(pooled), abs=0.01
    )


def test_early_stopping_follows_the_auc_of_the_pooled_table(tmp_path):
    table = PATIENTS.round()  # This gives both fits the same bins.
    model = HistGradientBoostingClassifier(max_iter=5, early_stopping=True, scoring="roc_auc")
    fitted = clone(model).fit(open_clinics(tmp_path, table=table))
    expected = clone(model).fit(ingest_patients(table, tmp_path / "pooled"))
    np.testing.assert_allclose(fitted.validation_score_, expected.validation_score_, atol=2e-3)


def test_trees_on_few_distinct_values_are_those_of_the_pooled_table(tmp_path):
    rng = np.random.default_rng(0)
    X = scipy.sparse.csr_array(rng.poisson(0.5, (300, 4)) * [1.0, -1.0, 10.0, 1.0])
    y = X @ [1.0, 1.0, 0.1, 0.0] + rng.normal(size=300)
    dataset = join_arrays(tmp_path, X, y)
    model = HistGradientBoostingRegressor(max_iter=3, categorical_features=[0])
    fitted = clone(model).fit(dataset[::2], X_val=dataset[1::2])
    expected = clone(model).fit(X[::2], y[::2], X_val=X[1::2], y_val=y[1::2])
    np.testing.assert_allclose(fitted.validation_score_, expected.validation_score_)


@pytest.mark.parametrize(
    "model",
    [
        RandomForestRegressor(2),
        HistGradientBoostingRegressor(max_iter=2, min_samples_leaf=1, max_leaf_nodes=300),
    ],
    ids=["forest", "boosting"],
)
def test_a_leaf_holds_at_least_three_rows(clinics, model):
    assert clone(model).fit(clinics("cost"))._ensemble.trees.weights.min() == 3

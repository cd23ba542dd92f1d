"""A study gives the results of ``owners=``, or refuses the call by name."""

from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
from sklearn.base import clone
from sklearn.pipeline import make_pipeline
from support import clinics
from support.clinics import ALIKE as PATIENTS
from support.clinics import allow_bins
from support.custom import OneQuery, Repeat
from support.study import run_study

import dask_dml as dml
from dask_dml import core, linear_model
from dask_dml.cluster import KMeans
from dask_dml.decomposition import PCA
from dask_dml.ensemble import (
    HistGradientBoostingClassifier,
    HistGradientBoostingRegressor,
    RandomForestClassifier,
)
from dask_dml.feature_selection import SelectKBest, VarianceThreshold, f_regression
from dask_dml.impute import SimpleImputer
from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.metrics import evaluate
from dask_dml.model_selection import (
    GridSearchCV,
    RandomizedSearchCV,
    cross_val_score,
    train_test_split,
)
from dask_dml.naive_bayes import GaussianNB
from dask_dml.preprocessing import MinMaxScaler, RobustScaler, StandardScaler

pytestmark = [allow_bins, pytest.mark.filterwarnings("ignore:evaluate omits the AUC")]

open_clinics = partial(clinics.open_clinics, table=PATIENTS)


def prepare(model, scaler=StandardScaler):
    return make_pipeline(SimpleImputer(), scaler(), clone(model))


def assert_like_owners(main, folder, target, *, allow=(), atol=1e-8, **options):
    expected = main(open_clinics(folder, target, **options))
    for result in run_study(main, folder, allow=allow).list_results():
        np.testing.assert_allclose(result, expected, atol=atol, rtol=0.0)


@pytest.mark.slow(quick_cases=1, ci_cases=2)
@pytest.mark.each_value
@pytest.mark.parametrize("options", [{}, {"weight": "weight", "encoding": "one_hot"}], ids=str)
@pytest.mark.parametrize(
    ("model", "target"),
    [
        (LogisticRegression(tol=1e-14), "ill"),
        (LogisticRegression(class_weight="balanced", tol=1e-14), "stage"),
        (LogisticRegression(solver="lbfgs"), "ill"),
        (LogisticRegression(l1_ratio=1.0, C=0.1), "ill"),
        (linear_model.LinearSVC(), "ill"),
        (linear_model.LinearRegression(), "cost"),
        (Ridge(), "cost"),
        (linear_model.ElasticNet(), "cost"),
        (linear_model.PoissonRegressor(), "stage"),
        (linear_model.GammaRegressor(), "cost"),
        (linear_model.HuberRegressor(), "cost"),
    ],
    ids=str,
)
def test_linear_models_need_no_permission(tmp_path, model, target, options):
    def main(ds):
        train, test = train_test_split(ds, random_state=0)
        fitted = prepare(model).fit(train)
        metrics = list(evaluate(fitted, test).values())[:4]
        return [*fitted[-1].coef_.ravel(), fitted.score(test), *metrics]

    assert_like_owners(main, tmp_path, target, **options)


@pytest.mark.slow
def test_a_site_may_lack_a_column_and_a_category_with_permission(tmp_path):
    def main(ds):
        return prepare(LogisticRegression()).fit(ds)[-1].coef_

    assert_like_owners(main, tmp_path, "ill", allow=["per-party"], table=clinics.PATIENTS)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "target"),
    [(LogisticRegression(C=np.inf), "ill"), (linear_model.LinearRegression(), "cost")],
)
def test_the_summary_of_a_selection_with_a_constant_column(tmp_path, model, target):
    def main(ds):
        fitted = clone(model).fit(ds.select(["age", "visits", "diabetes"]))
        return fitted.summary().coefficients.to_numpy(float)

    assert_like_owners(main, tmp_path, target, table=PATIENTS.assign(visits=2013.1))


@pytest.mark.slow(ci_cases=2)
@pytest.mark.parametrize(
    ("cv", "scoring", "allow"),
    [(3, None, []), (2, "roc_auc", ["histograms"]), ("parties", "neg_log_loss", ["per-party"])],
)
def test_searches(tmp_path, cv, scoring, allow):
    def main(ds):
        grid = {"logisticregression__C": [0.01, 1.0]}
        search = GridSearchCV(prepare(LogisticRegression()), grid, scoring=scoring, cv=cv, n_jobs=2)
        return search.fit(ds).cv_results_["mean_test_score"]

    table = PATIENTS.assign(ill=PATIENTS["ill"].map({0: "no", 1: "yes"}))
    assert_like_owners(main, tmp_path, "ill", allow=allow, table=table)


@pytest.mark.slow(ci_cases=2)
@pytest.mark.parametrize(
    ("model", "target"),
    [
        (HistGradientBoostingClassifier(max_iter=3, early_stopping=True), "ill"),
        (HistGradientBoostingClassifier(max_iter=2, subsample=0.7, max_features=0.5), "stage"),
        (HistGradientBoostingRegressor(max_iter=3, categorical_features=["visits"]), "cost"),
        (HistGradientBoostingRegressor(max_iter=2, loss="absolute_error"), "cost"),
        (prepare(LogisticRegression(), RobustScaler), "ill"),
        (prepare(linear_model.QuantileRegressor(alpha=0.0)), "cost"),
    ],
    ids=lambda value: type(value).__name__,
)
@pytest.mark.filterwarnings("ignore:QuantileRegressor's last Hessians")
def test_trees_quantiles_and_the_auc_need_histograms(tmp_path, model, target):
    def main(ds):
        return list(evaluate(clone(model).fit(ds), ds).values())

    assert_like_owners(main, tmp_path, target, allow=["histograms"], atol=1e-3, weight="weight")
    for error in run_study(main, tmp_path, allow=[]).list_errors():
        assert "needs --allow histograms" in error


def test_a_column_with_one_value_is_filled_with_it_and_is_not_scaled(tmp_path):
    def main(ds):
        imputer, scaler = make_pipeline(SimpleImputer(), StandardScaler()).fit(ds)
        return [*imputer.statistics_, *scaler.mean_, *scaler.scale_]

    table = PATIENTS.assign(age=2013, dose=np.where(PATIENTS.index % 5, 37.1, np.nan))
    assert_like_owners(main, tmp_path, "ill", table=table)


@pytest.mark.slow
def test_pca_is_exact_and_the_range_of_a_scaler_is_rounded_outwards(tmp_path):
    assert_like_owners(lambda ds: prepare(PCA(2)).fit(ds)[-1].singular_values_, tmp_path, "ill")
    scaler, *_ = run_study(lambda ds: MinMaxScaler().fit(ds), tmp_path, allow=[]).list_results()
    assert 1.0 < scaler.data_max_[0] / PATIENTS["age"].max() <= 1.125
    assert 1.0 < PATIENTS["age"].min() / scaler.data_min_[0] <= 1.125


@dataclass(frozen=True)
class Undeclared(core.SumRecord):
    total: float


class SumUndeclared(core.Query):
    is_aggregate = True

    def __call__(self, block):
        return Undeclared(block.X.sum())


@pytest.mark.slow
def test_sites_select_the_same_features(tmp_path):
    def main(dataset):
        # With a threshold of 0, `variances_` may hold ranges, which sites round.
        steps = SimpleImputer(), VarianceThreshold(0.01), SelectKBest(f_regression, k=2)
        model = make_pipeline(*steps).fit(dataset)
        return [*model[1].variances_, *model[2].scores_]

    assert_like_owners(main, tmp_path, "cost")


REFUSED = {
    "ClassSums": lambda ds: prepare(SelectKBest(k=1)).fit(ds),
    "KMeans": lambda ds: prepare(KMeans(2)).fit(ds),
    "GaussianNB": lambda ds: prepare(GaussianNB()).fit(ds),
    "SGDClassifier": lambda ds: prepare(linear_model.SGDClassifier()).fit(ds),
    "RandomForestClassifier": lambda ds: RandomForestClassifier(2).fit(ds),
    "LogisticRegressionCV": lambda ds: prepare(linear_model.LogisticRegressionCV()).fit(ds),
    "RidgeCV": lambda ds: prepare(linear_model.RidgeCV()).fit(ds),
    "write_report": lambda ds: dml.write_report(prepare(Ridge()).fit(ds), "never.html", ds),
    "single rows": lambda ds: prepare(Ridge()).fit(ds).predict(ds).compute(),
    "Ridge.* not supported": lambda ds: prepare(
        Ridge(runtime=dml.Runtime(consistency="async"))
    ).fit(ds),
    "train_test_split needs a random_state": train_test_split,
    "RandomizedSearchCV needs a random_state": RandomizedSearchCV(Ridge(), {"alpha": [1, 2]}).fit,
    "stratifying by other values": lambda ds: train_test_split(
        ds, stratify=ds.X[:, 3].astype(int), random_state=0
    ),
    "--allow histograms": partial(
        cross_val_score, prepare(Ridge()), cv=2, scoring="neg_median_absolute_error"
    ),
    "--allow per-party": lambda ds: GridSearchCV(
        prepare(Ridge()), {"ridge__alpha": [1.0]}, cv="parties"
    ).fit(ds),
    "class Undeclared": lambda ds: core.train(
        OneQuery(), lambda summary: Repeat(SumUndeclared(), n_rounds=1), ds.select(["age"]), None
    ),
}


@pytest.mark.slow(ci_cases=3)
@pytest.mark.parametrize("name", REFUSED)
def test_other_calls_are_refused_by_name_and_the_script_can_go_on(tmp_path, name):
    def main(ds):
        with pytest.raises(dml.errors.IncompatibleError, match=name):
            REFUSED[name](ds)
        return StandardScaler().fit(ds).mean_[0]

    open_clinics(tmp_path)
    allow = [] if "allow" in name else ["histograms"]
    results = run_study(main, tmp_path, allow=allow).list_results()
    assert results == pytest.approx([PATIENTS["age"].mean()] * 3)

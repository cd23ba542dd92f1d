"""scikit-learn's own checks of estimators, for each way in which fits run."""

from __future__ import annotations

import pytest
import sklearn.linear_model
from sklearn.utils import estimator_checks
from sklearn.utils.estimator_checks import parametrize_with_checks

from dask_dml.cluster import KMeans
from dask_dml.decomposition import PCA, IncrementalPCA, TruncatedSVD
from dask_dml.ensemble import (
    HistGradientBoostingClassifier,
    HistGradientBoostingRegressor,
    RandomForestClassifier,
    RandomForestRegressor,
)
from dask_dml.feature_extraction.text import TfidfTransformer
from dask_dml.feature_selection import SelectFromModel, SelectKBest, VarianceThreshold
from dask_dml.linear_model import (
    HuberRegressor,
    Lasso,
    LassoCV,
    LinearRegression,
    LogisticRegression,
    LogisticRegressionCV,
    PoissonRegression,
    Ridge,
    RidgeCV,
    SGDClassifier,
    SGDRegressor,
)
from dask_dml.model_selection import GridSearchCV
from dask_dml.naive_bayes import GaussianNB, MultinomialNB
from dask_dml.wrappers import Incremental, ParallelPostFit

pytestmark = [
    # Some of the data is fitted exactly, which leaves no scale of errors.
    pytest.mark.filterwarnings("ignore:.*the scale falls to zero.*"),
    # Stochastic steps watch losses without weights, which may not settle with extreme weights.
    pytest.mark.filterwarnings("ignore:.*SGDClassifier.*Maximum number of iteration"),
    # scikit-learn looks for the kind of a target that has infinite values.
    pytest.mark.filterwarnings("ignore:invalid value encountered in cast:RuntimeWarning"),
    # The checks do not scale their columns, and have too few rows for the default steps.
    pytest.mark.filterwarnings("ignore:SGDRegressor (took steps that|has stopped making)"),
]

# Their features have a mean of 100, on which scikit-learn's SGD returns a diverged model.
UNSCALED_CHECKS = ("check_fit_idempotent", "check_fit_check_is_fitted", "check_n_features_in")


def failures(estimator):
    """Checks that scikit-learn's own estimator fails too, or passes with a diverged model."""
    if isinstance(estimator, GridSearchCV):
        return {"check_classifiers_one_label_sample_weights": "the message is that of a fit"}
    if type(estimator) is ParallelPostFit:
        return {"check_estimators_overwrite_params": "it fits its estimator, like a pipeline"}
    trees = HistGradientBoostingClassifier | HistGradientBoostingRegressor
    trees |= RandomForestClassifier | RandomForestRegressor
    if not isinstance(estimator, SGDClassifier | SGDRegressor | KMeans | trees):
        return {}
    checks = (f"check_sample_weight_equivalence_on_{kind}_data" for kind in ("dense", "sparse"))
    reasons = dict.fromkeys(checks, "a row of weight 2 is one draw, step or row, and not two")
    if isinstance(estimator, SGDClassifier | SGDRegressor):
        reasons |= dict.fromkeys(UNSCALED_CHECKS, "the default rate diverges, which is an error")
    return reasons


@pytest.mark.slow
@pytest.mark.parametrize("check", UNSCALED_CHECKS)
@pytest.mark.parametrize("cls", [SGDClassifier, SGDRegressor])
def test_sgd_passes_the_checks_on_unscaled_features_with_a_small_rate(cls, check):
    getattr(estimator_checks, check)(cls.__name__, cls(learning_rate="adaptive", eta0=1e-6))


@pytest.mark.slow(quick_cases=70)
@parametrize_with_checks(
    [
        LogisticRegression(),
        LinearRegression(),
        Lasso(),
        SGDClassifier(),
        KMeans(2),
        PCA(1),
        TruncatedSVD(1),
        HistGradientBoostingClassifier(max_iter=3, min_samples_leaf=5),
        RandomForestRegressor(3),
        TfidfTransformer(),
        GaussianNB(),
        MultinomialNB(),
        ParallelPostFit(sklearn.linear_model.LogisticRegression()),
        Incremental(sklearn.linear_model.SGDClassifier(random_state=0)),
    ],
    expected_failed_checks=failures,
)
def test_an_estimator_passes_scikit_learns_checks(estimator, check):
    check(estimator)


@pytest.mark.slow
@parametrize_with_checks(
    [
        PoissonRegression(),
        HuberRegressor(),
        LogisticRegressionCV(Cs=3, cv=3),
        RidgeCV(),
        LassoCV(alphas=5, cv=3),
        SGDRegressor(),
        IncrementalPCA(1),
        VarianceThreshold(),
        SelectKBest(k=1),
        SelectFromModel(Ridge()),
        HistGradientBoostingRegressor(learning_rate=0.5, max_iter=3, min_samples_leaf=5),
        RandomForestClassifier(3),
        GridSearchCV(LogisticRegression(), {"C": [0.1, 1.0]}, cv=2, error_score="raise"),
    ],
    expected_failed_checks=failures,
)
def test_a_further_estimator_passes_scikit_learns_checks(estimator, check):
    check(estimator)

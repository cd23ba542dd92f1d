"""Before a job with an output starts, its estimator is identified, and known to be savable."""

from __future__ import annotations

from types import FunctionType

import numpy as np
import pytest
from scipy import stats
from sklearn import preprocessing
from sklearn.calibration import CalibratedClassifierCV
from sklearn.frozen import FrozenEstimator
from sklearn.metrics import make_scorer, mean_pinball_loss
from sklearn.model_selection import TunedThresholdClassifierCV
from sklearn.pipeline import make_pipeline
from sklearn.tree import DecisionTreeRegressor

import dask_dml as dml
from dask_dml._call.jobs.estimators import check_saved_part, collect_functions
from dask_dml._call.runtime.fit_identity import identify_fit
from dask_dml.cluster import KMeans
from dask_dml.compose import make_column_selector, make_column_transformer
from dask_dml.errors import IncompatibleError
from dask_dml.feature_extraction.text import CountVectorizer
from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.model_selection import GridSearchCV, KFold, RandomizedSearchCV
from dask_dml.optimize import Minimizer
from dask_dml.preprocessing import StandardScaler, TableVectorizer


def describe_estimator(estimator):
    return identify_fit(estimator, inputs={})


def fit_classifier(scale):
    return LogisticRegression().fit([[0.0], [scale]], [0, 1])


# Each function returns another estimator for each number.
SAVABLE = {
    "step": lambda n: make_pipeline(TableVectorizer(), "passthrough", Ridge(alpha=n)),
    "array": lambda n: KMeans(2, init=np.full((2, 2), n)),
    "function": lambda n: Minimizer(lambda theta, X, y: n * theta, np.zeros(2)),
    "global": lambda n: Minimizer(FunctionType((lambda: np).__code__, {"np": n}), np.zeros(2)),
    "selector": lambda n: make_column_transformer(
        (preprocessing.StandardScaler(), make_column_selector(f"x{n}"))
    ),
    "types": lambda n: make_column_transformer(
        (StandardScaler(), make_column_selector(dtype_include=[[int, float][n - 1]]))
    ),
    "grid": lambda n: GridSearchCV(Ridge(), {"alpha": np.arange(n + 1)}),
    "folds": lambda n: GridSearchCV(
        Ridge(), {}, cv=KFold(shuffle=True, random_state=np.random.RandomState(n))
    ),
    "scorer": lambda n: GridSearchCV(
        Ridge(), {}, scoring=make_scorer(mean_pinball_loss, alpha=n / 10)
    ),
    "distribution": lambda n: RandomizedSearchCV(Ridge(), {"alpha": stats.uniform(scale=n)}),
    "generator": lambda n: RandomizedSearchCV(Ridge(), {}, random_state=np.random.RandomState(n)),
    "frozen": lambda n: CalibratedClassifierCV(FrozenEstimator(fit_classifier(n))),
    "prefit": lambda n: TunedThresholdClassifierCV(fit_classifier(n), cv="prefit", refit=False),
}
UNSAVABLE = [
    CalibratedClassifierCV(),
    make_pipeline(preprocessing.StandardScaler(), Ridge()),
    make_column_transformer((preprocessing.FunctionTransformer(np.sin), [0])),
    CountVectorizer(tokenizer=str.split),
    GridSearchCV(Ridge(), {}, refit=False),
    GridSearchCV(DecisionTreeRegressor(), {}),
    GridSearchCV(make_pipeline(Ridge()), {"ridge": [Ridge(), DecisionTreeRegressor()]}),
]


@pytest.mark.parametrize("make", SAVABLE.values(), ids=SAVABLE)
def test_equal_estimators_and_no_others_have_equal_descriptions(make):
    check_saved_part(make(1))
    assert describe_estimator(make(1)) == describe_estimator(make(1))
    assert describe_estimator(make(1)) != describe_estimator(make(2))


def test_a_job_may_be_continued_with_another_runtime():
    patient = dml.Runtime(faults=dml.FaultPolicy(wait_for_workers_s=3600))
    other = Ridge(runtime=patient, callbacks=[print])
    assert describe_estimator(make_pipeline(other)) == describe_estimator(make_pipeline(Ridge()))


@pytest.mark.parametrize("estimator", UNSAVABLE)
def test_what_cannot_be_saved_is_known_before_the_fit(estimator):
    with pytest.raises(IncompatibleError, match=r"without pickle|set refit"):
        check_saved_part(estimator)


def test_the_functions_of_a_frozen_pipeline_are_collected():
    frozen = FrozenEstimator(make_pipeline(Minimizer(len, np.zeros(2))))
    assert collect_functions(CalibratedClassifierCV(frozen)) == {"loss": len}

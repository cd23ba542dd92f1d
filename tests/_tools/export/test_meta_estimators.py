"""scikit-learn's calibration, thresholds and transformed targets are exported with their model."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest
from scipy.special import exp10
from sklearn.base import clone
from sklearn.calibration import CalibratedClassifierCV
from sklearn.compose import TransformedTargetRegressor
from sklearn.frozen import FrozenEstimator
from sklearn.metrics import f1_score, make_scorer
from sklearn.model_selection import FixedThresholdClassifier, TunedThresholdClassifierCV
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer, PowerTransformer
from support.databases import (
    assert_exports_agree,
    open_duckdb,
    open_sqlite,
    run_onnx,
    split_result,
    write_query,
)

import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingClassifier, RandomForestClassifier
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model import LinearSVC, LogisticRegression, Ridge
from dask_dml.preprocessing import MinMaxScaler, RobustScaler, StandardScaler, TableVectorizer
from dask_dml.wrappers import ParallelPostFit

RNG = np.random.default_rng(0)
TABLE = pd.DataFrame({"debt": RNG.normal(size=300), "branch": RNG.choice([*"abc"], 300)})
NEW_ROWS = TABLE.assign(debt=2 * TABLE["debt"]).mask(RNG.random(TABLE.shape) < 0.05)
SCORE = TABLE["debt"].to_numpy() + RNG.normal(size=300)
LOANS = np.where(SCORE > 1, "bad", "good")
LOGISTIC = make_pipeline(TableVectorizer(), LogisticRegression())


def reload(model, folder):
    dml.save(model, folder / "model.zip")
    return dml.load_model(folder / "model.zip")


@pytest.mark.pairwise
@pytest.mark.parametrize("y", [LOANS, np.digitize(SCORE, [-1, 1])], ids=["binary", "multiclass"])
@pytest.mark.parametrize("method", ["sigmoid", "isotonic", "temperature"])
@pytest.mark.parametrize(
    "classifier",
    [
        LinearSVC(),
        HistGradientBoostingClassifier(max_iter=3),
        RandomForestClassifier(3, max_leaf_nodes=6, random_state=0),
    ],
    ids=["svm", "boosting", "forest"],
)
@pytest.mark.slow(quick_cases=1, ci_cases=5)
@pytest.mark.filterwarnings("ignore:the trees get .* one-hot features")
def test_calibrated_probabilities(tmp_path, classifier, method, y):
    pipeline = make_pipeline(TableVectorizer(), classifier)
    model = CalibratedClassifierCV(pipeline, method=method, cv=2).fit(TABLE, y)
    assert_exports_agree(reload(model, tmp_path), NEW_ROWS, tmp_path)


@pytest.mark.parametrize(
    "model",
    [
        FixedThresholdClassifier(LOGISTIC, threshold=0.2, pos_label="bad"),
        FixedThresholdClassifier(
            LOGISTIC, threshold=-1, pos_label="bad", response_method="decision_function"
        ),
        make_pipeline(TableVectorizer(), FixedThresholdClassifier(LinearSVC())),
        TunedThresholdClassifierCV(LOGISTIC, scoring=make_scorer(f1_score, pos_label="bad"), cv=2),
    ],
)
@pytest.mark.slow(quick_cases=1)
def test_decision_thresholds(tmp_path, model):
    assert_exports_agree(reload(clone(model).fit(TABLE, LOANS), tmp_path), NEW_ROWS, tmp_path)


@pytest.mark.slow
def test_rows_that_score_exactly_the_tuned_threshold_are_positive(tmp_path):
    table = pd.DataFrame({"branch": [*"abcdef"] * 50})
    model = TunedThresholdClassifierCV(LOGISTIC, cv=2, thresholds=3).fit(table, LOANS)
    for threshold in np.unique(model.predict_proba(table)[:, 1]):
        model.best_threshold_ = threshold
        assert_exports_agree(model, table, tmp_path)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("toward", [0.0, 1.0], ids=["just below", "just above"])
def test_a_tuned_threshold_next_to_the_votes_of_a_forest(tmp_path, toward):
    table = TABLE[["debt"]]
    forest = RandomForestClassifier(3, max_leaf_nodes=6, random_state=0)
    model = TunedThresholdClassifierCV(forest, cv=2, thresholds=3).fit(table, LOANS)
    votes = model.predict_proba(table)[:, 1].min()
    for threshold in (votes, np.nextafter(votes, toward)):
        model.best_threshold_ = threshold
        assert_exports_agree(model, table, tmp_path)


def test_nested_wrappers_around_a_fitted_pipeline(tmp_path):
    frozen = FrozenEstimator(clone(LOGISTIC).fit(TABLE, LOANS))
    calibrated = CalibratedClassifierCV(frozen, method="isotonic").fit(TABLE, LOANS)
    model = ParallelPostFit(FixedThresholdClassifier(calibrated, threshold=0.8).fit(TABLE, LOANS))
    assert_exports_agree(model, NEW_ROWS, tmp_path)


def test_a_threshold_decides_nothing_without_a_probability(tmp_path):
    model = FixedThresholdClassifier(LogisticRegression().fit(TABLE[["debt"]], LOANS))
    rows = pd.DataFrame({"debt": [-3, np.nan]})
    with pytest.raises(Exception, match="fill in or drop such rows"):
        run_onnx(model, rows, tmp_path)
    for dialect, open_database in {"duckdb": open_duckdb, "sqlite": open_sqlite}.items():
        with open_database(rows) as run:
            labels, _ = split_result(run(write_query(model, tmp_path, dialect)))
        assert pd.isna(labels).tolist() == [False, True]


@pytest.mark.parametrize("shape", [(300,), (300, 1), (300, 2)])
@pytest.mark.parametrize(
    "options",
    [
        {"func": np.log1p, "inverse_func": np.expm1},
        {"func": np.log2, "inverse_func": np.exp2},
        {"func": np.log10, "inverse_func": exp10},
        {"transformer": MinMaxScaler()},
        {"transformer": RobustScaler()},
        {"transformer": make_pipeline(FunctionTransformer(np.log, np.exp), StandardScaler())},
    ],
)
@pytest.mark.slow(quick_cases=2)
def test_transformed_targets(tmp_path, options, shape):
    model = TransformedTargetRegressor(make_pipeline(TableVectorizer(), Ridge()), **options)
    model.fit(TABLE, np.resize(np.exp(SCORE), shape))
    assert_exports_agree(reload(model, tmp_path), NEW_ROWS, tmp_path)


@pytest.mark.parametrize(
    ("options", "argument"),
    [
        ({"func": np.cbrt, "inverse_func": lambda y: y**3}, "inverse_func"),
        ({"transformer": PowerTransformer()}, "transformer"),
    ],
)
def test_another_transformation_is_refused_by_name(tmp_path, options, argument):
    model = TransformedTargetRegressor(Ridge(), **options).fit(TABLE[["debt"]], SCORE)
    with pytest.raises(IncompatibleError, match=f"TransformedTargetRegressor .*: {argument}="):
        dml.export(model, tmp_path / "model.onnx")
    assert not [*tmp_path.iterdir()]

"""Every public estimator, transformer, splitter and metric, with arguments that suit the tables.

An entry builds its object from a library: `OURS`, or `ORACLE`, which has scikit-learn's class where
there is one. tests/package/test_fuzzing.py fails if a public name is used by no entry.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module
from typing import Any

import numpy as np
import sklearn.linear_model
from sklearn.base import is_classifier
from sklearn.pipeline import make_pipeline
from support.oracles import translated

from .tables import NUMBERS

MODULES = (
    "cluster", "compose", "decomposition", "ensemble", "feature_extraction.text", "impute",
    "linear_model", "metrics", "metrics.pairwise", "model_selection", "naive_bayes",
    "feature_selection", "preprocessing", "wrappers",
)  # fmt: skip


class Library:
    """The names of some packages; the first one that has a name provides it."""

    def __init__(self, *packages):
        names = [f"{package}.{name}" for package in packages for name in MODULES]
        self.modules = [import_module(name) for name in names if name != "sklearn.wrappers"]

    def __getattr__(self, name):
        for module in self.modules:
            if hasattr(module, name):
                return getattr(module, name)
        raise AttributeError(name)


OURS = Library("dask_dml")
ORACLE = Library("sklearn", "dask_dml")


@dataclass(frozen=True)
class Features:
    """Steps that turn some columns into features.

    They are ``exact`` if they give the oracle's features, up to what linear models ignore.
    ``form`` is "dense", "sparse" (also one-hot codes) or "categories" (for trees only).
    """

    columns: Any
    make: Callable[[Library], list[Any]]
    form: str = "dense"
    is_exact: bool = True
    is_positive: bool = False
    needs_classes: bool = False
    can_be_saved: bool = True


FOREIGN_COLUMNS = ORACLE.make_column_transformer(
    (ORACLE.StandardScaler(), ["a"]),
    (ORACLE.OneHotEncoder(drop="first", sparse_output=False), ["grade"]),
)
MIXED = ["a", "gappy", "grade", "at"]
FEATURES = {
    "numbers": Features(NUMBERS, lambda m: []),
    "one number": Features(["a"], lambda m: []),
    "standard": Features(NUMBERS, lambda m: [m.StandardScaler()]),
    "min-max": Features(NUMBERS, lambda m: [m.MinMaxScaler(clip=True)], is_positive=True),
    "robust": Features(NUMBERS, lambda m: [m.RobustScaler()]),
    "quantiles": Features(
        NUMBERS, lambda m: [m.QuantileTransformer(n_quantiles=20)], is_exact=False
    ),
    "polynomials": Features(
        ["a", "b"], lambda m: [m.PolynomialFeatures(include_bias=False), m.StandardScaler()]
    ),
    "splines": Features(["a"], lambda m: [m.SplineTransformer(n_knots=3, include_bias=False)]),
    "imputed": Features(["gappy", "b"], lambda m: [m.SimpleImputer(), m.StandardScaler()]),
    "function": Features(NUMBERS, lambda m: [m.BlockTransformer(np.tanh)], can_be_saved=False),
    "PCA": Features(NUMBERS, lambda m: [m.StandardScaler(), m.PCA(3)]),
    "varying": Features(NUMBERS, lambda m: [m.VarianceThreshold()]),
    "best": Features(NUMBERS, lambda m: [m.SelectKBest(m.f_classif, k="all")], needs_classes=True),
    "correlated": Features(NUMBERS, lambda m: [m.SelectKBest(m.f_regression, k="all")]),
    "dependent": Features(
        NUMBERS, lambda m: [m.MinMaxScaler(), m.SelectKBest(m.chi2, k="all")], needs_classes=True
    ),
    "important": Features(NUMBERS, lambda m: [m.SelectFromModel(m.Ridge(), threshold=0.0)]),
    "incremental PCA": Features(NUMBERS, lambda m: [m.IncrementalPCA(3)]),
    "distances": Features(NUMBERS, lambda m: [m.KMeans(8, random_state=0)], is_exact=False),
    "one-hot": Features(
        ["grade", "store"],
        lambda m: [m.OneHotEncoder(drop="first", handle_unknown="ignore")],
        "sparse",
        is_positive=True,
    ),
    "ordinal": Features(
        ["grade"], lambda m: [m.OrdinalEncoder(categories=[["poor", "fair", "good", "superb"]])]
    ),
    "target means": Features(
        ["grade"], lambda m: [m.TargetEncoder(), m.StandardScaler()], is_exact=False
    ),
    "dummies": Features(
        ["a", "grade"], lambda m: [m.Categorizer(), m.DummyEncoder(drop_first=True)], is_exact=False
    ),
    "table": Features(MIXED, lambda m: [m.TableVectorizer()], "sparse", is_exact=False),
    "table for trees": Features(
        MIXED, lambda m: [m.TableVectorizer(for_trees=True)], "categories", is_exact=False
    ),
    "counts": Features("note", lambda m: [m.CountVectorizer()], "sparse", is_positive=True),
    "tf-idf": Features("note", lambda m: [m.TfidfVectorizer()], "sparse", is_positive=True),
    "hashed": Features(
        "note",
        lambda m: [m.HashingVectorizer(n_features=64, alternate_sign=False), m.TfidfTransformer()],
        "sparse",
        is_positive=True,
    ),
    "topics": Features("note", lambda m: [m.CountVectorizer(), m.TruncatedSVD(6)], is_exact=False),
    "embeddings": Features(
        "note", lambda m: [m.TextEmbedder(), m.PCA(6)], is_exact=False, can_be_saved=False
    ),
    "scikit-learn's steps": Features(
        ["a", "grade"],
        lambda m: [m.ParallelPostFit(sklearn.clone(FOREIGN_COLUMNS))],
        can_be_saved=False,
    ),
    "columns": Features(
        ["a", "b", "grade"],
        lambda m: [
            m.make_column_transformer(
                (m.StandardScaler(), m.make_column_selector(dtype_include="number")),
                (m.OneHotEncoder(drop="first", sparse_output=False), ["grade"]),
            )
        ],
        can_be_saved=False,
    ),
    "text beside numbers": Features(
        ["note", "a", "b", "c"],
        lambda m: [
            m.ColumnTransformer(
                [("words", m.TfidfVectorizer(), "note"), ("pca", m.PCA(2), ["a", "b"])],
                remainder="passthrough",
            )
        ],
        "sparse",
    ),
    "table beside numbers": Features(
        ["grade", "gappy", "b"],
        lambda m: [
            m.make_column_transformer(
                (m.TableVectorizer(), ["grade", "gappy"]), (m.RobustScaler(), ["b"])
            )
        ],
        "sparse",
        is_exact=False,
    ),
}


@dataclass(frozen=True)
class Model:
    """A last step. It is ``exact`` if it has the oracle's solution, and not only one as good.

    ``grid`` are the values of a parameter to search, and ``forms`` the features that it takes.
    """

    make: Callable[[Library], Any]
    grid: dict[str, list[Any]]
    is_exact: bool = True
    forms: tuple[str, ...] = ("dense", "sparse")
    needs_positive: bool = False
    can_be_saved: bool = True
    takes_weights: bool = True


TIGHT = {"tol": 1e-9, "max_iter": 5_000}
ALPHA = {"alpha": [0.01, 0.3]}
C = translated(C=[0.001, 1.0])
INTERCEPT = {"fit_intercept": [True]}
TREES = {"grid": {"max_depth": [1, 4]}, "is_exact": False, "forms": ("dense", "categories")}
FOREIGN = {"forms": ("dense",), "can_be_saved": False, "takes_weights": False}
BOOSTING = {"max_iter": 8, "learning_rate": 0.4, "min_samples_leaf": 5}
FOREST = {"n_estimators": 5, "max_depth": 5, "random_state": 0}
SGD = {"max_iter": 30, "tol": None, "random_state": 0, "learning_rate": "constant", "eta0": 0.01}
MODELS = {
    "LinearRegression": Model(lambda m: m.LinearRegression(), INTERCEPT, forms=("dense",)),
    "Ridge": Model(lambda m: m.Ridge(tol=1e-9), {"alpha": [0.1, 300.0]}),
    "RidgeCV": Model(lambda m: m.RidgeCV(cv=3), INTERCEPT, is_exact=False),
    "Lasso": Model(lambda m: m.Lasso(0.01, **TIGHT), ALPHA),
    "LassoCV": Model(lambda m: m.LassoCV(alphas=5, cv=3), INTERCEPT, is_exact=False),
    "ElasticNet": Model(lambda m: m.ElasticNet(0.01, **TIGHT), ALPHA),
    "ElasticNetCV": Model(lambda m: m.ElasticNetCV(alphas=5, cv=3), INTERCEPT, is_exact=False),
    "PoissonRegressor": Model(lambda m: m.PoissonRegressor(alpha=0.01, **TIGHT), ALPHA),
    "PoissonRegression": Model(lambda m: m.PoissonRegression(), INTERCEPT),
    "GammaRegressor": Model(lambda m: m.GammaRegressor(alpha=0.01, **TIGHT), ALPHA),
    "TweedieRegressor": Model(lambda m: m.TweedieRegressor(power=1.5, alpha=0.01, **TIGHT), ALPHA),
    "HuberRegressor": Model(lambda m: m.HuberRegressor(), ALPHA, is_exact=False),
    "QuantileRegressor": Model(lambda m: m.QuantileRegressor(alpha=0.001), ALPHA, is_exact=False),
    "LinearSVR": Model(lambda m: m.LinearSVR(loss="squared_epsilon_insensitive"), C, False),
    "SGDRegressor": Model(lambda m: m.SGDRegressor(**SGD), ALPHA, is_exact=False),
    "LogisticRegression": Model(lambda m: m.LogisticRegression(**TIGHT), C),
    "LogisticRegressionCV": Model(
        lambda m: m.LogisticRegressionCV(**translated(Cs=[0.1, 1.0]), cv=3),
        INTERCEPT,
        is_exact=False,
    ),
    "LinearSVC": Model(lambda m: m.LinearSVC(), C, is_exact=False),
    "SGDClassifier": Model(lambda m: m.SGDClassifier(loss="log_loss", **SGD), ALPHA, False),
    "GaussianNB": Model(lambda m: m.GaussianNB(), {"var_smoothing": [1e-9, 9.0]}, forms=("dense",)),
    "MultinomialNB": Model(lambda m: m.MultinomialNB(), ALPHA, needs_positive=True),
    "boosted regressor": Model(lambda m: m.HistGradientBoostingRegressor(**BOOSTING), **TREES),
    "boosted classifier": Model(lambda m: m.HistGradientBoostingClassifier(**BOOSTING), **TREES),
    "forest regressor": Model(lambda m: m.RandomForestRegressor(**FOREST), **TREES),
    "forest classifier": Model(lambda m: m.RandomForestClassifier(**FOREST), **TREES),
    "KMeans": Model(lambda m: m.KMeans(3, n_init=3, random_state=0), {}, is_exact=False),
    "ParallelPostFit": Model(
        lambda m: m.ParallelPostFit(sklearn.linear_model.LogisticRegression(**TIGHT)),
        translated(estimator__C=[0.001, 1.0]),
        **FOREIGN,
    ),
    "Incremental": Model(
        lambda m: m.Incremental(ORACLE.GaussianNB(), random_state=0),
        {"estimator__var_smoothing": [1e-9, 9.0]},
        is_exact=False,
        **FOREIGN,
    ),
}

SPLITTERS = {
    "number": lambda m: m.check_cv(3),
    "KFold": lambda m: m.KFold(3, shuffle=True, random_state=0),
    "StratifiedKFold": lambda m: m.StratifiedKFold(2),
    "GroupKFold": lambda m: m.GroupKFold(2),
    "ShuffleSplit": lambda m: m.ShuffleSplit(2, test_size=0.3, random_state=0),
    "TimeSeriesSplit": lambda m: m.TimeSeriesSplit(2),
}
# The first two try all candidates on all rows, so they have scikit-learn's scores.
HALVING = {"min_resources": 120, "n_candidates": 2, "factor": 2, "random_state": 0}
SEARCHES = {
    "grid": lambda m, model, grid, cv: m.GridSearchCV(model, grid, cv=cv, error_score="raise"),
    "random": lambda m, model, grid, cv: m.RandomizedSearchCV(
        model, grid, n_iter=2, cv=cv, error_score="raise", random_state=0
    ),
    "halving": lambda m, model, grid, cv: m.HalvingRandomSearchCV(model, grid, cv=2, **HALVING),
    "dask-ml's halving": lambda m, model, grid, cv: m.SuccessiveHalvingSearchCV(
        model, grid, cv=2, **HALVING
    ),
    "hyperband": lambda m, model, grid, cv: m.HyperbandSearchCV(
        model, grid, max_iter=2, aggressiveness=2, random_state=0
    ),
}

# Metrics by what they take beside the target, with further arguments.
MACRO = {"average": "macro", "zero_division": 0}
OF_AMOUNTS = {
    "mean_absolute_error": {},
    "mean_absolute_percentage_error": {},
    "mean_gamma_deviance": {},
    "mean_pinball_loss": {"alpha": 0.9},
    "mean_poisson_deviance": {},
    "mean_squared_error": {},
    "mean_squared_log_error": {},
    "mean_tweedie_deviance": {"power": 1.5},
    "median_absolute_error": {},
    "r2_score": {},
    "root_mean_squared_error": {},
}
OF_LABELS = {
    "accuracy_score": {},
    "balanced_accuracy_score": {},
    "classification_report": {"zero_division": 0},
    "confusion_matrix": {},
    "f1_score": MACRO,
    "fbeta_score": MACRO | {"beta": 2.0},
    "precision_score": MACRO,
    "recall_score": MACRO,
}
OF_PROBABILITIES = {
    "average_precision_score": {},
    "brier_score_loss": {},
    "log_loss": {},
    "precision_recall_curve": {},
    "roc_auc_score": {},
    "roc_curve": {},
    "top_k_accuracy_score": {"k": 1},
}
OF_PAIRS = (
    "cosine_similarity", "euclidean_distances", "linear_kernel", "pairwise_distances",
    "pairwise_distances_argmin_min", "pairwise_kernels", "polynomial_kernel", "rbf_kernel",
    "sigmoid_kernel",
)  # fmt: skip


def _as_codes(frame: Any) -> Any:
    return frame.assign(**{n: frame[n].cat.codes for n in frame.select_dtypes("category")})


def build(library: Library, features: Features, model: Model) -> Any:
    """Return a pipeline, or the model alone if the columns are features already."""
    steps = features.make(library)
    if library is ORACLE and features.form == "categories":  # scikit-learn's forests need numbers
        steps.append(ORACLE.FunctionTransformer(_as_codes))
    return make_pipeline(*steps, model.make(library)) if steps else model.make(library)


def go_together(features: Features, model: Model) -> bool:
    if features.needs_classes and not is_classifier(model.make(OURS)):
        return False
    return features.form in model.forms and (features.is_positive or not model.needs_positive)

"""A call of every public entry point that reads data, for tests of promises on all routes.

`ENTRY_POINTS` maps a name to a function of a `tripwire.Source`, whose result can be compared with
`assert_same`. A name starts with the public name that it covers. Public names that read no data on
a cluster are listed in `READS_NO_DATA`; a test fails if a name is in neither.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import partial
from operator import attrgetter

import dask
import numpy as np
import pandas as pd
import sklearn.linear_model
import sklearn.model_selection
from scipy import sparse
from sklearn.base import clone, is_classifier
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml import core
from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.preprocessing import StandardScaler, TableVectorizer
from support import networks
from support.custom import Call, OneQuery
from support.patients import seeded_noise
from support.tripwire import FEATURES, TABLE, note_read

ENTRY_POINTS = {}
LOCAL = dml.Runtime(client="local")
ROWS = TABLE[FEATURES]

# For each module, the names that are settings, results, base classes, or functions of such.
READS_NO_DATA = {
    "": "Checkpoint FaultPolicy Job JoinedRows OwnedDataset ProgressBar Runtime jobs "
    "load_model save doctor",  # It only times one block, and reports a lost worker as a finding.
    "callbacks": "*",
    "chaos": "*",
    "compose": "make_column_selector make_column_transformer",
    "core": "Block DataSummary Estimator Query RunParameters Solver State Step SumRecord "
    "check_convergence with_parameters",
    "datasets": "*",
    "errors": "*",
    "inspection": "Drift Profile",
    "linear_model": "LikelihoodRatio Summary likelihood_ratio",
    "metrics": "plot_comparison plot_history",
    # These are scikit-learn's own objects, which only our searches call in a scope.
    "model_selection": "GroupKFold KFold ShuffleSplit StratifiedKFold TimeSeriesSplit check_cv",
    "privacy": "PrivateTable rebuild",
}


def public(name):
    return attrgetter(name)(dml)


def entry(name):
    return partial(ENTRY_POINTS.setdefault, name)


def for_each(module, names, **options):
    """Register ``function(public object, source, **options)`` for several names."""

    def register(function):
        for name in names.split():
            path = f"{module}.{name}"
            ENTRY_POINTS[path] = partial(call_with_public, function, path, options)
        return function

    return register


def call_with_public(function, path, options, source):
    return function(public(path), source, **options)


def call_entry_point(name, source):
    """Call an entry point, and compute what is lazy in its result as a user would."""
    result = ENTRY_POINTS[name](source)
    with dml.supervise():
        return dask.compute(result)[0]


def assert_same(result, expected):
    if isinstance(expected, Mapping):
        assert_same([*result.items()], [*expected.items()])
    elif isinstance(expected, list | tuple):
        for pair in zip(result, expected, strict=True):
            assert_same(*pair)
    elif isinstance(expected, pd.DataFrame):
        pd.testing.assert_frame_equal(result, expected, check_exact=True)
    elif hasattr(expected, "toarray"):
        assert_same(result.toarray(), expected.toarray())
    else:
        assert expected is not None
        np.testing.assert_array_equal(result, expected, strict=True)


def make(cls, **options):
    estimator = cls(**options)
    if "random_state" in estimator.get_params():
        estimator.set_params(random_state=0)
    return estimator


def target_of(model):
    return "label" if is_classifier(model) else "amount"


def fit_here(model):
    """Fit a model without the cluster, and return it without a runtime."""
    is_recommender = isinstance(model, dml.recommendation.ALS)
    data = (TABLE,) if is_recommender else (ROWS, TABLE[target_of(model)])
    with dask.config.set(scheduler="sync"):
        return model.set_params(runtime=LOCAL).fit(*data).set_params(runtime=None)


# -- models ---------------------------------------------------------------------------------------


@for_each(
    "linear_model",
    "LogisticRegression LinearRegression Ridge RidgeCV PoissonRegressor PoissonRegression "
    "GammaRegressor TweedieRegressor HuberRegressor LinearSVC LinearSVR",
)
@for_each("linear_model", "Lasso ElasticNet QuantileRegressor", alpha=0.01)
@for_each("linear_model", "LassoCV ElasticNetCV", alphas=[0.01, 0.1], cv=2)
@for_each("linear_model", "LogisticRegressionCV", Cs=2, cv=2)
@for_each("linear_model", "SGDClassifier SGDRegressor", max_iter=3, tol=None)
@for_each("ensemble", "HistGradientBoostingClassifier HistGradientBoostingRegressor", max_iter=2)
@for_each("ensemble", "RandomForestClassifier RandomForestRegressor", n_estimators=2, max_depth=3)
@for_each("cluster", "KMeans", n_clusters=2, n_init=1)
@for_each("naive_bayes", "GaussianNB MultinomialNB")
@for_each("wrappers", "ParallelPostFit", estimator=sklearn.linear_model.Ridge())
@for_each("wrappers", "Incremental", estimator=sklearn.linear_model.SGDRegressor(random_state=0))
def fit_model(cls, source, **options):
    model = clone(make(cls, **options))
    model.fit(source.X, source.frame[target_of(model)])
    return getattr(model, "predict_proba", model.predict)(ROWS)


@for_each("wrappers", "Gridded", estimator=Ridge())
def fit_cube(cls, source, estimator):
    import xarray as xr

    cube = xr.DataArray(source.array(), dims=("pixel", "band"))
    labels = xr.DataArray(TABLE["amount"].to_numpy(), dims="pixel")
    return cls(estimator).fit(cube, labels).predict(cube).data


@for_each("neural_network", "TorchClassifier", n_outputs=2)
@for_each("neural_network", "TorchRegressor", n_outputs=1)
def fit_network(cls, source, n_outputs):
    make_module = partial(networks.require_torch().nn.Linear, len(FEATURES), n_outputs)
    return fit_model(cls, source, make_module=make_module, epochs=2)


def squared_error(theta, X, y):
    errors = X @ theta - y
    return errors @ errors / 2, X.T @ errors


@for_each("optimize", "Minimizer")
def minimize(cls, source):
    return cls(squared_error, np.zeros(3)).fit(source.X, source.frame["amount"]).theta_


@for_each("privacy", "LogisticRegression", target={"label": [0, 1]})
@for_each("privacy", "LinearRegression", target={"amount": (1, 3)})
def fit_privately(cls, source, target):
    schema = {"a": (0, 1), **target}
    table = dml.privacy.PrivateTable(source.frame, schema, ledger=source.new_path(), epsilon=20.0)
    with seeded_noise():
        return cls(epsilon=10.0).fit(table, *target).coef_


@entry("linear_model.LogisticRegression in a pipeline")
def fit_pipeline(source):
    columns = [*FEATURES, "shop"]
    model = make_pipeline(TableVectorizer(), LogisticRegression())
    return model.fit(source.frame[columns], source.frame["label"]).predict_proba(TABLE[columns])


@entry("tabular_pipeline")
def fit_default_pipeline(source):
    columns = [*FEATURES, "shop"]
    model = dml.tabular_pipeline("regressor").set_params(histgradientboostingregressor__max_iter=2)
    return model.fit(source.frame[columns], source.frame["amount"]).predict(TABLE[columns])


@entry("linear_model.Ridge of small data")
def fit_small(source):
    with dask.config.set({"dml.small-bytes": "8 MB"}):
        return Ridge().fit(source.array(), source.array("amount")).coef_


@entry("linear_model.Ridge of sparse data")
def fit_sparse(source):
    return Ridge().fit(source.array().map_blocks(sparse.csr_array), source.array("amount")).coef_


def collect(job):
    """Return a job's result, which the scheduler would otherwise keep until it expires."""
    try:
        return job.result()
    finally:
        job.forget()


@entry("submit")
def submit(source):
    model = make_pipeline(StandardScaler(), Ridge())
    return collect(dml.submit(model, source.X, source.frame["amount"])).predict(ROWS)


@entry("attach")
def attach(source):
    return collect(dml.attach(dml.submit(StandardScaler(), source.X).name)).mean_


def sum_rows(block):
    return block.X.sum(axis=0)


@entry("core.train")
def train(source):
    return OneQuery(function=sum_rows).fit(source.X).total_


@entry("core.ask")
def ask(source):
    return core.ask(fit_here(OneQuery(function=sum_rows)), Call(sum_rows), source.X)


@entry("core.map_rows")
def map_rows(source):
    model = fit_here(OneQuery(function=sum_rows))
    return core.map_rows(model, partial(np.sum, axis=1), source.X, meta=np.empty(0))


def call_method(name, options, method, source):
    model = fit_here(make(public(name), **options))
    if method == "partial_fit":
        model.partial_fit(source.X, source.frame[target_of(model)])
        return getattr(model, "predict", getattr(model, "transform", None))(ROWS)
    if method == "score":
        return model.score(source.X, source.frame[target_of(model)])
    return getattr(model, method)(source.X)


for name, options, methods in [
    ("linear_model.LogisticRegression", {}, "score predict_proba decision_function"),
    ("linear_model.PoissonRegressor", {}, "score predict"),
    ("linear_model.SGDRegressor", {"max_iter": 2, "tol": None}, "partial_fit"),
    ("ensemble.HistGradientBoostingRegressor", {"max_iter": 2}, "score shap_values"),
    ("ensemble.RandomForestClassifier", {"n_estimators": 2}, "score apply"),
    ("cluster.KMeans", {"n_clusters": 2, "n_init": 1}, "score transform fit_predict"),
    ("decomposition.PCA", {"n_components": 2}, "score score_samples"),
    ("decomposition.IncrementalPCA", {"n_components": 2}, "partial_fit"),
    ("naive_bayes.GaussianNB", {}, "score partial_fit"),
]:
    for method in methods.split():
        ENTRY_POINTS[f"{name} {method}"] = partial(call_method, name, options, method)


def make_recommender():
    return make(dml.recommendation.ALS, n_factors=2, max_iter=2)


@entry("recommendation.ALS")
def fit_recommender(source):
    return make_recommender().fit(source.frame).item_factors_


@entry("recommendation.ALS recommend")
def recommend(source):
    model = fit_here(make_recommender())
    return model.recommend(2, users=source.frame["user"], exclude=source.frame)


@entry("recommendation.ALS recommend_new")
def recommend_new(source):
    return fit_here(make_recommender()).recommend_new(source.frame, 2)


@for_each("recommendation", "ranking_metrics")
def rank(function, source):
    return function(pd.DataFrame({"user": range(30), "item": 1, "rank": 1}), source.frame)


# -- transformers ---------------------------------------------------------------------------------


@for_each(
    "preprocessing", "StandardScaler MinMaxScaler RobustScaler PolynomialFeatures SplineTransformer"
)
@for_each("preprocessing", "QuantileTransformer", n_quantiles=10)
@for_each("preprocessing", "BlockTransformer", func=np.sqrt)
@for_each("preprocessing", "TableVectorizer Categorizer", selected=["a", "shop"])
@for_each("preprocessing", "OneHotEncoder OrdinalEncoder", selected=["shop"])
@for_each("impute", "SimpleImputer")
@for_each("compose", "ColumnTransformer", transformers=[("scaled", StandardScaler(), ["a"])])
@for_each("decomposition", "PCA IncrementalPCA TruncatedSVD", n_components=2)
@for_each("feature_selection", "VarianceThreshold")
@for_each("feature_selection", "SelectKBest", k=2)
@for_each("feature_selection", "SelectFromModel", estimator=Ridge())
@for_each("feature_extraction.text", "CountVectorizer TfidfVectorizer", selected="text")
@for_each("feature_extraction.text", "HashingVectorizer", selected="text", n_features=16)
def fit_transform(cls, source, selected=FEATURES, **options):
    return make(cls, **options).fit_transform(source.frame[selected], source.frame["label"])


@for_each("feature_selection", "f_classif f_regression chi2")
def score_features(function, source):
    return function(source.X, source.frame["label"])


@for_each("feature_extraction.text", "TextEmbedder")
def embed(cls, source):
    return cls().fit_transform(source.frame["text"])


@for_each("feature_extraction.text", "TfidfTransformer")
def weigh_counts(cls, source):
    return cls().fit_transform(source.array(["user", "item"]).map_blocks(sparse.csr_array))


@for_each("preprocessing", "TargetEncoder")
def encode_by_target(cls, source):
    return cls().fit(source.frame[["shop"]], source.frame["label"]).encodings_


@for_each("preprocessing", "DummyEncoder")
def encode_dummies(cls, source):
    shops = pd.CategoricalDtype(TABLE["shop"].unique())
    return cls().fit_transform(source.frame[["shop"]].astype(shops))


@for_each("preprocessing", "LabelEncoder")
def encode_labels(cls, source):
    return cls().fit_transform(source.frame["shop"])


@entry("preprocessing.TableVectorizer transform")
def vectorize_new_rows(source):
    return TableVectorizer().fit(ROWS).transform(source.X)


@entry("preprocessing.StandardScaler partial_fit")
def update_scaler(source):
    return StandardScaler().partial_fit(source.array()).scale_


@entry("preprocessing.MinMaxScaler partial_fit")
def update_range(source):
    return dml.preprocessing.MinMaxScaler().partial_fit(source.array()).scale_


@entry("feature_extraction.text.CountVectorizer inverse_transform")
def list_words(source):
    vectorizer = dml.feature_extraction.text.CountVectorizer().fit(["north south"])
    return vectorizer.inverse_transform(source.array(["label", "item"]))


# -- model selection ------------------------------------------------------------------------------

ALPHAS = {"alpha": [0.1, 1.0, 10.0]}


@for_each("model_selection", "GridSearchCV", param_grid=ALPHAS, cv=2)
@for_each("model_selection", "RandomizedSearchCV", param_distributions=ALPHAS, n_iter=2, cv=2)
@for_each(
    "model_selection",
    "HalvingRandomSearchCV",
    param_distributions=ALPHAS,
    n_candidates=2,
    min_resources=200,
    cv=2,
    return_train_score=False,
)
@for_each("model_selection", "HyperbandSearchCV", parameters=ALPHAS, max_iter=3)
def search(cls, source, **options):
    fitted = make(cls, estimator=Ridge(), **options).fit(source.X, source.frame["amount"])
    return fitted.cv_results_["mean_test_score"]


class ForeignRidge(sklearn.linear_model.Ridge):
    """Another library's estimator, each of whose fits counts as a read."""

    def fit(self, X, y, folder):
        note_read(folder)
        return super().fit(X, y)


@entry("model_selection.GridSearchCV of another library")
def search_foreign(source):
    fitted = dml.model_selection.GridSearchCV(ForeignRidge(), ALPHAS, cv=3)
    fitted.fit(source.X, source.frame["amount"], folder=source.folder)
    return fitted.cv_results_["mean_test_score"]


@for_each("model_selection", "cross_validate cross_val_score cross_val_predict")
def cross_validate(function, source):
    result = function(Ridge(), source.X, source.frame["amount"], cv=2)
    return result["test_score"] if isinstance(result, dict) else result


@for_each("model_selection", "train_test_split")
def split(function, source):
    return function(source.X, stratify=source.frame["label"], random_state=0)


@for_each("model_selection", "compute_n_splits")
def count_splits(function, source):
    splitter = sklearn.model_selection.LeaveOneGroupOut()
    return function(splitter, source.X, groups=source.frame["user"])


@entry("compare_models")
def compare_models(source):
    models = {"ours": Ridge(), "theirs": sklearn.linear_model.Ridge()}
    return dml.compare_models(models, source.X, source.frame["amount"], cv=2)["r2"]


# -- metrics and reports --------------------------------------------------------------------------


@for_each(
    "metrics",
    "accuracy_score balanced_accuracy_score classification_report confusion_matrix f1_score "
    "precision_score recall_score",
)
@for_each("metrics", "fbeta_score", beta=2.0)
def score_labels(metric, source, **options):
    return metric(source.frame["label"], source.frame["a"].round().astype(int), **options)


@for_each(
    "metrics",
    "average_precision_score brier_score_loss log_loss precision_recall_curve roc_auc_score "
    "roc_curve",
)
@for_each("metrics", "top_k_accuracy_score", k=1)
def score_probabilities(metric, source, **options):
    return metric(source.frame["label"], source.frame["a"], **options)


@for_each(
    "metrics",
    "mean_absolute_error mean_absolute_percentage_error mean_gamma_deviance mean_pinball_loss "
    "mean_poisson_deviance mean_squared_error mean_squared_log_error mean_tweedie_deviance "
    "median_absolute_error r2_score root_mean_squared_error",
)
def score_amounts(metric, source):
    return metric(source.array("amount"), source.array("a"))


@for_each("metrics", "plot_calibration plot_confusion plot_roc")
def plot(function, source):
    from matplotlib.figure import Figure

    ax = score_labels(function, source, ax=Figure().subplots())
    return [line.get_xydata() for line in ax.lines], [text.get_text() for text in ax.texts]


@for_each("metrics", "evaluate")
def evaluate(function, source):
    return function(fit_here(LogisticRegression()), source.X, source.frame["label"])


@for_each("metrics", "get_scorer")
@for_each("metrics", "check_scoring", estimator=LogisticRegression())
def use_scorer(function, source, **options):
    return evaluate(function(scoring="roc_auc", **options), source)


@for_each(
    "metrics.pairwise",
    "cosine_similarity euclidean_distances pairwise_distances pairwise_distances_argmin_min "
    "pairwise_kernels linear_kernel polynomial_kernel rbf_kernel sigmoid_kernel",
)
def compare_pairs(function, source):
    return function(source.array(), source.array()[:3])


@for_each("metrics.pairwise", "silhouette_score")
def score_clusters(function, source):
    return function(source.array(), source.array("label"), random_state=0)


@entry("profile")
def profile(source):
    return dml.profile(source.frame).columns


@entry("compare")
def compare(source):
    return dml.compare(source.X, source.X + 0.1).columns


@entry("export")
def export(source):
    path = source.new_path(".sql")
    dml.export(fit_here(Ridge()), path, dialect="sqlite", table="rows", check=source.X)
    return path.stat().st_size


@entry("inspection.shap_values")
def shap_values(source):
    return dml.inspection.shap_values(fit_here(Ridge()), source.X)


@entry("inspection.permutation_importance")
def permutation_importance(source):
    model = fit_here(LogisticRegression())
    options = {"n_repeats": 1, "random_state": 0}
    result = dml.inspection.permutation_importance(
        model, source.X, source.frame["label"], **options
    )
    return result.importances


@entry("write_report")
def write_report(source):
    path = source.new_path(".html")
    # A saved model has no history, whose times would differ between two reports.
    dml.save(fit_here(LogisticRegression()), store := source.new_path(".zarr"))
    dml.write_report(dml.load_model(store), path, source.X, source.frame["label"])
    return re.findall(r"\b0\.\d+", path.read_text())


# -- readers and writers --------------------------------------------------------------------------


def read_here(dataset):
    return dask.compute(dataset.X, dataset.y, scheduler="sync")


@entry("read_frame")
def read_csv(source):
    return dml.read_frame(source.files("csv"))


@entry("read_frame of Parquet")
def read_parquet(source):
    return dml.read_frame(source.files("parquet"))


@entry("ingest")
def ingest(source):
    store = source.new_path(".zarr")
    return read_here(dml.ingest(source.files("csv"), store, "label", drop=["text", "shop"]))


@entry("write_dataset")
def write_dataset(source):
    store = source.new_path(".zarr")
    return read_here(dml.write_dataset(store, source.X, source.frame["label"], chunks=(150, 3)))


@entry("open_dataset")
def fit_dataset(source):
    return LogisticRegression().fit(source.dataset).coef_


@entry("Dataset repartition")
def repartition(source):
    store = source.new_path(".zarr")
    return read_here(source.dataset.repartition(store, "horizontal", chunks=(150, 3)))


@entry("supervise")
def write_predictions(source):
    folder = source.new_path()
    with dml.supervise():
        fit_here(Ridge()).predict(source.X).to_frame("amount").to_parquet(folder)
    return pd.read_parquet(folder)

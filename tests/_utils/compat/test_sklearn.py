"""Each private part of scikit-learn that the package uses, so that a change to it fails by name."""

import ast
import inspect
import re
from importlib import import_module
from numbers import Real
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from sklearn import config_context
from sklearn.base import BaseEstimator, ClassNamePrefixFeaturesOutMixin, TransformerMixin, clone
from sklearn.calibration import CalibratedClassifierCV
from sklearn.callback import FitCallback
from sklearn.compose import ColumnTransformer, TransformedTargetRegressor
from sklearn.dummy import DummyRegressor
from sklearn.exceptions import NotFittedError
from sklearn.feature_extraction.text import CountVectorizer, TfidfTransformer, TfidfVectorizer
from sklearn.impute import SimpleImputer
from sklearn.isotonic import IsotonicRegression
from sklearn.linear_model import LogisticRegression, SGDRegressor
from sklearn.metrics import check_scoring, get_scorer, max_error, mean_squared_error
from sklearn.model_selection import GridSearchCV, KFold, TunedThresholdClassifierCV
from sklearn.naive_bayes import GaussianNB
from sklearn.preprocessing import OneHotEncoder, OrdinalEncoder, StandardScaler, TargetEncoder

import dask_dml
from dask_dml._utils.compat import sklearn as compat

X = np.arange(12.0).reshape(6, 2)
Y = np.array([0, 1] * 3)
FRAME = pd.DataFrame(X, columns=["a", "b"])


def branches():
    return ColumnTransformer([("scale", StandardScaler(), ["b"]), ("gone", "drop", ["a"])])


def search(**options):
    return GridSearchCV(DummyRegressor(), {"strategy": ["mean"]}, cv=2, **options)


def parameter_names(function):
    return " ".join(name for name in inspect.signature(function).parameters if name != "self")


# -- who may use them -----------------------------------------------------------------------------

PACKAGE = Path(dask_dml.__file__).parent
# These modules subclass an estimator of scikit-learn, and override one of its hooks.
SUBCLASSES = {
    "compose.py",
    "impute.py",
    "model_selection/_search.py",
    "naive_bayes.py",
    "preprocessing/_encoders.py",
    "preprocessing/_target_encoder.py",
}
PRIVATE_ATTRIBUTE = re.compile(
    r"""[."]_(skl\w+|score_func|scorers|parameter_constraints|validate_params|tfidf)\b"""
)
IMPORT = re.compile(r"^ *((?:from|import) sklearn\b(?:\S* import \([^)]*\)|.*))", re.MULTILINE)


def private_imports(source):
    names = []
    for node in ast.parse("\n".join(IMPORT.findall(source))).body:
        prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
        names += [prefix + alias.name for alias in node.names]
    return [name for name in names if re.match(r"sklearn\b.*\._[^_]", name)]


def test_only_compat_imports_private_names_of_scikit_learn():
    sources = {str(path.relative_to(PACKAGE)): path.read_text() for path in PACKAGE.rglob("*.py")}
    imports = {name: private_imports(text) for name, text in sources.items() if "sklearn" in text}
    assert {name for name in imports if imports[name]} == {"_utils/compat/sklearn.py"}


def test_only_compat_and_subclasses_use_private_attributes_of_scikit_learn():
    users = {
        str(path.relative_to(PACKAGE))
        for path in PACKAGE.rglob("*.py")
        if PRIVATE_ATTRIBUTE.search(path.read_text().replace("._sklearn_name", ""))
    }
    assert users - SUBCLASSES == {"_utils/compat/sklearn.py"}


# -- functions ------------------------------------------------------------------------------------


def test_check_categorical_features():
    frame = FRAME.astype({"b": "category"}).iloc[:0]
    assert compat.check_categorical_features(frame, "from_dtype").tolist() == [False, True]
    assert compat.check_categorical_features(frame, ["a"]).tolist() == [True, False]
    assert compat.check_categorical_features(frame, None) is None


def test_check_monotonic_cst():
    assert compat.check_monotonic_cst(StandardScaler().fit(FRAME), {"b": -1}).tolist() == [0, -1]


def test_check_partial_fit_first_call():
    model = GaussianNB()
    with pytest.raises(ValueError, match="classes must be passed"):
        compat.check_partial_fit_first_call(model, None)
    compat.check_partial_fit_first_call(model, [2, 1])
    assert model.classes_.tolist() == [1, 2]


def test_the_sizes_of_a_split():
    assert compat.resolve_split_sizes(10, {"train_size": None, "test_size": None}) == (7, 3)
    assert compat.apportion(np.array([8, 2]), 5, random_state=0).tolist() == [4, 1]


def test_safe_indexing():
    assert compat.safe_indexing(FRAME, [4, 1]).index.tolist() == [4, 1]

    class Rows:
        """Like a dask array or a dataset, it is not an array but can be indexed by rows."""

        shape = (6, 2)

        def __getitem__(self, key):
            return "selected"

    assert compat.safe_indexing(Rows(), np.array([1])) == "selected"


def test_validate_params():
    with pytest.raises(ValueError, match="'with_mean' parameter"):
        compat.validate_params(StandardScaler(with_mean="no"))


def test_validate_params_like():
    with pytest.raises(ValueError, match="'alpha' parameter of SGDRegressor"):
        compat.validate_params_like(SGDRegressor(alpha=-1.0), SGDRegressor, {})
    extra = {"alpha": [compat.Interval(Real, 1, None, closed="left")]}
    with pytest.raises(ValueError, match=r"\[1.0, inf\)"):
        compat.validate_params_like(SGDRegressor(alpha=0.5), SGDRegressor, extra)


def test_enable_set_output():
    class Plain(TransformerMixin, BaseEstimator, auto_wrap_output_keys=None):
        def transform(self, X):
            return X

        def get_feature_names_out(self):
            return ["a", "b"]

    assert not hasattr(Plain(), "set_output")
    compat.enable_set_output(Plain)
    assert Plain().set_output(transform="pandas").transform(X) is X


def test_get_output_library():
    assert compat.get_output_library(StandardScaler()) == "default"
    assert compat.get_output_library(StandardScaler().set_output(transform="pandas")) == "pandas"


def test_get_frame_adapters():
    adapters = compat.get_frame_adapters()
    assert {"pandas", "polars"} <= adapters.keys()
    frame = adapters["pandas"].create_container(X[::-1], FRAME[::-1], ["c", "d"])
    assert adapters["pandas"].is_supported_container(frame)
    assert (frame.index[0], frame.columns.tolist()) == (5, ["c", "d"])


def test_default_output():
    scaler = StandardScaler().set_output(transform="pandas").fit(X)
    assert isinstance(compat.with_default_output(scaler).transform(X), np.ndarray)
    with compat.default_output(scaler):
        assert isinstance(scaler.transform(X), np.ndarray)
    assert isinstance(scaler.transform(X), pd.DataFrame)


def test_prepare_vectorizer():
    vectorizer = CountVectorizer(analyzer="char", stop_words=["a"])
    with pytest.warns(UserWarning, match="'stop_words' will not be used"):
        compat.prepare_vectorizer(vectorizer)
    assert vectorizer.fixed_vocabulary_ is False
    with pytest.raises(ValueError, match="ngram_range"):
        compat.prepare_vectorizer(CountVectorizer(ngram_range=(2, 1)))


def test_check_vocabulary():
    compat.check_vocabulary(vectorizer := CountVectorizer(vocabulary=["tea"]))
    assert vectorizer.vocabulary_ == {"tea": 0}
    with pytest.raises(NotFittedError):
        compat.check_vocabulary(CountVectorizer())


def test_tfidf_transformer():
    vectorizer = TfidfVectorizer().fit(["tea"])
    assert isinstance(compat.get_tfidf_transformer(vectorizer), TfidfTransformer)
    compat.set_tfidf_transformer(vectorizer, TfidfTransformer(norm=None).fit([[1]]))
    assert vectorizer.transform(["tea tea"])[0, 0] == 2.0


def test_infer_dimension():
    assert compat.infer_dimension(np.array([50.0, 30.0, 1.2, 1.0, 0.8]), 200) == 2


def test_is_passthrough_scorer():
    assert compat.is_passthrough_scorer(check_scoring(DummyRegressor()))
    assert not compat.is_passthrough_scorer(get_scorer("r2"))


def test_metric_of_a_scorer():
    scorer = get_scorer("neg_mean_squared_error")
    model = DummyRegressor().fit(X, Y)
    assert compat.with_metric(scorer, max_error)(model, X, Y) == -0.5
    assert compat.get_metric(scorer) is mean_squared_error
    assert compat.get_sign(scorer) == -1.0
    assert compat.get_metric_options(check_scoring(model, "f1_macro"))["average"] == "macro"
    assert compat.get_metric(check_scoring(model)) is None
    assert type(scorer) is compat.get_scorer_base()


def test_scorers_of_a_multi_metric_scorer():
    model = DummyRegressor().fit(X, Y)
    scorer = check_scoring(model, ["r2", "neg_max_error"])
    assert compat.with_scorers(scorer, {"only": get_scorer("r2")})(model, X, Y) == {"only": 0.0}
    assert compat.get_scorers(scorer).keys() == {"r2", "neg_max_error"}
    assert compat.get_scorers(get_scorer("r2")) is None


def test_a_search_asks_a_scorer_wrapper_whether_it_takes_weights():
    class Wrapper(compat.ScorerWrapper):
        def __call__(self, *rows, **metadata):
            return float("sample_weight" in metadata)

    weighted = search(scoring=Wrapper(get_scorer("r2"))).fit(X, Y, sample_weight=np.ones(6))
    assert weighted.best_score_ == 1.0


def test_get_search_base():
    assert issubclass(GridSearchCV, compat.get_search_base())


def test_has_callbacks():
    class Callback(FitCallback):
        setup = teardown = lambda self, estimator, context: None
        on_fit_task_begin = on_fit_task_end = lambda self, estimator, context: None

    assert not compat.has_callbacks(search())
    assert compat.has_callbacks(search().set_callbacks(Callback()))


def test_a_search_submits_fit_and_score_with_the_options_that_the_backend_reads(monkeypatch):
    tasks = []

    def record(self, submitted):
        tasks.extend(submitted)
        return [compat.fit_and_score(*rows, **options) for _, rows, options in tasks]

    monkeypatch.setattr("sklearn.utils.parallel.Parallel.__call__", record)
    search().fit(X, Y)
    function, rows, options = tasks[0]
    assert compat.is_fit_and_score(function)
    read = "caller error_score fit_params parameters return_train_score score_params scorer test"
    assert {*read.split(), "train", "verbose"} <= options.keys()
    results = {"fit_error", "fit_time", "n_test_samples", "score_time", "test_scores"}
    assert compat.fit_and_score(*rows, **options).keys() == results


def test_score_fitted():
    model = DummyRegressor().fit(X, Y)
    weights = {"sample_weight": np.ones(6)}
    scorer = get_scorer("neg_mean_squared_error")
    assert compat.score_fitted(model, X, Y, scorer, weights, "raise") == -0.25
    with pytest.warns(UserWarning, match="Scoring failed"):
        assert compat.score_fitted(model, X, Y[1:], scorer, {}, -7.0) == -7.0


# -- what our subclasses override, call and read --------------------------------------------------

# Each hook has its leading parameters, and a call that must reach it.
HOOKS = [
    (ColumnTransformer, "_hstack", "Xs n_samples", lambda: branches().fit(FRAME)),
    (ColumnTransformer, "_record_output_indices", "Xs", lambda: branches().fit(FRAME)),
    (SimpleImputer, "_validate_input", "X in_fit", lambda: SimpleImputer().fit(X)),
    (OneHotEncoder, "_fit", "X", lambda: OneHotEncoder().fit(X)),
    (OrdinalEncoder, "_fit", "X", lambda: OrdinalEncoder().fit(X)),
    (TargetEncoder, "_fit", "X", lambda: TargetEncoder().fit(X, Y)),
    (GridSearchCV, "_check_input_parameters", "X y split_params", lambda: search().fit(X, Y)),
    (GridSearchCV, "_run_search", "evaluate_candidates", lambda: search().fit(X, Y)),
    (GridSearchCV, "_select_best_index", "refit refit_metric results", lambda: search().fit(X, Y)),
]


@pytest.mark.parametrize(
    ("cls", "name", "parameters", "call"), HOOKS, ids=[f"{h[0].__name__}.{h[1]}" for h in HOOKS]
)
def test_scikit_learn_calls_the_hook(cls, name, parameters, call, monkeypatch):
    def hook(*args, **kwargs):
        raise InterruptedError

    assert parameter_names(getattr(cls, name)).startswith(parameters)
    monkeypatch.setattr(cls, name, hook)
    with pytest.raises(InterruptedError):
        call()


METHODS = {
    "compose.ColumnTransformer._iter": "fitted column_as_labels skip_drop skip_empty_columns",
    "compose.ColumnTransformer._update_fitted_transformers": "transformers",
    "compose.ColumnTransformer._validate_column_callables": "X",
    "compose.ColumnTransformer._validate_remainder": "X",
    "compose.ColumnTransformer._validate_transformers": "",
    "preprocessing.OneHotEncoder._check_X": "X ensure_all_finite",
    "preprocessing.OneHotEncoder._fit_infrequent_category_mapping": (
        "n_samples category_counts missing_indices"
    ),
}


@pytest.mark.parametrize("path", METHODS)
def test_a_method_that_a_subclass_calls_has_its_parameters(path):
    module, cls, name = path.split(".")
    method = getattr(getattr(import_module(f"sklearn.{module}"), cls), name)
    assert parameter_names(method) == METHODS[path]


def test_column_transformer_iter_and_transformer_to_input_indices():
    fitted = branches().fit(FRAME)
    ((name, step, columns, weight),) = fitted._iter(True, False, True, True)
    assert (name, type(step), columns, weight) == ("scale", StandardScaler, ["b"], None)
    assert fitted._transformer_to_input_indices["scale"] == [1]


def test_imputer_fit_dtype():
    assert SimpleImputer().fit(X.astype(np.float32))._fit_dtype == np.float32


def test_encoder_n_features_outs_and_infrequent_enabled():
    encoder = OneHotEncoder(max_categories=3).fit(X)
    assert (encoder._n_features_outs, encoder._infrequent_enabled) == ([3, 3], True)


def test_encoder_fit_and_transform_results():
    encoder = TargetEncoder()
    options = {"ensure_all_finite": "allow-nan"}
    fitted = encoder._fit(
        [[1.0], [np.nan]], return_and_ignore_missing_for_infrequent=True, **options
    )
    assert fitted["missing_indices"] == {0: 1}
    codes, is_known = encoder._transform([[np.nan], [5.0]], handle_unknown="ignore", **options)
    assert (codes[0, 0], is_known.tolist()) == (1, [[True], [False]])
    assert codes[1, 0] in (0, -1)  # An unknown category has the code -1 since version 1.10.


def test_n_features_out_names_the_output():
    class Model(ClassNamePrefixFeaturesOutMixin, BaseEstimator):
        _n_features_out = 2

        def fit(self, X):
            return self

    assert Model().get_feature_names_out().tolist() == ["model0", "model1"]


def test_a_search_may_replace_checked_cv_orig_and_add_results():
    class Search(GridSearchCV):
        def _check_input_parameters(self, X, y, split_params):
            assert self._checked_cv_orig.get_n_splits() == 2
            self._checked_cv_orig = KFold(3)

        def _run_search(self, evaluate_candidates):
            evaluate_candidates([{}], self._checked_cv_orig, {"iter": [7]})

    fitted = Search(DummyRegressor(), {}, cv=2).fit(X, Y)
    assert (fitted.n_splits_, list(fitted.cv_results_["iter"])) == (3, [7])


# -- calibration, thresholds and transformed targets ----------------------------------------------


def test_calibration_parts():
    for name, module in compat.CALIBRATION_PARTS.items():
        assert hasattr(import_module(module), name)


def test_calibrates_probabilities():
    model = CalibratedClassifierCV(LogisticRegression(), method="isotonic", cv=2)
    model.fit([[-1.0], [1.0]] * 4, [0, 1] * 4)
    lowest_response = model.calibrated_classifiers_[0].calibrators[0].X_min_
    assert (lowest_response > 0.0) == compat.calibrates_probabilities()


def test_target_ndim_attribute():
    assert vars(TransformedTargetRegressor().fit(X, Y))[compat.TARGET_NDIM_ATTRIBUTE] == 1


def test_build_interpolation():
    isotonic = IsotonicRegression().fit([0.0, 2.0], [0.0, 1.0])
    del isotonic.f_
    compat.build_interpolation(isotonic)
    assert isotonic.predict([1.0]) == 0.5


def test_set_tuned_pos_label():
    tuned = TunedThresholdClassifierCV(GaussianNB(), cv="prefit", refit=False, thresholds=2)
    tuned.estimator.fit(X, Y)
    tuned.fit(X, Y).best_threshold_ = 0.0
    compat.set_tuned_pos_label(tuned, 0)
    assert compat.get_tuned_pos_label(tuned) == 0
    assert not tuned.predict(X).any()


def test_get_requests():
    with config_context(enable_metadata_routing=True):
        weighted = StandardScaler().set_fit_request(sample_weight=True)
    scalers = [StandardScaler(), StandardScaler().set_output(transform="pandas"), weighted]
    assert len({tuple(compat.get_requests(scaler)) for scaler in scalers}) == 3
    assert compat.get_requests(weighted) == compat.get_requests(clone(weighted))

"""The private parts of scikit-learn that this package needs, under names of our own.

Subclasses of its estimators also use their hooks and private members. The tests are in
``tests/_utils/compat/test_sklearn.py``. Subpackages other than `sklearn.utils` are slow to import,
so they are imported on first use.
"""

from __future__ import annotations

import inspect
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from copy import copy
from traceback import walk_stack
from typing import Any, TypeVar

import sklearn
from numpy.typing import ArrayLike, NDArray
from sklearn.base import BaseEstimator

from dask_dml._utils.compat.versions import internals_of

with internals_of("scikit-learn"):
    from sklearn.utils import _param_validation, _safe_indexing, _set_output, multiclass, validation

    Interval = _param_validation.Interval
    check_categorical_features = validation._check_categorical_features
    check_monotonic_cst = validation._check_monotonic_cst
    check_partial_fit_first_call = multiclass._check_partial_fit_first_call
    safe_indexing = _safe_indexing


T = TypeVar("T")

# -- validation and indexing ----------------------------------------------------------------------


def validate_params(estimator: BaseEstimator) -> None:
    """Validate the parameters of a scikit-learn estimator, as its own `fit` would."""
    estimator._validate_params()


def validate_params_like(
    estimator: BaseEstimator, template: type[BaseEstimator], extra: Mapping[str, Any]
) -> None:
    """Validate parameters by the constraints of the class ``template``, updated with ``extra``."""
    _param_validation.validate_parameter_constraints(
        template._parameter_constraints | extra,
        estimator.get_params(deep=False),
        type(estimator).__name__,
    )


# -- set_output -----------------------------------------------------------------------------------


def enable_set_output(cls: type[BaseEstimator]) -> None:
    """Enable `set_output` on a class, but skip scikit-learn's wrapper around `transform`.

    That wrapper would compute lazy data.
    """
    cls._sklearn_auto_wrap_output_keys = {"transform"}


def get_output_library(transformer: BaseEstimator) -> str:
    """Return the DataFrame library chosen with `set_output` or `set_config`, or "default"."""
    return str(_set_output._get_output_config("transform", transformer)["dense"])


def get_requests(estimator: BaseEstimator) -> list[str]:
    """Describe what `set_output`, `set_fit_request` and the like have set on an estimator."""
    return [
        str(vars(estimator).get(name)) for name in ("_sklearn_output_config", "_metadata_request")
    ]


def get_frame_adapters() -> Mapping[str, Any]:
    """Return scikit-learn's `set_output` adapters, keyed by library name, such as "pandas"."""
    adapters: Mapping[str, Any] = _set_output.ADAPTERS_MANAGER.adapters
    return adapters


def with_default_output(transformer: T) -> T:
    """Return a shallow copy of a transformer that ignores `set_output` and `set_config`."""
    plain = copy(transformer)
    vars(plain)["_sklearn_output_config"] = {"transform": "default"}
    return plain


@contextmanager
def default_output(transformer: BaseEstimator) -> Iterator[None]:
    """Make a transformer ignore `set_output` and `set_config` temporarily."""
    config = vars(transformer).get("_sklearn_output_config")
    transformer._sklearn_output_config = {"transform": "default"}
    try:
        yield
    finally:
        del transformer._sklearn_output_config
        if config is not None:
            transformer._sklearn_output_config = config


# -- text and decomposition -----------------------------------------------------------------------


def prepare_vectorizer(vectorizer: BaseEstimator) -> None:
    """Run the first steps of `CountVectorizer.fit`: validate, and set `fixed_vocabulary_`."""
    validate_params(vectorizer)
    vectorizer._validate_ngram_range()
    vectorizer._validate_vocabulary()
    vectorizer._warn_for_unused_params()


def check_vocabulary(vectorizer: BaseEstimator) -> None:
    """Set `vocabulary_` from the `vocabulary` parameter; raise NotFittedError if both are unset."""
    vectorizer._check_vocabulary()


def set_tfidf_transformer(vectorizer: BaseEstimator, transformer: BaseEstimator) -> None:
    """Validate a `TfidfVectorizer`, and give it the transformer that weights its counts."""
    vectorizer._check_params()
    vectorizer._tfidf = transformer


def get_tfidf_transformer(vectorizer: BaseEstimator) -> BaseEstimator:
    """Return the transformer that weights the counts of a `TfidfVectorizer`."""
    return vectorizer._tfidf


def infer_dimension(variances: ArrayLike, n_samples: int) -> int:
    """Return the number of principal components that ``PCA(n_components="mle")`` keeps."""
    with internals_of("scikit-learn"):
        from sklearn.decomposition._pca import _infer_dimension

    return int(_infer_dimension(variances, n_samples))


# -- scorers --------------------------------------------------------------------------------------


def is_passthrough_scorer(scorer: object) -> bool:
    """Return whether a scorer calls the estimator's `score`, as for ``scoring=None``."""
    with internals_of("scikit-learn"):
        from sklearn.metrics._scorer import _PassthroughScorer

    return type(scorer) is _PassthroughScorer


def get_metric(scorer: Any) -> Callable[..., Any] | None:
    """Return the metric of a scorer from `make_scorer`, or None for any other scorer."""
    with internals_of("scikit-learn"):
        from sklearn.metrics._scorer import _Scorer

    if not isinstance(scorer, _Scorer):
        return None
    # A subclass from another package may compute its score in any way.
    is_known_class = type(scorer) is _Scorer or type(scorer).__module__.startswith("dask_dml.")
    return scorer._score_func if is_known_class else None


def get_metric_options(scorer: Any) -> dict[str, Any]:
    """Return the keyword arguments that a scorer from `make_scorer` gives its metric."""
    return dict(scorer._kwargs)


def get_sign(scorer: Any) -> float:
    """Return -1 if a scorer from `make_scorer` negates its metric, and otherwise 1."""
    return float(scorer._sign)


def get_scorer_base() -> Any:
    """Return the class of the scorers from `make_scorer`, whose hook is `_score`."""
    with internals_of("scikit-learn"):
        from sklearn.metrics._scorer import _Scorer

    return _Scorer


def with_metric(scorer: Any, metric: Callable[..., Any]) -> Any:
    """Return a copy of a scorer from `make_scorer` that computes another metric."""
    scorer = copy(scorer)
    scorer._score_func = metric
    return scorer


def get_scorers(scorer: Any) -> dict[str, Any] | None:
    """Return the named scorers of a multi-metric scorer, or None for any other scorer."""
    with internals_of("scikit-learn"):
        from sklearn.metrics._scorer import _MultimetricScorer

    return scorer._scorers if type(scorer) is _MultimetricScorer else None


def with_scorers(scorer: Any, scorers: dict[str, Any]) -> Any:
    """Return a copy of a multi-metric scorer with its scorers replaced by ``scorers``."""
    scorer = copy(scorer)
    scorer._scorers = scorers
    return scorer


def with_errors_raised(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments that `fit_and_score` would have got with ``error_score="raise"``."""
    scorer = options["scorer"]
    if get_scorers(scorer) is not None:
        scorer = copy(scorer)
        scorer._raise_exc = True
    return {**options, "scorer": scorer, "error_score": "raise"}


class ScorerWrapper:
    """Base class for scorer wrappers, which accept sample weights if the wrapped scorer does."""

    def __init__(self, scorer: Any) -> None:
        self.scorer = scorer

    def _accept_sample_weight(self) -> bool:
        if hasattr(self.scorer, "_accept_sample_weight"):
            return bool(self.scorer._accept_sample_weight())
        return "sample_weight" in inspect.signature(self.scorer).parameters


# -- splits ----------------------------------------------------------------------------------------


def resolve_split_sizes(
    n_rows: int, sizes: Mapping[str, float | None], default_test_size: float = 0.25
) -> tuple[int, int]:
    """Validate "train_size" and "test_size", and return them as numbers of rows."""
    with internals_of("scikit-learn"):
        from sklearn.model_selection._split import _validate_shuffle_split

    n_train, n_test = _validate_shuffle_split(n_rows, **sizes, default_test_size=default_test_size)
    return n_train, n_test


def apportion(class_sizes: NDArray[Any], n_rows: int, random_state: object) -> NDArray[Any]:
    """Divide the rows of a set among the classes, as a stratified split does."""
    with internals_of("scikit-learn"):
        from sklearn.utils.extmath import _approximate_mode

    shares: NDArray[Any] = _approximate_mode(class_sizes, n_rows, random_state)
    return shares


# -- searches -------------------------------------------------------------------------------------


def get_search_base() -> Any:
    """Return `BaseSearchCV`, the abstract base class of the hyperparameter searches."""
    with internals_of("scikit-learn"):
        from sklearn.model_selection._search import BaseSearchCV

    return BaseSearchCV


def has_callbacks(estimator: BaseEstimator) -> bool:
    """Return whether an estimator was given callbacks with scikit-learn's `set_callbacks`."""
    return bool(getattr(estimator, "_skl_callbacks", None))


def is_fit_and_score(task: object) -> bool:
    """Return whether a function that was submitted to joblib fits and scores one candidate."""
    with internals_of("scikit-learn"):
        from sklearn.model_selection._validation import _fit_and_score

    return getattr(task, "function", None) is _fit_and_score


def fit_and_score(
    estimator: BaseEstimator, X: object, y: object, **options: object
) -> dict[str, Any]:
    """Fit and score one candidate on one split; ``options`` go to `_fit_and_score`."""
    with internals_of("scikit-learn"):
        from sklearn.model_selection._validation import _fit_and_score

    return dict(_fit_and_score(estimator, X, y, **options))


def is_cross_validating() -> bool:
    """Whether scikit-learn is fitting or scoring a fold in this thread. Only the stack tells."""
    modules = (frame.f_globals.get("__name__") for frame, _ in walk_stack(sys._getframe(1)))
    return "sklearn.model_selection._validation" in modules


def score_fitted(
    estimator: BaseEstimator,
    X: object,
    y: object,
    scorer: Any,
    params: Mapping[str, Any],
    error_score: float | str,
) -> Any:
    """Score a fitted estimator as a search does, with ``error_score`` if the scorer fails."""
    with internals_of("scikit-learn"):
        from sklearn.model_selection._validation import _score

    return _score(estimator, X, y, scorer, params, error_score)


# -- calibration, thresholds and transformed targets ----------------------------------------------

# The classes in `CalibratedClassifierCV.calibrated_classifiers_`, with their modules.
CALIBRATION_PARTS = {
    "_CalibratedClassifier": "sklearn.calibration",
    "_SigmoidCalibration": "sklearn.calibration",
    "_TemperatureScaling": "sklearn.calibration",
    "IsotonicRegression": "sklearn.isotonic",
}
# Where `TransformedTargetRegressor` keeps the number of dimensions of its target.
TARGET_NDIM_ATTRIBUTE = "_training_dim"


def calibrates_probabilities() -> bool:
    """Whether calibration prefers `predict_proba` to `decision_function`, as it does since 1.10."""
    major, minor = map(int, sklearn.__version__.split(".")[:2])
    return (major, minor) >= (1, 10)


def is_called_by_calibration() -> bool:
    """Whether a method of `CalibratedClassifierCV` is on the stack, which is its only trace."""
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
    return any(frame.f_code.co_qualname.startswith("CalibratedClassifierCV.") for frame in frames)


def build_interpolation(isotonic: BaseEstimator) -> None:
    """Set `f_` of an `IsotonicRegression` from its thresholds."""
    isotonic._build_f(isotonic.X_thresholds_, isotonic.y_thresholds_)


def get_tuned_pos_label(classifier: BaseEstimator) -> Any:
    """Return the ``pos_label`` of a fitted `TunedThresholdClassifierCV`'s scorer, or None."""
    return classifier._curve_scorer._get_pos_label()


def set_tuned_pos_label(classifier: BaseEstimator, pos_label: object) -> None:
    """Give a `TunedThresholdClassifierCV` the scorer that `predict` asks for the positive class."""
    from sklearn.metrics import make_scorer, recall_score

    # The metric is never called, since a new fit replaces this scorer.
    classifier._curve_scorer = make_scorer(recall_score, pos_label=pos_label)

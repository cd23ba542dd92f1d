"""What a fitted model's predictions mean: probabilities of which class, means or quantiles."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy.special import expit, softmax
from sklearn.base import BaseEstimator, is_classifier
from sklearn.model_selection import TunedThresholdClassifierCV
from sklearn.utils.validation import check_is_fitted

from dask_dml._utils.compat.sklearn import get_tuned_pos_label
from dask_dml._utils.compat.stdlib import filtering_warnings
from dask_dml._utils.pipelines import is_wrapper
from dask_dml._utils.typing import Array
from dask_dml.metrics._labels import Label, check_pos_label, get_positive_index, infer_pos_label
from dask_dml.metrics._nested_models import iter_layers, split_model

# These names are those of this package, scikit-learn, LightGBM and XGBoost.
_LOSS_PARAMETERS = ("loss", "objective", "criterion", "strategy")
_LOSSES_BY_CLASS = {
    "GammaRegressor": "gamma",
    "PoissonRegressor": "poisson",
    "QuantileRegressor": "quantile",
    "TweedieRegressor": "tweedie",
}
_MEDIAN_LOSSES = ("absolute_error", "absoluteerror", "l1", "mae", "median", "regression_l1")
_QUANTILE_LOSSES = ("quantile", "quantileerror")
_LIGHTGBM_QUANTILE = 0.9
_LIGHTGBM_POWER = 1.5


@dataclass(frozen=True)
class Threshold:
    """A binary classifier predicts the class ``index`` if its score reaches ``value``."""

    value: float
    index: int
    is_probability: bool  # or else a value of the decision function


@dataclass(frozen=True)
class Outputs:
    """What a model's raw predictions mean. ``classes`` is None for a regressor."""

    classes: NDArray[Any] | None = None
    has_probabilities: bool = False
    positive_index: int = 1
    is_positive_open: bool = False  # whether nothing says which of two classes is the positive one
    has_class_weights: bool = False  # If so, the probabilities are not meant to be frequencies.
    threshold: Threshold | None = None  # None if the class with the highest score is predicted
    quantile: float | None = None  # None if a regressor predicts the mean
    variance_power: float = 0.0  # the variance of the target is proportional to mean ** power
    # If there are any, the regressor predicts the mean of the transformed target.
    target_transformers: tuple[BaseEstimator, ...] = ()

    @property
    def pos_label(self) -> Label | None:
        """The positive class of a binary classifier, and None for other models."""
        if self.classes is None or len(self.classes) != 2:
            return None
        label: Label = self.classes.tolist()[self.positive_index]
        return label

    def with_positive(self, pos_label: Label | None) -> Outputs:
        """Choose the positive class. Without ``pos_label``, the labels may say which it is."""
        check_pos_label(self.classes, pos_label)
        if self.classes is None or len(self.classes) != 2:
            return self
        label = infer_pos_label(self.classes) if pos_label is None else pos_label
        index = get_positive_index(self.classes, label)
        return replace(self, positive_index=index, is_positive_open=label is None)

    def orient(self, scores: Array) -> Array:
        """Convert binary scores, which refer to the last class, to scores of the positive class."""
        return scores if self.positive_index == 1 else -scores

    def convert(self, scores: Array) -> Array:
        """Convert raw predictions to probabilities; a regressor's predictions are only reshaped.

        The result has shape (n, K). For binary classification, K is 1 and the column refers to the
        positive class. If the classifier has no `predict_proba`, the predicted class gets 1 and the
        others get 0.
        """
        if self.classes is None:
            return scores.reshape(len(scores), -1)
        is_binary = scores.ndim == 1
        probabilities = np.zeros(scores.shape)
        if self.has_probabilities:
            probabilities[:] = expit(self.orient(scores)) if is_binary else softmax(scores, axis=1)
        elif is_binary:
            probabilities[:] = self.classify(scores) == self.positive_index
        else:
            probabilities[np.arange(len(scores)), self.classify(scores)] = 1.0
        return probabilities[:, None] if is_binary else probabilities

    def classify(self, scores: Array) -> NDArray[np.intp]:
        """Return the indices of the classes that a classifier without probabilities predicts."""
        if self.threshold is None or scores.ndim > 1:
            return _locate_top_scores(scores)
        class_index = self.threshold.index
        class_scores = scores if class_index == 1 else -scores
        return np.where(class_scores >= self.threshold.value, class_index, 1 - class_index)


def compute_class_indices(
    classes: NDArray[Any], scores: Array, predicted_labels: NDArray[Any] | None = None
) -> NDArray[np.intp]:
    """Return the index in ``classes`` of each sample's predicted class.

    The prediction is taken from ``predicted_labels`` if given, and from the highest score if not.
    """
    if predicted_labels is not None:
        return np.searchsorted(classes, np.ravel(predicted_labels))
    return _locate_top_scores(scores)


def _locate_top_scores(scores: Array) -> NDArray[np.intp]:
    return (scores > 0.0).astype(np.intp) if scores.ndim == 1 else scores.argmax(axis=1)


def describe_outputs(model: BaseEstimator, pos_label: Label | None = None) -> Outputs:
    """Describe the predictions of a fitted model; raise ValueError for an invalid ``pos_label``."""
    _, predictor, threshold_classifier = split_model(model)
    if not is_classifier(predictor):
        check_pos_label(None, pos_label)
        return _describe_regressor(predictor)
    if not hasattr(predictor, "classes_"):
        check_is_fitted(predictor)
    classes = predictor.classes_
    threshold = None
    if threshold_classifier is not None:
        threshold, threshold_label = _read_threshold(threshold_classifier)
        if pos_label is None:
            pos_label = threshold_label
    return Outputs(
        classes=classes,
        has_probabilities=hasattr(predictor, "predict_proba"),
        has_class_weights=getattr(predictor, "class_weight", None) is not None,
        threshold=threshold,
    ).with_positive(pos_label)


def get_threshold_and_label(classifier: BaseEstimator) -> tuple[float | None, Label | None]:
    """Return the threshold of a fixed or tuned threshold classifier, and its ``pos_label``.

    The threshold is None for "auto", and the label is None unless the user has chosen one.
    """
    if isinstance(classifier, TunedThresholdClassifierCV):
        return classifier.best_threshold_, get_tuned_pos_label(classifier)
    threshold = None if classifier.threshold == "auto" else classifier.threshold
    return threshold, classifier.pos_label


def _read_threshold(classifier: BaseEstimator) -> tuple[Threshold, Label | None]:
    """Return a classifier's threshold, and its positive class if the user has chosen one."""
    has_probabilities = hasattr(classifier, "predict_proba")
    is_probability = has_probabilities and classifier.response_method != "decision_function"
    value, pos_label = get_threshold_and_label(classifier)
    if value is None:
        value = 0.5 if is_probability else 0.0
    index = get_positive_index(classifier.classes_, pos_label)
    return Threshold(float(value), index, is_probability), pos_label


def _describe_regressor(model: BaseEstimator) -> Outputs:
    """Infer from a regressor's loss whether it predicts a quantile or the mean."""
    if is_wrapper(model):
        check_is_fitted(model)
    # The only wrapper of a regressor that `split_model` leaves is `TransformedTargetRegressor`.
    *wrappers, regressor = (layer.predictor for layer in iter_layers(model))
    transformers = tuple(wrapper.transformer_ for wrapper in wrappers)
    parameters = regressor.get_params(deep=False) if hasattr(regressor, "get_params") else {}
    loss = _get_loss_name(regressor, parameters)
    if loss in _MEDIAN_LOSSES:
        return Outputs(quantile=0.5)
    if loss in _QUANTILE_LOSSES:
        return Outputs(quantile=_read_quantile(parameters, transformers))
    power = {"poisson": 1.0, "gamma": 2.0}.get(loss, 0.0)
    if loss == "tweedie":
        power = _get_first(parameters, ("power", "tweedie_variance_power"), _LIGHTGBM_POWER)
    return Outputs(variance_power=max(power, 0.0), target_transformers=transformers)


def _read_quantile(parameters: dict[str, Any], transformers: tuple[BaseEstimator, ...]) -> float:
    """Return which quantile of the untransformed target a quantile regressor predicts."""
    names = ("quantile", "quantile_alpha", "alpha")
    quantile = float(np.squeeze(_get_first(parameters, names, _LIGHTGBM_QUANTILE)))
    # A decreasing transformation of the target turns the quantile q into 1 - q.
    n_decreasing = sum(map(_is_decreasing, transformers))
    is_reversed = n_decreasing % 2 == 1
    return 1.0 - quantile if is_reversed else quantile


def _get_loss_name(regressor: BaseEstimator, parameters: dict[str, Any]) -> str:
    """Return the name of the loss that a regressor minimizes, or "" if it is unknown."""
    for base in type(regressor).__mro__:
        if base.__name__ in _LOSSES_BY_CLASS:
            return _LOSSES_BY_CLASS[base.__name__]
    if "estimator" in parameters:  # The loss of a meta-estimator such as RANSAC is not the model's.
        return ""
    loss = _get_first(parameters, _LOSS_PARAMETERS, "")
    # XGBoost's names have a prefix, as in "reg:gamma".
    return loss.rpartition(":")[2] if isinstance(loss, str) else ""


def _get_first(parameters: dict[str, Any], names: tuple[str, ...], default: object) -> Any:
    """Return the first of the named parameters that is set."""
    return next((parameters[name] for name in names if parameters.get(name) is not None), default)


def _is_decreasing(transformer: BaseEstimator) -> bool:
    """Whether a transformation of the target, such as 1 / y, reverses the order of its values."""
    probes = np.tile([[0.25], [0.75]], getattr(transformer, "n_features_in_", 1))
    with filtering_warnings("ignore"):  # The probes may be outside its domain.
        low, high = np.asarray(transformer.inverse_transform(probes)).reshape(2, -1)[:, 0]
    return bool(high < low)

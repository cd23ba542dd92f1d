"""A fitted pipeline as a graph, including scikit-learn's meta-estimators around its model."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import reduce
from operator import add

import numpy as np
import scipy.special
import sklearn.preprocessing
from sklearn.base import BaseEstimator
from sklearn.calibration import CalibratedClassifierCV
from sklearn.compose import TransformedTargetRegressor
from sklearn.frozen import FrozenEstimator
from sklearn.isotonic import IsotonicRegression
from sklearn.model_selection import FixedThresholdClassifier, TunedThresholdClassifierCV
from sklearn.preprocessing import FunctionTransformer

from dask_dml import preprocessing
from dask_dml._data.inputs.raw_input import get_raw_columns
from dask_dml._data.values.names import default_names
from dask_dml._tools.export.expressions import (
    Expression,
    Graph,
    GraphOutputs,
    argmax,
    clip,
    constant,
    exp,
    if_less,
    if_missing,
    log,
    sigmoid,
    softmax,
    step_function,
)
from dask_dml._tools.export.features import CannotExportError, InputColumn, RawTable, StepFeatures
from dask_dml._tools.export.models import one_versus_rest, translate_model
from dask_dml._tools.export.transformers import blaming, transform
from dask_dml._tools.export.vectorizer import translate_raw_columns
from dask_dml._utils.compat.sklearn import TARGET_NDIM_ATTRIBUTE, calibrates_probabilities
from dask_dml._utils.pipelines import (
    check_can_predict,
    flatten_pipeline,
    get_wrapped,
    is_identity,
    iter_steps,
)
from dask_dml.metrics._outputs import get_threshold_and_label
from dask_dml.wrappers import ParallelPostFit

# Before it takes logarithms of probabilities, calibration adds the first of these in scikit-learn
# 1.9, and clips at the second in later versions.
_TEMPERATURE_EPSILON = 1e-12
_MIN_PROBABILITY = float(np.finfo(np.float64).eps)
_TIE_TOLERANCE = 1e-13


def translate_pipeline(pipeline: BaseEstimator) -> Graph:
    """Return the graph of a fitted estimator, pipeline or search."""
    names = list_columns(pipeline)
    table = RawTable()
    outputs = _translate(
        pipeline, StepFeatures(table, [InputColumn(table, name) for name in names])
    )
    # The translation has added to `table.inputs` only the columns that it reads.
    return Graph([table.inputs[name] for name in names if name in table.inputs], outputs)


def list_columns(pipeline: BaseEstimator) -> list[str]:
    """Return the names of all columns that a pipeline was fitted on, or else x0, x1 and so on."""
    first = _list_steps(pipeline)[0]
    if wrapped := get_wrapped(first):
        return list_columns(wrapped[0])
    if isinstance(first, preprocessing.TableVectorizer):
        return [choice.column for choice in first._choices]
    if (raw := get_raw_columns(first)) is not None:
        return list(raw.names)
    # A step that has neither attribute, such as a text vectorizer, is refused later.
    unnamed = list(default_names(getattr(first, "n_features_in_", 0)))
    return list(map(str, getattr(first, "feature_names_in_", unnamed)))


def _list_steps(pipeline: BaseEstimator) -> list[BaseEstimator]:
    """List the fitted steps that have an effect on the predictions.

    If all steps are identities, they are returned, so that the list does not become empty.
    """
    steps = []
    for step in iter_steps(pipeline):
        if not isinstance(step, BaseEstimator):
            raise TypeError(
                f"export takes a fitted estimator or pipeline, but found {step!r:.60}: for a saved "
                "model, pass dask_dml.load_model(path)"
            )
        if type(step) in (FrozenEstimator, ParallelPostFit):
            steps += _list_steps(step.estimator)
        else:
            check_can_predict(step)
            steps.append(step)
    effective = [step for step in steps if not is_identity(step)]
    return effective or steps


def _translate(pipeline: BaseEstimator, features: StepFeatures) -> GraphOutputs:
    *transformers, model = _list_steps(pipeline)
    features = translate_raw_columns(transformers[0] if transformers else model, features)
    for step in transformers:
        features = transform(step, features)
    translate = _META_ESTIMATORS.get(type(model), translate_model)
    with blaming(model):
        return translate(model, features)


# -- calibration ----------------------------------------------------------------------------------


def _translate_calibrated(model: CalibratedClassifierCV, features: StepFeatures) -> GraphOutputs:
    """Average the calibrated probabilities of the classifiers of all folds."""
    by_fold = []
    for fold in model.calibrated_classifiers_:
        outputs = _translate(fold.estimator, features)
        if len(fold.estimator.classes_) != len(model.classes_):
            raise CannotExportError(
                "one of its classifiers was fitted on other classes than it was calibrated on: "
                "fit again with stratified splits"
            )
        responses = _compute_responses(outputs, fold.method)
        if fold.method == "temperature":
            by_fold.append(_scale_temperature(float(fold.calibrators[0].beta_), responses))
        else:
            by_fold.append(one_versus_rest(list(map(_calibrate, fold.calibrators, responses))))
    by_class = zip(*by_fold, strict=True)
    probabilities = [reduce(add, terms) / len(by_fold) for terms in by_class]
    return GraphOutputs([argmax(probabilities)], labels=model.classes_, probabilities=probabilities)


def _compute_responses(outputs: GraphOutputs, method: str) -> Sequence[Expression]:
    """Return what the installed scikit-learn gives to the calibrators of a classifier."""
    if calibrates_probabilities():
        return _compute_responses_since_1_10(outputs, method)
    if outputs.scores:
        return outputs.scores
    if method in ("isotonic", "sigmoid"):
        is_binary = len(outputs.probabilities) == 2
        return outputs.probabilities[1:] if is_binary else outputs.probabilities
    return [log(p + _TEMPERATURE_EPSILON) for p in outputs.probabilities]


def _compute_responses_since_1_10(outputs: GraphOutputs, method: str) -> Sequence[Expression]:
    """Prefer probabilities: as log-odds for the sigmoid, and logarithms for temperature scaling."""
    if not outputs.probabilities:
        return outputs.scores
    is_binary = len(outputs.probabilities) == 2
    probabilities = outputs.probabilities[1:] if is_binary else outputs.probabilities
    if method == "isotonic":
        return probabilities
    clipped = [clip(p, _MIN_PROBABILITY, 1.0 - _MIN_PROBABILITY) for p in probabilities]
    if method == "sigmoid":
        return [log(p / (constant(1.0) - p)) for p in clipped]
    if is_binary:
        clipped.insert(0, constant(1.0) - clipped[0])
    return [log(p) for p in clipped]


def _calibrate(calibrator: BaseEstimator, response: Expression) -> Expression:
    """Apply Platt's sigmoid, or interpolate linearly between the knots of an isotonic fit."""
    if not isinstance(calibrator, IsotonicRegression):
        return sigmoid((response * calibrator.a_ + calibrator.b_) * -1.0)
    knots = calibrator.X_thresholds_
    heights = calibrator.y_thresholds_
    slopes = [*(np.diff(heights) / np.diff(knots)), 0.0]  # The 0 is for x at the last knot.
    x = clip(response, knots[0], knots[-1])
    # Each step function looks up a value of the segment that x lies in.
    segment_slope = step_function(x, knots[1:], slopes)
    left_knot = step_function(x, knots[1:], knots)
    left_height = step_function(x, knots[1:], heights)
    return segment_slope * (x - left_knot) + left_height


def _scale_temperature(
    inverse_temperature: float, logits: Sequence[Expression]
) -> list[Expression]:
    if len(logits) == 1:
        logits = [logits[0] * -1.0, logits[0]]
    return softmax([logit * inverse_temperature for logit in logits])


# -- decision thresholds --------------------------------------------------------------------------


def _translate_threshold(model: BaseEstimator, features: StepFeatures) -> GraphOutputs:
    """Translate a binary classifier, and replace its prediction by a test against the threshold."""
    threshold, pos_label = get_threshold_and_label(model)
    (classifier,) = get_wrapped(model)
    outputs = _translate(classifier, features)
    is_tuned = isinstance(model, TunedThresholdClassifierCV)
    if threshold is not None and is_tuned and not outputs.is_exact:
        # A tuned threshold may equal the score of many rows. Lowering it slightly keeps them
        # positive, even if a runtime rounds their score differently.
        threshold = threshold - _TIE_TOLERANCE * abs(threshold)
    classes = classifier.classes_.tolist()
    if len(classes) != 2 or pos_label not in (None, *classes):
        raise CannotExportError(
            f"it has pos_label={pos_label!r} and the classes {classes!r:.80}: give it a binary "
            "classifier, and one of the two classes"
        )
    positive_index = 1 if pos_label is None else classes.index(pos_label)
    if outputs.probabilities and model.response_method != "decision_function":
        response = outputs.probabilities[positive_index]
        default_cutoff = 0.5
    elif outputs.scores and model.response_method != "predict_proba":
        response = outputs.scores[0] if positive_index == 1 else outputs.scores[0] * -1.0
        default_cutoff = 0.0
    else:
        raise CannotExportError(
            f"its estimator has no {model.response_method}: use response_method='auto'"
        )
    cutoff = default_cutoff if threshold is None else float(threshold)
    index = if_less(response, cutoff, then=1 - positive_index, otherwise=positive_index)
    return replace(outputs, predictions=[if_missing(response, math.nan, index)])


# -- transformed targets --------------------------------------------------------------------------

_INVERSE_FUNCTIONS: dict[object, Callable[[Expression], Expression]] = {
    None: lambda x: x,
    np.exp: exp,
    np.expm1: lambda x: exp(x) - 1.0,
    np.exp2: lambda x: exp(x * math.log(2.0)),
    scipy.special.exp10: lambda x: exp(x * math.log(10.0)),
}


def _translate_transformed_target(
    model: TransformedTargetRegressor, features: StepFeatures
) -> GraphOutputs:
    targets = _translate(model.regressor_, features).predictions
    for step in reversed(flatten_pipeline(model.transformer_)):
        restored = _inverse_transform(step, targets)
        if restored is None:
            argument = "inverse_func" if model.transformer is None else "transformer"
            raise CannotExportError(
                f"{argument}={getattr(model, argument)!r:.80} has no translation: use a scaler, or "
                "a logarithm such as func=np.log1p, inverse_func=np.expm1"
            )
        targets = restored
    return GraphOutputs(targets, is_matrix=getattr(model, TARGET_NDIM_ATTRIBUTE) == 2)


def _inverse_transform(
    step: BaseEstimator, targets: Sequence[Expression]
) -> list[Expression] | None:
    """Undo a transformation of the target, or return None if it is not supported."""
    if type(step) is FunctionTransformer:
        inverse = _INVERSE_FUNCTIONS.get(step.inverse_func)
        return None if inverse is None or step.inv_kw_args else list(map(inverse, targets))
    if type(step) in (preprocessing.StandardScaler, sklearn.preprocessing.StandardScaler):
        scales = step.scale_ if step.with_std else 1.0
        shifts = step.mean_ if step.with_mean else 0.0
    elif type(step) in (preprocessing.RobustScaler, sklearn.preprocessing.RobustScaler):
        scales = step.scale_ if step.with_scaling else 1.0
        shifts = step.center_ if step.with_centering else 0.0
    elif type(step) in (preprocessing.MinMaxScaler, sklearn.preprocessing.MinMaxScaler):
        scales = 1.0 / step.scale_.astype(np.float64)
        shifts = -step.min_ * scales
    else:
        return None
    scales = np.broadcast_to(scales, len(targets))
    shifts = np.broadcast_to(shifts, len(targets))
    return [x * scales[k] + shifts[k] for k, x in enumerate(targets)]


_META_ESTIMATORS: dict[type, Callable[[BaseEstimator, StepFeatures], GraphOutputs]] = {
    CalibratedClassifierCV: _translate_calibrated,
    FixedThresholdClassifier: _translate_threshold,
    TunedThresholdClassifierCV: _translate_threshold,
    TransformedTargetRegressor: _translate_transformed_target,
}

"""Fitted transformers as expressions."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import copy
from datetime import date, timedelta
from decimal import Decimal
from functools import partial
from numbers import Integral, Real
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import ArrayLike, NDArray
from sklearn.base import BaseEstimator
from sklearn.preprocessing import FunctionTransformer

from dask_dml import decomposition, preprocessing
from dask_dml._compat.sklearn import with_default_output
from dask_dml._data.dtypes import with_float32_keys
from dask_dml._export.expressions import (
    Expression,
    clip,
    dot,
    equals,
    finite,
    float32,
    if_less,
    if_missing,
    lookup,
)
from dask_dml._export.features import (
    UNSEEN,
    CannotExportError,
    Feature,
    InputColumn,
    StepFeatures,
    as_number,
    map_categories,
)
from dask_dml._export.spellings import Spelling, list_strict_spellings
from dask_dml._export.vectorizer import translate_vectorizer
from dask_dml._matrix.categorical import CategoricalBlock
from dask_dml._utils.pipelines import flatten_pipeline
from dask_dml.compose import ColumnTransformer
from dask_dml.errors import IncompatibleError
from dask_dml.impute import SimpleImputer

# A bin threshold is the midpoint of two values. That of float32 values has a few more significant
# bits than their 24, whereas scaling in float64 leaves 53, or very few if the numbers are round.
_MAX_MIDPOINT_BITS = 32
_MAX_ROUND_BITS = 16


@contextmanager
def blaming(step: Any) -> Iterator[None]:
    """Add the name of a step to the reason why it cannot be exported."""
    try:
        yield
    except CannotExportError as error:
        name, library = type(step).__name__, type(step).__module__.partition(".")[0]
        name = name if library == "dask_dml" else f"{library}'s {name}"
        raise IncompatibleError(f"{name} cannot be exported: {error}") from None


def is_identity(step: BaseEstimator) -> bool:
    """Whether a step passes its input through."""
    return type(step) is FunctionTransformer and step.func is None


def transform(step: Any, features: StepFeatures) -> StepFeatures:
    """Return the output of a fitted transformer."""
    if is_identity(step):
        return features
    with blaming(step):
        for kind, translate in _TRANSFORMERS.items():
            if type(step) is kind:
                return translate(step, features)
            if type(step) in kind.__bases__ and type(step).__name__ == kind.__name__:
                # Our class extends this one of scikit-learn, and has the same fitted attributes.
                ours: Any = object.__new__(kind)
                vars(ours).update(vars(step))
                return translate(ours, features)
        raise CannotExportError(
            f"it is none of {', '.join(kind.__name__ for kind in _TRANSFORMERS)}. Replace it, or "
            "apply it beforehand and export the steps after it"
        )


def _translate_columns(step: Any, features: StepFeatures) -> StepFeatures:
    outputs: dict[int, Feature] = {}
    is_float32 = True
    for name, transformer, _ in step.transformers_:
        given = [features.columns[j] for j in step._transformer_to_input_indices[name]]
        if transformer == "drop" or not given:
            continue
        branch = features._replace(columns=given)
        for each in flatten_pipeline(transformer):
            branch = transform(each, branch)
        if (weight := (step.transformer_weights or {}).get(name)) is not None:
            weight = float(np.float32(weight)) if branch.is_float32 else weight
            branch = _map_numbers(branch, "__mul__", [weight] * len(branch.columns))
        at = step.output_indices_[name]
        positions = range(at.start, at.stop) if isinstance(at, slice) else at.tolist()
        outputs |= dict(zip(positions, branch.columns, strict=True))
        is_float32 &= branch.is_float32
    return StepFeatures(features.table, [outputs[j] for j in sorted(outputs)], is_float32)


# -- scalers --------------------------------------------------------------------------------------


def _map_numbers(features: StepFeatures, operator: str, constants: Any) -> StepFeatures:
    """Apply an operator to each feature and its constant, unless ``constants`` is None."""
    if constants is None:
        return features
    pairs = zip(features.as_numbers(), constants, strict=True)
    results = [getattr(x, operator)(float(constant)) for x, constant in pairs]
    return features._replace(columns=[*map(float32, results)] if features.is_float32 else results)


def _as_in_training(
    scaler: Any, features: StepFeatures, statistic: NDArray[Any] | None
) -> StepFeatures:
    """Convert features to the dtype that a scaler was fitted on.

    scikit-learn's own scalers do not record it, but may have a ``statistic`` of that dtype. Failing
    that, raw columns count as float64, and `check_precision` tells if that matters and is wrong.
    """
    if scaler._training_dtype is not None:
        return features.as_dtype(scaler._training_dtype)
    if statistic is None or features.is_float32:
        return features
    return features.as_dtype(statistic.dtype)


def check_precision(x: Expression, thresholds: NDArray[np.float64]) -> None:
    """Refuse a feature that we scale in float64, if its bin thresholds show that it was float32."""
    is_scaled = x.operation in ("add", "subtract", "multiply", "divide")
    if not (is_scaled and x.operands[1].operation == "constant" and len(thresholds)):
        return
    are_short = _fits_in_bits(thresholds, _MAX_MIDPOINT_BITS)
    are_round = _fits_in_bits(thresholds, _MAX_ROUND_BITS)
    are_most_from_float32 = np.mean(are_short & ~are_round) > 0.5
    is_constant_short = _fits_in_bits(x.operands[1].parameter, _MAX_MIDPOINT_BITS)
    if are_most_from_float32 and not is_constant_short:
        raise CannotExportError(
            "its features were scaled in float32, by a step that did not record this: fit again "
            "with the scalers of dask_dml.preprocessing, or on float64 columns"
        )


def _fits_in_bits(values: ArrayLike, n_bits: int) -> NDArray[np.bool_]:
    mantissas, _ = np.frexp(values)
    return np.asarray(np.ldexp(mantissas, n_bits) % 1.0 == 0.0)


def _translate_standard_scaler(step: Any, features: StepFeatures) -> StepFeatures:
    features = _as_in_training(step, features, statistic=None)
    dtype = np.float32 if features.is_float32 else np.float64
    if step.with_mean:
        features = _map_numbers(features, "__sub__", step.mean_.astype(dtype))
    if step.with_std:
        features = _map_numbers(features, "__truediv__", step.scale_.astype(dtype))
    return features


def _translate_robust_scaler(step: Any, features: StepFeatures) -> StepFeatures:
    features = _as_in_training(step, features, statistic=step.center_)
    return _map_numbers(_map_numbers(features, "__sub__", step.center_), "__truediv__", step.scale_)


def _translate_min_max_scaler(step: Any, features: StepFeatures) -> StepFeatures:
    features = _as_in_training(step, features, statistic=step.data_min_)
    features = _map_numbers(_map_numbers(features, "__mul__", step.scale_), "__add__", step.min_)
    if not step.clip:
        return features
    low, high = np.array(step.feature_range, np.float32 if features.is_float32 else np.float64)
    return features._replace(columns=[clip(x, low, high) for x in features.as_numbers()])


# -- the imputer ----------------------------------------------------------------------------------


def _translate_imputer(step: Any, features: StepFeatures) -> StepFeatures:
    marker = None if pd.isna(step.missing_values) else step.missing_values
    if step._fit_dtype == np.float32:
        features = features.as_dtype(np.float32)
        if marker is not None:
            marker = float(np.float32(marker))
    imputed = list[Feature]()
    indicators = list[Callable[[], Expression]]()
    for feature, value in zip(features.columns, step.statistics_, strict=True):
        if isinstance(value, str | None):
            if not isinstance(feature, InputColumn):
                raise CannotExportError("it imputes text that is not a raw column: put it first")
            imputed.append(feature._replace(imputed=(*feature.imputed, (marker, value))))
            indicators.append(partial(_mark_text, feature, marker))
            continue
        choose = partial(_if_marked, as_number(feature), marker)
        if step.keep_empty_features or not pd.isna(value):
            filler = float(np.array(value).astype(step._fill_dtype))
            filler = float(np.float32(filler)) if features.is_float32 else filler
            imputed.append(choose(filler, as_number(feature)))
        indicators.append(partial(choose, 1.0, 0.0))
    if step.add_indicator:
        imputed += [indicators[j]() for j in step.indicator_.features_]
    return features._replace(columns=imputed)


def _if_marked(x: Expression, marker: Any, then: float, otherwise: Any) -> Expression:
    if marker is None:
        return if_missing(x, then, otherwise)
    is_number = isinstance(marker, Real)
    return if_less(0.0, equals(x, marker if is_number else math.nan), then, otherwise)


def _mark_text(feature: Feature, marker: str | None) -> Expression:
    known: dict[Spelling, str] = {} if marker is None else {marker: marker}
    return map_categories(feature, known, lambda values: [float(v == marker) for v in values])


# -- encoders -------------------------------------------------------------------------------------


def _translate_encoder(step: Any, features: StepFeatures) -> StepFeatures:
    """Tabulate an encoder by applying it to all its categories, and to an unseen one.

    This leaves the rules for dropped, infrequent and unknown categories to the encoder itself.
    """
    step = copy(step)
    step.categories_ = [*map(_name_times, step.categories_)]
    accepts_unseen = getattr(step, "handle_unknown", "") != "error"
    encoded = _encode_all_categories(step, accepts_unseen)
    sources = np.array(step._sources)
    outputs: list[Feature] = []
    for j, (feature, categories) in enumerate(zip(features.columns, step.categories_, strict=True)):
        index = _index_categories(feature, categories)
        unseen = len(categories)
        if not accepts_unseen:
            features.table.checks.append(lookup(index, {unseen: math.nan}, 0.0, 0.0))
        own = encoded[: unseen + accepts_unseen][:, sources == j]
        if not isinstance(own, np.ndarray):
            code = lookup(
                index, dict(zip(*(at.tolist() for at in own.nonzero()), strict=True)), -1, -1
            )
            outputs += [equals(code, k) for k in range(own.shape[1])]
        else:
            outputs += [lookup(index, dict(enumerate(each)), each[-1], each[-1]) for each in own.T]
    return StepFeatures(features.table, outputs, encoded.dtype == np.float32)


def _name_times(categories: NDArray[Any]) -> NDArray[Any]:
    """Replace dates and durations by their names, as a fit on Dask data does."""
    if categories.dtype.kind not in "mM" and not isinstance(categories[0], date | timedelta):
        return categories
    if any(each is pd.NaT for each in pd.Series(categories, dtype=categories.dtype)):
        raise CannotExportError(
            "it has NaT as a category, which scikit-learn does not treat as missing: convert that "
            "column to text or to numbers"
        )
    return np.array([np.nan if pd.isna(x) else str(x) for x in pd.Index(categories)], object)


def _has_text(categories: Any) -> bool:
    return not all(isinstance(x, Real | Decimal | np.bool_) or pd.isna(x) for x in categories)


def _encode_all_categories(step: Any, accepts_unseen: bool) -> Any:
    """Encode a table whose row i has the i-th category of each column, followed by unseen ones."""
    n_rows = max(map(len, step.categories_)) + 1
    columns = []
    for known in step.categories_:
        present = [each for each in known if not pd.isna(each)]
        if _has_text(known) and not all(isinstance(each, str) for each in present):
            raise CannotExportError(
                f"it has categories such as {present[0]!r}: convert them to text or to numbers"
            )
        if not _has_text(known) and any(
            isinstance(x, Integral | Decimal) and abs(int(x)) >= 2**53 for x in known
        ):
            raise CannotExportError(
                "it has integer categories that are too large for float64: convert them to text"
            )
        unseen = UNSEEN if _has_text(known) else 2.0 * abs(float(max(present, default=0))) + 2.0
        values = np.append(known, [unseen if accepts_unseen else known[0]] * (n_rows - len(known)))
        columns.append(
            pd.Series(values, dtype=object if values.dtype.kind == "U" else values.dtype)
        )
    table = pd.concat(columns, axis=1)
    table.columns = getattr(step, "feature_names_in_", table.columns)
    encoder = with_default_output(step)
    encoder.sparse_output = True  # Only `OneHotEncoder` reads this.
    with warnings.catch_warnings(action="ignore", category=UserWarning):  # of the unseen category
        encoded = encoder._transform_rows(table)
    return encoded.to_csr() if isinstance(encoded, CategoricalBlock) else encoded


def _index_categories(feature: Feature, categories: Sequence[Any]) -> Expression:
    """Return the index of a row's category, or ``len(categories)`` if it is unseen."""
    unseen = len(categories)
    known: dict[Any, int] = {
        None if pd.isna(each) else each: i for i, each in enumerate(categories)
    }
    missing = known.pop(None, unseen)
    if not _has_text(categories):
        exact = {float(x): i for x, i in known.items()}
        # PostgreSQL's clients read the float32 value 0.1 as the float64 value 0.1.
        return lookup(as_number(feature), with_float32_keys(exact), unseen, missing)
    if isinstance(feature, InputColumn) and missing != unseen:
        # An imputer does not take None for NaN in a column of objects, so None has got this far.
        feature = feature._replace(imputed=tuple(p for p in feature.imputed if p[0] is not None))
    indices = known | {None: missing}
    spellings = list_strict_spellings([*map(str, known)])
    return map_categories(feature, spellings, lambda v: [indices.get(x, unseen) for x in v])


# -- projections ----------------------------------------------------------------------------------


def multiply_centered(features: StepFeatures, center: Any, vectors: Any) -> list[Expression]:
    """Return ``(X - center) @ vectors.T``, which is missing unless all of X is finite."""
    # Subtracting first avoids cancellation, but one-hot features must stay as they are for `dot`.
    numbers = features.as_numbers()
    is_one_hot = np.array([x.operation == "equals" for x in numbers])
    shifts = np.where(is_one_hot, 0.0, center)
    centered = [x - shift if shift else x for x, shift in zip(numbers, shifts, strict=True)]
    return [finite(dot(centered, each) - (center - shifts) @ each) for each in vectors]


def _translate_projection(step: Any, features: StepFeatures) -> StepFeatures:
    vectors = step.components_ / step._whitening_scales[:, None]
    scores = multiply_centered(features, step._center, vectors)
    is_float32 = step.components_.dtype == np.float32
    features.table.checks.append(scores[0] * 0.0)
    return StepFeatures(
        features.table, [*map(float32, scores)] if is_float32 else scores, is_float32
    )


PROJECTIONS = (decomposition.PCA, decomposition.IncrementalPCA, decomposition.TruncatedSVD)
_TRANSFORMERS: dict[type, Callable[[Any, StepFeatures], StepFeatures]] = {
    preprocessing.TableVectorizer: translate_vectorizer,
    ColumnTransformer: _translate_columns,
    preprocessing.StandardScaler: _translate_standard_scaler,
    preprocessing.MinMaxScaler: _translate_min_max_scaler,
    preprocessing.RobustScaler: _translate_robust_scaler,
    SimpleImputer: _translate_imputer,
    preprocessing.OneHotEncoder: _translate_encoder,
    preprocessing.OrdinalEncoder: _translate_encoder,
    preprocessing.TargetEncoder: _translate_encoder,
    **dict.fromkeys(PROJECTIONS, _translate_projection),
}

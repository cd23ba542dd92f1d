"""Fitted transformers as expressions."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from copy import copy
from datetime import date, timedelta
from decimal import Decimal
from itertools import compress
from numbers import Integral, Real
from operator import add, mul, sub, truediv
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import ArrayLike, NDArray
from sklearn.base import BaseEstimator

from dask_dml import decomposition, feature_selection, preprocessing
from dask_dml._data.values.category_names import with_float_aliases
from dask_dml._math.matrix.categorical import NO_CATEGORY, CategoricalBlock
from dask_dml._math.matrix.operations import Csr
from dask_dml._tools.export.expressions import (
    Expression,
    Operand,
    clip,
    dot,
    equals,
    finite,
    float32,
    if_equal,
    if_missing,
    lookup,
)
from dask_dml._tools.export.features import (
    UNSEEN,
    CannotExportError,
    Feature,
    Imputation,
    InputColumn,
    StepFeatures,
    as_number,
    map_categories,
)
from dask_dml._tools.export.rounding import estimate_projection
from dask_dml._tools.export.spellings import EXACT_INTEGER_LIMIT, Spelling, list_strict_spellings
from dask_dml._tools.export.vectorizer import translate_vectorizer
from dask_dml._utils.compat.sklearn import with_default_output
from dask_dml._utils.compat.stdlib import filtering_warnings
from dask_dml._utils.objects import get_library
from dask_dml._utils.pipelines import flatten_pipeline, is_identity
from dask_dml.compose import ColumnTransformer
from dask_dml.errors import IncompatibleError
from dask_dml.impute import SimpleImputer

# A bin threshold is the midpoint of two values. That of float32 values has a few more significant
# bits than their 24, whereas scaling in float64 leaves 53, or very few if the numbers are round.
_MAX_MIDPOINT_BITS = 32
_MAX_ROUND_BITS = 16


@contextmanager
def blaming(step: BaseEstimator) -> Iterator[None]:
    """Add the name of a step to the reason why it cannot be exported."""
    try:
        yield
    except CannotExportError as error:
        name = type(step).__name__
        library = get_library(step)
        if library != "dask_dml":
            name = f"{library}'s {name}"
        raise IncompatibleError(f"{name} cannot be exported: {error}") from None


def transform(step: BaseEstimator, features: StepFeatures) -> StepFeatures:
    """Return the output of a fitted transformer."""
    if is_identity(step):
        return features
    if n_one_hot := getattr(step, "_n_one_hot", 0):
        numbers = features._replace(columns=features.columns[:-n_one_hot])
        if numbers.columns:
            numbers = transform(step._for_numbers(), numbers)
        return numbers._replace(columns=[*numbers.columns, *features.columns[-n_one_hot:]])
    with blaming(step):
        for our_class, translate in _TRANSFORMERS.items():
            if type(step) is our_class:
                return translate(step, features)
            if type(step) in our_class.__bases__ and type(step).__name__ == our_class.__name__:
                # Our class extends this one of scikit-learn, and has the same fitted attributes.
                counterpart: BaseEstimator = object.__new__(our_class)
                vars(counterpart).update(vars(step))
                return translate(counterpart, features)
        supported = ", ".join(our_class.__name__ for our_class in _TRANSFORMERS)
        raise CannotExportError(
            f"it is none of {supported}. Replace it, or "
            "apply it beforehand and export the steps after it"
        )


def _translate_columns(step: ColumnTransformer, features: StepFeatures) -> StepFeatures:
    """Translate each branch of a `ColumnTransformer`, and put the outputs in their fitted order."""
    outputs: dict[int, Feature] = {}
    weights = step.transformer_weights or {}
    is_float32 = True
    for name, transformer, _ in step.transformers_:
        inputs = [features.columns[j] for j in step._transformer_to_input_indices[name]]
        if transformer == "drop" or not inputs:
            continue
        branch = _translate_branch(
            transformer, features._replace(columns=inputs), weights.get(name)
        )
        indices = step.output_indices_[name]
        positions = (
            range(indices.start, indices.stop) if isinstance(indices, slice) else indices.tolist()
        )
        outputs |= dict(zip(positions, branch.columns, strict=True))
        is_float32 &= branch.is_float32
    return StepFeatures(features.table, [outputs[j] for j in sorted(outputs)], is_float32)


def _translate_branch(
    transformer: BaseEstimator, features: StepFeatures, weight: float | None
) -> StepFeatures:
    """Apply one transformer or pipeline of a `ColumnTransformer`, and then its weight."""
    for step in flatten_pipeline(transformer):
        features = transform(step, features)
    if weight is None:
        return features
    factor = float(np.float32(weight)) if features.is_float32 else weight
    return _map_numbers(features, mul, [factor] * len(features.columns))


# -- scalers --------------------------------------------------------------------------------------


def _map_numbers(
    features: StepFeatures,
    operator: Callable[[Expression, float], Expression],
    constants: Iterable[float] | None,
) -> StepFeatures:
    """Apply an operator to each feature and its constant, unless ``constants`` is None."""
    if constants is None:
        return features
    pairs = zip(features.as_numbers(), constants, strict=True)
    results = [operator(x, float(constant)) for x, constant in pairs]
    return features._replace(
        columns=list(map(float32, results)) if features.is_float32 else results
    )


def _as_in_training(
    scaler: BaseEstimator, features: StepFeatures, statistic: NDArray[Any] | None
) -> StepFeatures:
    """Convert features to the dtype that a scaler was fitted on.

    scikit-learn's own scalers do not record it, but may have a ``statistic`` of that dtype. Failing
    that, raw columns count as float64, and `check_precision` catches a wrong guess for trees.
    """
    if scaler._training_dtype is not None:
        return features.as_dtype(scaler._training_dtype)
    features.table.has_guessed_dtype = True
    if statistic is None or features.is_float32:
        return features
    return features.as_dtype(statistic.dtype)


def check_precision(x: Expression, thresholds: NDArray[np.float64]) -> None:
    """Refuse a feature that the export would scale in float64, but the fit scaled in float32.

    The trees' bin ``thresholds`` give that away, because a midpoint of two float32 values has few
    significant bits. That proves nothing if it is a round number, or if the scaler's constant has
    few bits too.
    """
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
    """Return whether each value has at most ``n_bits`` significant bits."""
    mantissas, _ = np.frexp(values)
    return np.asarray(np.ldexp(mantissas, n_bits) % 1.0 == 0.0)


def _translate_standard_scaler(
    step: preprocessing.StandardScaler, features: StepFeatures
) -> StepFeatures:
    features = _as_in_training(step, features, statistic=None)
    dtype = np.float32 if features.is_float32 else np.float64
    if step.with_mean:
        features = _map_numbers(features, sub, step.mean_.astype(dtype))
    if step.with_std:
        features = _map_numbers(features, truediv, step.scale_.astype(dtype))
    return features


def _translate_robust_scaler(
    step: preprocessing.RobustScaler, features: StepFeatures
) -> StepFeatures:
    features = _as_in_training(step, features, statistic=step.center_)
    # `center_` and `scale_` are None if they are turned off, and `_map_numbers` then does nothing.
    centered = _map_numbers(features, sub, step.center_)
    return _map_numbers(centered, truediv, step.scale_)


def _translate_min_max_scaler(
    step: preprocessing.MinMaxScaler, features: StepFeatures
) -> StepFeatures:
    features = _as_in_training(step, features, statistic=step.data_min_)
    features = _map_numbers(features, mul, step.scale_)
    features = _map_numbers(features, add, step.min_)
    if not step.clip:
        return features
    low, high = np.array(step.feature_range, np.float32 if features.is_float32 else np.float64)
    return features._replace(columns=[clip(x, low, high) for x in features.as_numbers()])


# -- the imputer ----------------------------------------------------------------------------------


def _translate_imputer(step: SimpleImputer, features: StepFeatures) -> StepFeatures:
    """Fill in the missing values, drop the empty columns, and append any missing indicators."""
    marker: Any = None if pd.isna(step.missing_values) else step.missing_values
    if step._fit_dtype == np.float32:
        features = features.as_dtype(np.float32)
        if marker is not None:
            marker = float(np.float32(marker))

    outputs: list[Feature] = []
    for feature, statistic in zip(features.columns, step.statistics_, strict=True):
        is_text = isinstance(statistic, str | None)
        if is_text:
            outputs.append(_impute_text(feature, marker, statistic))
            continue
        if _has_text([statistic]):  # such as an interval or a date
            raise CannotExportError(
                f"it fills in values such as {statistic!r}: convert them to text or to numbers"
            )
        x = as_number(feature)
        was_empty_in_fit = pd.isna(statistic)
        if step.keep_empty_features or not was_empty_in_fit:
            filler = float(np.array(statistic).astype(step._fill_dtype))
            if features.is_float32:
                filler = float(np.float32(filler))
            outputs.append(_if_marked(x, marker, then=filler, otherwise=x))

    if step.add_indicator:
        outputs += _list_indicators(step, features, marker)
    return features._replace(columns=outputs)


def _list_indicators(step: SimpleImputer, features: StepFeatures, marker: Any) -> list[Expression]:
    """Return an imputer's missing indicators, which are 1 where a feature is ``marker``."""
    indicators = []
    for j in step.indicator_.features_:
        feature = features.columns[j]
        is_text = isinstance(step.statistics_[j], str | None)
        if is_text:
            indicators.append(_mark_text(feature, marker))
        else:
            indicators.append(_if_marked(as_number(feature), marker, then=1.0, otherwise=0.0))
    return indicators


def _impute_text(feature: Feature, marker: str | None, replacement: str | None) -> InputColumn:
    """Note on a text column that the value ``marker`` is to be read as ``replacement``."""
    if not isinstance(feature, InputColumn):
        raise CannotExportError("it imputes text that is not a raw column: put it first")
    return feature._replace(imputed=(*feature.imputed, Imputation(marker, replacement)))


def _if_marked(x: Expression, marker: object, then: float, otherwise: Operand) -> Expression:
    """Choose ``then`` where an imputer regards x as missing.

    ``marker`` is the value that stands for missing ones, such as -1, or None if there is none.
    """
    if marker is None:
        return if_missing(x, then, otherwise)
    value = float(marker) if isinstance(marker, Real) else math.nan  # No number equals a text.
    return if_equal(x, value, then, otherwise)


def _mark_text(feature: Feature, marker: str | None) -> Expression:
    """Return the missing indicator of a text column: 1 where it equals ``marker``, and else 0."""
    spellings: dict[Spelling, str] = {} if marker is None else {marker: marker}
    return map_categories(
        feature, spellings, lambda names: [float(name == marker) for name in names]
    )


# -- encoders -------------------------------------------------------------------------------------


def _translate_encoder(step: BaseEstimator, features: StepFeatures) -> StepFeatures:
    """Tabulate an encoder by applying it to all its categories, and to an unseen one.

    This leaves the rules for dropped, infrequent and unknown categories to the encoder itself.
    """
    step = copy(step)
    step.categories_ = list(map(_convert_times_to_text, step.categories_))
    accepts_unseen = getattr(step, "handle_unknown", "") != "error"
    encoded = _encode_all_categories(step, accepts_unseen)
    sources = np.array(step._sources)  # the input column of each output column
    outputs: list[Feature] = []
    for j, (feature, categories) in enumerate(zip(features.columns, step.categories_, strict=True)):
        index = _index_categories(feature, categories)
        unseen_index = len(categories)
        if not accepts_unseen:
            # Python raises an error for an unseen category. The export gives a missing result.
            check = lookup(index, {unseen_index: math.nan}, other=0.0, missing=0.0)
            features.table.checks.append(check)
        n_rows = len(categories) + 1 if accepts_unseen else len(categories)
        outputs += _look_up_row(encoded[:n_rows][:, sources == j], index)
    return StepFeatures(features.table, outputs, is_float32=encoded.dtype == np.float32)


def _look_up_row(table: NDArray[Any] | Csr, index: Expression) -> list[Expression]:
    """Return ``table[index]``. A sparse table is one-hot, so one lookup serves all its columns.

    An index beyond the table gives its last row if it is dense, and zeros if it is sparse.
    """
    if isinstance(table, np.ndarray):
        return [
            lookup(index, dict(enumerate(column)), other=column[-1], missing=column[-1])
            for column in table.T
        ]
    rows, columns = table.nonzero()
    column_of_row = dict(zip(rows.tolist(), columns.tolist(), strict=True))
    hot_column = lookup(index, column_of_row, other=NO_CATEGORY, missing=NO_CATEGORY)
    return [equals(hot_column, k) for k in range(table.shape[1])]


def _convert_times_to_text(categories: NDArray[Any]) -> NDArray[Any]:
    """Convert dates and durations to strings, as a fit on Dask data does. Others are unchanged."""
    are_times = categories.dtype.kind in "mM" or isinstance(categories[0], date | timedelta)
    if not are_times:
        return categories
    if any(time is pd.NaT for time in pd.Series(categories, dtype=categories.dtype)):
        raise CannotExportError(
            "it has NaT as a category, which scikit-learn does not treat as missing: convert that "
            "column to text or to numbers"
        )
    # An array of objects may still have None or NaN as a category.
    return np.array([np.nan if pd.isna(x) else str(x) for x in pd.Index(categories)], object)


def _has_text(categories: Iterable[Any]) -> bool:
    non_numbers = (x for x in categories if not isinstance(x, Real | Decimal | np.bool_))
    return any(not pd.isna(x) for x in non_numbers)


def _invent_unseen(categories: NDArray[Any]) -> str | float:
    """Return a value of the categories' type that is none of them, or refuse that type."""
    present = [category for category in categories if not pd.isna(category)]
    if _has_text(categories):
        if not all(isinstance(category, str) for category in present):
            raise CannotExportError(
                f"it has categories such as {present[0]!r}: convert them to text or to numbers"
            )
        return UNSEEN
    integers = (int(x) for x in categories if isinstance(x, Integral | Decimal))
    if any(abs(x) >= EXACT_INTEGER_LIMIT for x in integers):
        raise CannotExportError(
            "it has integer categories that are too large for float64: convert them to text"
        )
    largest = float(max(present, default=0))
    return 2.0 * abs(largest) + 2.0  # Merely adding 1 to a huge float would not change it.


def _encode_all_categories(step: BaseEstimator, accepts_unseen: bool) -> NDArray[Any] | Csr:
    """Run a fitted encoder on all its categories, to learn what it outputs for each.

    Row i of the input has the i-th category of each column. After its last category, a column has
    an unseen one, or its first one again if the encoder does not accept those.
    """
    n_rows = max(map(len, step.categories_)) + 1
    columns = []
    for categories in step.categories_:
        unseen = _invent_unseen(categories)  # This also refuses types that cannot be exported.
        padding = unseen if accepts_unseen else categories[0]
        values = np.append(categories, [padding] * (n_rows - len(categories)))
        dtype = object if values.dtype.kind == "U" else values.dtype
        columns.append(pd.Series(values, dtype=dtype))
    table = pd.concat(columns, axis=1)
    table.columns = getattr(step, "feature_names_in_", table.columns)
    encoder = with_default_output(step)
    encoder.sparse_output = True  # Only `OneHotEncoder` reads this.
    with filtering_warnings("ignore", category=UserWarning):  # of the unseen category
        encoded = encoder._transform_rows(table)
    return encoded.to_csr() if isinstance(encoded, CategoricalBlock) else encoded


def _index_categories(feature: Feature, categories: Sequence[Any]) -> Expression:
    """Return the index of a row's category, or ``len(categories)`` if it is unseen."""
    unseen_index = len(categories)
    missing_index = unseen_index
    index_of_category = {}
    for index, category in enumerate(categories):
        if pd.isna(category):
            missing_index = index
        else:
            index_of_category[category] = index

    if not _has_text(categories):
        exact = {float(category): index for category, index in index_of_category.items()}
        # PostgreSQL's clients read the float32 value 0.1 as the float64 value 0.1.
        return lookup(as_number(feature), with_float_aliases(exact), unseen_index, missing_index)
    if isinstance(feature, InputColumn) and missing_index != unseen_index:
        # The encoder saw missing values in training, so no imputer replaced them. This happens
        # because imputers do not treat None as NaN in a column of objects.
        effective = (imputation for imputation in feature.imputed if imputation.marker is not None)
        feature = feature._replace(imputed=tuple(effective))

    def locate(names: list[str | None]) -> list[int]:
        return [
            missing_index if name is None else index_of_category.get(name, unseen_index)
            for name in names
        ]

    return map_categories(feature, list_strict_spellings(list(map(str, index_of_category))), locate)


# -- projections ----------------------------------------------------------------------------------


def multiply_centered(
    features: StepFeatures, center: NDArray[Any], vectors: NDArray[Any]
) -> list[Expression]:
    """Return ``(X - center) @ vectors.T``, which is missing unless all of X is finite."""
    # Subtracting first avoids cancellation, but one-hot features must stay as they are for `dot`.
    numbers = features.as_numbers()
    is_one_hot = np.array([x.operation == "equals" for x in numbers])
    shifts = np.where(is_one_hot, 0.0, center)
    centered = [x - shift if shift else x for x, shift in zip(numbers, shifts, strict=True)]
    one_hot_center = center - shifts  # This part is subtracted after the product.
    return [finite(dot(centered, vector) - one_hot_center @ vector) for vector in vectors]


def _translate_projection(step: BaseEstimator, features: StepFeatures) -> StepFeatures:
    """Translate a projection onto `components_`, such as PCA."""
    vectors = step.components_ / step._whitening_scales[:, None]
    scores = multiply_centered(features, step._center, vectors)
    features.table.roundings.update(zip(scores, estimate_projection(step), strict=True))
    is_float32 = step.components_.dtype == np.float32
    # Python rejects rows with a missing or infinite feature. For those, a score times 0 is NaN.
    features.table.checks.append(scores[0] * 0.0)
    return StepFeatures(
        features.table, list(map(float32, scores)) if is_float32 else scores, is_float32
    )


def _translate_selector(step: BaseEstimator, features: StepFeatures) -> StepFeatures:
    return features._replace(columns=list(compress(features.columns, step.get_support())))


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
    feature_selection.VarianceThreshold: _translate_selector,
    feature_selection.SelectKBest: _translate_selector,
    feature_selection.SelectFromModel: _translate_selector,
    **dict.fromkeys(PROJECTIONS, _translate_projection),
}

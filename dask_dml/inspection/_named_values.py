"""Finds the values that a report must not name: those of unused columns, and those of few rows."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Set
from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from sklearn.base import BaseEstimator
from sklearn.preprocessing import OneHotEncoder

from dask_dml._data.inputs.raw_input import get_raw_columns
from dask_dml._data.values.parse_warnings import MIN_NAMED_ROWS
from dask_dml._data.values.plain_values import as_pandas
from dask_dml._math.matrix.operations import as_csr
from dask_dml._utils.pipelines import iter_unwrapped_steps, walk_steps

# These match wherever no letter or digit comes before, or after.
_START = re.compile(r"(?<![^\W_])")
_END = re.compile(r"(?![^\W_])")


def get_unused_columns(model: BaseEstimator) -> set[str]:
    """Return the columns that a `TableVectorizer` or a `ColumnTransformer` of a model drops."""
    unused: set[str] = set()
    for step in iter_unwrapped_steps(model):
        choices = getattr(step, "_choices", ())
        unused.update(choice.column for choice in choices if choice.encoder is None)
        if hasattr(step, "transformers_") and hasattr(step, "feature_names_in_"):
            used: set[str] = set()
            for name, branch, _ in step.transformers_:
                if branch != "drop":
                    selected = step.feature_names_in_[step._transformer_to_input_indices[name]]
                    used.update(set(selected) - get_unused_columns(branch))
            unused.update(set(step.feature_names_in_) - used)
    return unused


def mark_common_features(X: Any) -> NDArray[np.bool_]:
    """Return which features enough rows have. The feature of a value is positive in its rows."""
    table = as_pandas(X)
    if getattr(X, "dtype", None) == np.object_:
        table = pd.DataFrame(X).infer_objects()
    if not isinstance(table, pd.DataFrame):
        return np.ravel((as_csr(X) > 0.0).sum(axis=0)) >= MIN_NAMED_ROWS
    counts = [
        (values > 0).sum() if values.dtype.kind in "biuf" else 0 for _, values in table.items()
    ]
    return np.array(counts) >= MIN_NAMED_ROWS


@dataclass(frozen=True)
class FeatureScreen:
    """Tells which features a report may name.

    ``values`` are the categories and words of a model, as they appear in the names of its features.
    ``harmless`` features are columns, or are known to be common.
    """

    values: Set[str]
    harmless: Set[str]

    @classmethod
    def of(cls, model: BaseEstimator, common: Iterable[str] = ()) -> FeatureScreen:
        """Inspect a fitted model, whose ``common`` features enough test rows have."""
        steps = list(walk_steps(model))
        first = next(iter_unwrapped_steps(model))
        raw = get_raw_columns(first)
        columns = getattr(first, "feature_names_in_", ()) if raw is None else raw.names
        common_in_training = (
            f"{column}={name}"
            for step in steps
            if hasattr(step, "_choices")
            for column, schema in step._schema.items()
            for name in schema.common
        )
        values = {str(value) for step in steps for value in _iter_values(step)}
        return cls(values, harmless={*columns, *common, *common_in_training})

    def allows(self, feature: str) -> bool:
        """Whether a feature of the last step is harmless, or has no value in its name."""
        # A `ColumnTransformer` puts the name of its branch first.
        if feature in self.harmless or feature.partition("__")[2] in self.harmless:
            return True
        # The value may stand anywhere, as in an interaction.
        ends = [match.start() for match in _END.finditer(feature)]
        starts = (match.start() for match in _START.finditer(feature))
        parts = (feature[start:end] for start in starts for end in ends if start < end)
        return self.values.isdisjoint(parts)


def _iter_values(step: BaseEstimator) -> Iterator[object]:
    """Yield the values of the data that a step names features after."""
    yield from getattr(step, "vocabulary_", ())
    if (raw := get_raw_columns(step)) is not None:
        for column in raw.encoded:
            yield from raw.name_features(column)
    if isinstance(step, OneHotEncoder):
        for categories in step.categories_:
            yield from categories
    elif hasattr(step, "transformed_columns_"):  # a DummyEncoder
        for dtype in step.dtypes_.values():
            yield from dtype.categories
    elif hasattr(step, "_choices"):  # a TableVectorizer
        for encoder in step._encoder.encoders:
            one_hot = getattr(encoder, "frequent", encoder)
            if n_categories := len(getattr(one_hot, "categories", ())):
                yield from encoder.groups[0][:n_categories]

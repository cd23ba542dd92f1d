"""What a table looked like in training, which later batches are compared with."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np
import pandas as pd

from dask_dml._data.encoding.encoders import (
    CategoryEncoder,
    Encoder,
    HighCardinalityEncoder,
    NumberEncoder,
    TimeEncoder,
)
from dask_dml._data.encoding.folds import ByGroup
from dask_dml._data.encoding.high_cardinality import choose_labels
from dask_dml._data.encoding.select_encoder import EncoderChoice
from dask_dml._data.encoding.summaries import ColumnSummary, TableSummary
from dask_dml._data.values import parse_text
from dask_dml._data.values.category_names import as_text, category_name
from dask_dml._data.values.dtypes import ANY_FORM, Column, is_missing_value
from dask_dml._data.values.notation import Notation
from dask_dml._data.values.parse_text import DURATION, ISO, MISSING_MARKS, NumberFormat
from dask_dml._data.values.parse_warnings import (
    MIN_NAMED_ROWS,
)
from dask_dml._data.values.plain_values import plain_column

if TYPE_CHECKING:
    pass

_MIN_SINGLES = 5
_MIN_SINGLE_FRACTION = 0.1


@dataclass(frozen=True)
class ColumnSchema:
    """Properties of a training column, against which new data is validated.

    - ``missing``: the fraction of rows without a value, or with a number that cannot be parsed.
    - ``rare``: the fraction of rows whose category was too rare to get its own one-hot feature.
    - ``has_unread``: whether some values were ignored, for example because they failed to parse.
    - ``is_guess``: whether the decimal separator was guessed.
    - ``has_offset``: whether the times had a UTC offset. If None, new data is not checked for this.
    - ``is_duration``: whether the values were durations rather than numbers. If None, new data is
      not checked for this.
    - ``type``: the type of the values; see `type_of`.
    - ``has_exact_ids``: whether the values were integers that have target means.
    - ``largest_id``: the maximum of numbers that have target means.
    - ``common``: the one-hot categories that enough rows had for a report to name them.
    """

    missing: float
    rare: float
    has_unread: bool = False
    is_guess: bool = False
    has_offset: bool | None = None
    is_duration: bool | None = None
    type: str = ""
    has_exact_ids: bool = False
    largest_id: float | None = None
    common: Sequence[str] = ()


def learn_schema(
    choices: Sequence[EncoderChoice], table: TableSummary, notations: Mapping[str, Notation]
) -> tuple[list[EncoderChoice], dict[str, ColumnSchema]]:
    """Return a copy of ``choices`` with text formats filled in, and each encoded column's schema.

    ``notations`` holds the decimal separator or date format that each column had in the training
    files. It is copied to every encoder that still has the default format.
    """
    adapted = []
    schema = {}
    for choice in choices:
        name = choice.column
        encoder = choice.encoder
        notation = notations.get(name, Notation())
        if isinstance(encoder, NumberEncoder) and encoder.form == ANY_FORM:
            encoder = replace(encoder, form=NumberFormat(notation.decimal))
        elif isinstance(encoder, TimeEncoder) and encoder.form == ISO:
            encoder = replace(encoder, form=notation.time)
        adapted.append(replace(choice, encoder=encoder))
        if encoder is not None:
            learned = _learn_column(encoder, table.columns[name], table.n_rows, notation)
            if isinstance(table.options.folds, ByGroup) and _belongs_to_groups(table.columns[name]):
                learned = replace(learned, rare=1.0 - learned.missing)
            if isinstance(encoder, NumberEncoder) and choice.added is not None:
                largest_id = float(table.numbers(name, encoder.form).maximum)
                learned = replace(learned, largest_id=largest_id)
            if isinstance(encoder, NumberEncoder) and choice.unread:
                n_read = table.numbers(name, encoder.form).n_finite
                learned = replace(learned, missing=1.0 - n_read / table.n_rows)
            has_exact_ids = learned.type == "integer" and (
                choice.added is not None or not isinstance(encoder, NumberEncoder)
            )
            schema[name] = replace(
                learned, has_unread=bool(choice.unread), has_exact_ids=has_exact_ids
            )
    return adapted, schema


def _learn_column(
    encoder: Encoder, column: ColumnSummary, n_rows: int, notation: Notation
) -> ColumnSchema:
    """Return the schema of one training column, apart from its ``has_unread``."""
    one_hot = encoder.frequent if isinstance(encoder, HighCardinalityEncoder) else encoder
    categories = one_hot.categories if isinstance(one_hot, CategoryEncoder) else ()
    # Text such as "NA" counts as missing, unless it has become a category.
    n_marked_missing = column.name_counts.count_rows(MISSING_MARKS.difference(categories))
    n_missing = column.n_missing + n_marked_missing
    n_frequent = column.categories.count_rows(categories) if categories else 0
    # Where many values occur only once, as names do, a batch may have nothing but new ones.
    n_once = np.count_nonzero(column.categories.counts == 1) if categories else 0
    is_open_ended = n_once >= max(_MIN_SINGLES, _MIN_SINGLE_FRACTION * n_rows)
    n_rare = n_rows - n_missing - (0 if is_open_ended else n_frequent)
    named = map(category_name, getattr(one_hot, "categories", ()))
    schema = ColumnSchema(
        missing=n_missing / n_rows,
        rare=n_rare / n_rows,
        is_guess=notation.is_guess,
        type=column.type,
        common=column.categories.keep_common(named, MIN_NAMED_ROWS),
    )
    if isinstance(encoder, NumberEncoder):
        is_duration = encoder.form == DURATION
        has_unitless_text = is_duration and has_bare_numbers(list(column.text.known))
        mixes_units = column.type == "mixed" or has_unitless_text
        # With None, new data may hold either durations or numbers.
        return replace(schema, is_duration=None if mixes_units else is_duration)
    if isinstance(encoder, TimeEncoder) and encoder.zone is None:
        return replace(schema, has_offset=_learn_offset(column, notation))
    return schema


def _belongs_to_groups(column: ColumnSummary) -> bool:
    """Whether many rows have a category that only one fold has, so new groups bring new ones."""
    counts = column.categories
    if counts.target is None or not counts.target.matrix.nnz:
        return False
    by_fold = counts.target.compute_fold_moments(choose_labels(counts.target)[0]).weight
    is_confined = np.count_nonzero(by_fold[:, : len(counts)], axis=0) == 1
    return bool(counts.counts[is_confined].sum() > _MIN_SINGLE_FRACTION * counts.n_counted)


def _learn_offset(column: ColumnSummary, notation: Notation) -> bool | None:
    """Return whether the times had a UTC offset, or None if only some of them had."""
    patterns = [pattern for pattern in column.text.known if may_be_time(pattern)]
    if not patterns:  # The times were parsed already, and only the reader saw their text.
        return notation.has_offset
    answers = {parse_text.has_offset(pattern) for pattern in patterns}
    return answers.pop() if len(answers) == 1 else None


def may_be_time(text: str) -> bool:
    """Whether text may be a date, judging only by the four digits of a year."""
    return re.search(r"\d{4}", text) is not None


def pick_representatives(values: Column, include_patterns: bool = False) -> list[Any]:
    """Return at least one non-missing value of each Python type in a column.

    A Series of strings is an exception. The result is then its distinct digit patterns, such as
    "9999-99-99", if ``include_patterns`` is True, and otherwise an empty list.
    """
    if isinstance(values, list):
        return [value for value in values if not is_missing_value(value)]
    column = plain_column(values)
    if column.dtype.kind in "biufmM":
        is_known = column.notna().to_numpy()
        if not is_known.any():
            return []
        first_known = is_known.argmax()  # All values have the same type, so one is enough.
        return list(column.iloc[[first_known]])
    if isinstance(column.dtype, pd.CategoricalDtype):
        return pick_representatives(column.cat.categories.to_series(), include_patterns)
    if pd.api.types.infer_dtype(column, skipna=True) == "string":
        return parse_text.list_patterns(as_text(column)) if include_patterns else []
    return pick_representatives(column.tolist())


def has_bare_numbers(values: Column) -> bool:
    """Whether any text is a number without a unit."""
    examples = pick_representatives(values, include_patterns=True)
    texts = (value for value in examples if isinstance(value, str))
    return any(math.isfinite(parse_text.parse_number(text, ANY_FORM)) for text in texts)

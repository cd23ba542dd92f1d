"""The features that pass from one step of a pipeline to the next while it is exported."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import DTypeLike

from dask_dml._tools.export.expressions import Expression, Input, InputKind, float32, lookup
from dask_dml._tools.export.rounding import Rounding
from dask_dml._tools.export.spellings import Spelling
from dask_dml.errors import IncompatibleError

# Stands for all the categories that did not occur in training.
UNSEEN = "\N{REPLACEMENT CHARACTER}unseen"


class CannotExportError(IncompatibleError):
    """A step has no exact translation. `translate_pipeline` adds the step's name to the message."""


@dataclass
class RawTable:
    """The raw columns that a pipeline reads, and the conditions that their values must meet.

    Each of ``checks`` is 0 for a valid row, and missing for a row for which `predict` would raise.
    """

    inputs: dict[str, Expression] = field(default_factory=dict)
    checks: list[Expression] = field(default_factory=list)
    has_guessed_dtype: bool = False  # whether a scaler has not recorded what it was fitted on
    roundings: dict[Expression, Rounding] = field(default_factory=dict)  # from projections on

    def read(self, name: str, kind: InputKind) -> Expression:
        """Return the input for a column."""
        column = self.inputs.setdefault(name, Expression("input", parameter=Input(name, kind)))
        if column.parameter.kind != kind:
            raise CannotExportError(
                f"column {name!r} is read both as {column.parameter.kind} and as {kind}: give it "
                "to only one of these steps, or add a copy of it under another name"
            )
        return column


class Imputation(NamedTuple):
    """An imputer's replacement of text. The ``marker`` None stands for a missing value."""

    marker: str | None
    replacement: str | None


class InputColumn(NamedTuple):
    """A raw column, whose type is decided by the step that uses it."""

    table: RawTable
    name: str
    imputed: tuple[Imputation, ...] = ()


class Categorical(NamedTuple):
    """A pandas categorical. Its codes are indices into ``names``; any other code is missing."""

    codes: Expression
    names: Sequence[str]


Feature: TypeAlias = Expression | InputColumn | Categorical


class StepFeatures(NamedTuple):
    """The input or output of a step, and whether Python would hold its numbers as float32."""

    table: RawTable
    columns: Sequence[Feature]
    is_float32: bool = False

    def as_numbers(self) -> list[Expression]:
        """Return all features as numbers."""
        return list(map(as_number, self.columns))

    def as_dtype(self, dtype: DTypeLike) -> StepFeatures:
        """Return the numbers as they arrive in a step that computes in ``dtype``."""
        if np.dtype(dtype) == np.float16:
            raise CannotExportError("it computes in float16: convert to float32, and fit again")
        is_float32 = np.dtype(dtype) == np.float32
        numbers = self.as_numbers()
        if is_float32 and not self.is_float32:
            # One-hot features need no rounding, and `dot` must still recognize them.
            numbers = [x if x.operation == "equals" else float32(x) for x in numbers]
        return StepFeatures(self.table, numbers, is_float32)


def as_number(feature: Feature, kind: InputKind = "number") -> Expression:
    """Return a feature as a number. A raw time or duration needs its ``kind``."""
    if isinstance(feature, Expression):
        return feature
    if isinstance(feature, Categorical) or feature.imputed:
        raise CannotExportError("it takes numbers, but gets text: put an encoder before it")
    return feature.table.read(feature.name, kind)


def map_categories(
    feature: Feature,
    spellings: Mapping[Spelling, str],
    encode: Callable[[list[Any]], Iterable[float]],
) -> Expression:
    """Return a lookup of what ``encode`` gives for each row's category.

    ``encode`` maps a list of categories, with None for a missing value, to numbers. ``spellings``
    maps text and values to the category that they stand for. All else is unseen.
    """
    if isinstance(feature, Categorical):
        *results, missing = encode([*feature.names, None])
        return lookup(feature.codes, dict(enumerate(results)), other=missing, missing=missing)
    if isinstance(feature, Expression):
        raise CannotExportError(
            "it reads the numbers from an earlier step as text: give it the raw column instead"
        )
    # This is a raw column. The replacements of earlier imputers become part of the lookup.
    markers = {marker: marker for marker, _ in feature.imputed if marker is not None}
    category_of = markers | dict(spellings)
    categories: list[str | None] = [*category_of.values(), UNSEEN, None]
    for marker, replacement in feature.imputed:
        categories = [replacement if name == marker else name for name in categories]
    *results, other, missing = encode(categories)
    known = dict(zip(category_of, results, strict=True))
    return lookup(feature.table.read(feature.name, "text"), known, other, missing)


def nan_if_negative(codes: Iterable[int]) -> list[float]:
    """Convert category codes to floats, with NaN for `NO_CATEGORY`."""
    return [math.nan if code < 0 else float(code) for code in codes]

"""Filters on rows, in the form of pandas and pyarrow. We type their values, and Arrow compares."""

from __future__ import annotations

import re
import reprlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from decimal import Decimal
from functools import reduce
from typing import Any, TypeAlias, cast

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from dask_dml._utils.objects import shorten_list
from dask_dml.errors import IngestError

_Triple: TypeAlias = tuple[str, str, object]
Filters: TypeAlias = Sequence[_Triple] | Sequence[Sequence[_Triple]]
# Arrow's functions compute on arrays, and build an expression if they are given one.
_Operand: TypeAlias = "pa.Array | pa.ChunkedArray | pc.Expression"

COMPARISONS = {
    "==": pc.equal,
    "!=": pc.not_equal,
    "<=": pc.less_equal,
    ">=": pc.greater_equal,
    "=": pc.equal,
    "<": pc.less,
    ">": pc.greater,
}
_MEMBERSHIPS = ("in", "not in")
_ORDERS = ("<", "<=", ">", ">=")
_NUMBER_OR_TIME = re.compile(r"[-+]?\d[-+\d:.,/TZ APM]*")
# Such times are not in order as text, even if all are spelled alike.
_UNSORTABLE = re.compile(r"\d\d?[-./]\d\d?[-./]\d|.*[AP]M")
_OFFSET = re.compile(r"(?<=:\d\d)(?=[-+]\d\d:?\d\d$)")  # where one from UTC begins
_CONVERSION_ERRORS = (pa.ArrowException, ArithmeticError, TypeError, ValueError)


@dataclass(frozen=True)
class Condition:
    """A test of one column. A comparison has one value."""

    column: str
    operator: str
    values: pa.Array  # A NaN is stored as a null, since that is how pandas writes it.
    lists_nan: bool = False

    def __str__(self) -> str:
        return f"{self.column} {self.operator} {reprlib.repr(self.operand)}"

    @property
    def operand(self) -> object:
        """The value, or the list of values, as Python objects."""
        values = self.values.to_pylist()
        return values if self.operator in _MEMBERSHIPS else values[0]

    @property
    def orders_digits(self) -> bool:
        """Whether this orders by text that looks like a number or a time."""
        is_ordering_text = self.operator in _ORDERS and isinstance(self.operand, str)
        return is_ordering_text and bool(_NUMBER_OR_TIME.fullmatch(str(self.operand)))

    def bind(self, dtype: pa.DataType) -> Condition:
        """Convert the values for a column of this type, or raise IngestError."""
        try:
            return replace(self, values=_convert_values(self.values, dtype))
        except _CONVERSION_ERRORS as error:
            raise IngestError(
                f"the filter {self} does not suit the column {self.column!r}, whose type is "
                f"{dtype}: give a value of that type"
                + (", such as '2027-01-31'" if _is_time(dtype) else "")
            ) from error

    def evaluate(self, column: _Operand) -> _Operand:
        """Test a column to whose type the condition is bound."""
        if self.operator in COMPARISONS:
            return COMPARISONS[self.operator](column, self.values[0])
        is_listed = pc.is_in(column, value_set=self.values)
        if self.lists_nan:
            is_listed = pc.or_(is_listed, pc.is_null(column, nan_is_null=True))
        return is_listed if self.operator == "in" else pc.invert(is_listed)

    def list_misordered(self, column: pa.Array) -> Sequence[pa.Scalar]:
        """Return the values that may compare differently as text than as numbers or times.

        The two agree if the digits are in the same places, and the largest unit comes first.
        """
        if not self.orders_digits:
            return ()
        text = str(self.operand)
        digits, *offset = map(re.escape, _OFFSET.split(text.lstrip("-")))
        pattern = re.sub(r"\d", r"\\d", digits) + "".join(offset)
        if _UNSORTABLE.match(text):
            pattern = ""
        elif self.operator in ("<", ">="):
            pattern += "([-T :.].*)?"  # Finer units cannot change the outcome.
        is_alike = pc.match_substring_regex(column, f"^({pattern})?$")
        return cast(Sequence[pa.Scalar], column.filter(pc.invert(is_alike)))


@dataclass(frozen=True)
class RowFilter:
    """Selects the rows that meet all conditions of any one alternative."""

    alternatives: Sequence[Sequence[Condition]]

    def __str__(self) -> str:
        return " or ".join(" and ".join(map(str, each)) for each in self.alternatives)

    @property
    def keeps_all(self) -> bool:
        """Whether an alternative has no conditions."""
        return not all(self.alternatives)

    @property
    def columns(self) -> list[str]:
        """The names of the columns that are tested."""
        return sorted({condition.column for each in self.alternatives for condition in each})

    def split(self) -> list[RowFilter]:
        """Return a filter for each alternative."""
        return [RowFilter([conditions]) for conditions in self.alternatives]

    def without(self, names: Collection[str]) -> RowFilter:
        """Drop the conditions on some columns."""
        return RowFilter(
            [[test for test in each if test.column not in names] for each in self.alternatives]
        )

    def check_columns(self, names: Collection[str]) -> None:
        """Raise IngestError if a column is tested that the table lacks."""
        if unknown := [name for name in self.columns if name not in names]:
            raise IngestError(
                f"the filter {self} needs a column {unknown[0]!r}, which the selected files "
                f"lack: choose one of {shorten_list(list(names))}"
            )

    def can_compare(self, name: str, values: pa.Array) -> bool:
        """Whether `match` accepts a column, as far as the spelling of its text goes."""
        conditions = (test for each in self.alternatives for test in each if test.column == name)
        return not any(test.bind(values.type).list_misordered(values) for test in conditions)

    def match(self, columns: Mapping[str, pa.Array], n_rows: int) -> NDArray[np.bool_]:
        """Return a mask of the rows that match. Conditions on other columns count as met."""
        masks = np.ones((len(self.alternatives), n_rows), bool)
        for mask, conditions in zip(masks, self.alternatives, strict=True):
            for condition in conditions:
                if (values := columns.get(condition.column)) is not None:
                    bound = condition.bind(values.type)
                    if misordered := bound.list_misordered(values):
                        raise IngestError(
                            f"the filter {bound} would compare '{misordered[0]}' character by "
                            f"character, since the column {bound.column!r} is text: store it as "
                            "numbers or times, spell the value like all of the column's, or list "
                            "the wanted values with 'in'"
                        )
                    mask &= np.asarray(bound.evaluate(values).fill_null(False))
        return np.asarray(masks.any(axis=0))

    def match_values(self, names: Sequence[str], *columns: Any) -> NDArray[np.bool_]:
        """Like `match`, for NumPy or pandas arrays."""
        arrays = {}
        for name, values in zip(names, columns, strict=True):
            array = pa.array(pd.Series(values))
            is_coded = pa.types.is_dictionary(array.type)
            arrays[name] = array.cast(array.type.value_type) if is_coded else array
        return self.match(arrays, len(columns[0]))

    def for_statistics(
        self, schema: pa.Schema, is_reliable: Callable[[Condition], bool] = lambda _: True
    ) -> RowFilter:
        """Bind the conditions that a column's minimum and maximum can refute, and drop the rest."""

        def select(conditions: Iterable[Condition]) -> Iterable[Condition]:
            for condition in conditions:
                # A file may lack the column, or have any type for one without values.
                with suppress(KeyError, IngestError):
                    dtype = schema.field(condition.column).type
                    bound = condition.bind(dtype)
                    if _is_refutable(bound, dtype) and is_reliable(bound):
                        yield bound

        return RowFilter([list(select(conditions)) for conditions in self.alternatives])

    def as_expression(self) -> pc.Expression:
        """Return a bound filter for `pyarrow.dataset`."""
        alternatives = []
        for conditions in self.alternatives:
            tests = [condition.evaluate(pc.field(condition.column)) for condition in conditions]
            alternatives.append(reduce(pc.and_kleene, tests))
        return reduce(pc.or_kleene, alternatives)


ALL_ROWS = RowFilter([[]])


def parse_filters(filters: Filters | None) -> RowFilter:
    """Check the form of the argument ``filters``."""
    match filters:
        case None | []:
            return ALL_ROWS
        case [[str(), *_], *_]:
            return RowFilter([list(map(_parse_condition, filters))])
        case [*_] if all(isinstance(each, list | tuple) and each for each in filters):
            return RowFilter([list(map(_parse_condition, each)) for each in filters])
    raise IngestError(
        f"filters must be a list such as [('day', '>=', '2027-01-01')], or a list of such lists, "
        f"found {filters!r:.200}"
    )


def _parse_condition(given: object) -> Condition:
    operators = [*COMPARISONS, *_MEMBERSHIPS]
    label = f"filters has {given!r:.200}"
    match given:
        case [str(column), str(operator), operand] if operator in operators:
            is_list = pd.api.types.is_list_like(operand)
        case _:
            raise IngestError(f"{label}: give (column, operator, value), with one of {operators}")
    if is_list != (operator in _MEMBERSHIPS):
        raise IngestError(f"{label}: give a list to 'in' and 'not in', and one value to the others")
    try:
        # Unlike Arrow, pandas keeps nanoseconds, and takes all of NumPy's scalars.
        listed = pd.Series(
            list(cast("Iterable[object]", operand)) if is_list else [operand], dtype=object
        )
        values = pa.array(listed if listed.hasnans else listed.infer_objects())
    except _CONVERSION_ERRORS as error:
        raise IngestError(f"{label}: give numbers, text or times of one type ({error})") from error
    if values.null_count and not is_list:
        raise IngestError(
            f"{label}: to select missing values, use ({column!r}, 'in', [None, float('nan')])"
        )
    lists_nan = any(pd.api.types.is_float(value) for value in listed[listed.isna()])
    return Condition(column, operator, values, lists_nan)


def _is_refutable(condition: Condition, dtype: pa.DataType) -> bool:
    """Whether bounds can rule out a match. They omit null and NaN, and must not be rounded."""
    if condition.operator in ("!=", "not in") or condition.values.null_count:
        return False
    if condition.orders_digits:  # Only the values show whether the order of the text holds.
        return False
    if pa.types.is_floating(dtype):  # Parquet's lower bound for 0.0 is -0.0, which is not "in" [0].
        return condition.operator in COMPARISONS
    return bool(condition.values.type == dtype)


def _is_time(dtype: pa.DataType) -> bool:
    return bool(pa.types.is_timestamp(dtype) or pa.types.is_date(dtype))


def _convert_values(values: pa.Array, dtype: pa.DataType) -> pa.Array:
    """Make values comparable with a column. They get its very type unless that would round them."""
    is_text = pa.types.is_string(values.type) or pa.types.is_large_string(values.type)
    if values.null_count == len(values):
        values = pa.nulls(len(values), dtype)
    elif _is_time(dtype) and (is_text or _is_time(values.type)):
        values = _parse_times(values, zone=getattr(dtype, "tz", None))
    elif pa.types.is_decimal(dtype):  # The float 19.99 stands for the decimal that it prints as.
        values = pa.array([text and Decimal(text) for text in values.cast(pa.string()).to_pylist()])
    elif pa.types.is_boolean(values.type) and pa.types.is_floating(dtype):
        values = values.cast(dtype)  # A dataset holds booleans as floats.
    elif is_text or pa.types.is_decimal(values.type):
        values = _parse_text(values.cast(pa.string()), dtype)
    pc.equal(pa.nulls(len(values), dtype), values)  # This raises if the types do not go together.
    with suppress(pa.ArrowException):
        converted = values.cast(dtype)
        if converted.cast(values.type).equals(values):
            return converted
    return values


def _parse_text(text: pa.Array, dtype: pa.DataType) -> pa.Array:
    if pa.types.is_integer(dtype):
        with suppress(pa.ArrowInvalid):
            return text.cast(dtype)
    is_number = pa.types.is_integer(dtype) or pa.types.is_floating(dtype)
    return text.cast(pa.float64() if is_number else dtype)


def _parse_times(values: pa.Array, zone: str | None) -> pa.Array:
    """Read ISO 8601. As in pandas, a time without an offset is in the zone of the column."""
    listed = values.to_pylist()
    for text in listed:
        if isinstance(text, str):
            datetime.fromisoformat(text)  # pandas would take a month for its first day.
    times = pd.DatetimeIndex(pd.to_datetime(listed, format="ISO8601"))
    return pa.array(times.tz_localize(zone) if times.tz is None else times)

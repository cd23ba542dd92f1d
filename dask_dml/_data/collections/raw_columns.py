"""The columns of the table that a dataset was written from, and the features that they became.

Selecting columns, joining parties and giving new rows to a model are all one operation: `rearrange`
turns the features of some `RawColumns` into those of others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.collections.coded_array import CodedArray
from dask_dml._data.collections.dask_arrays import has_column_chunks, with_whole_samples
from dask_dml._data.values.category_names import category_name
from dask_dml._math.matrix.categorical import NO_CATEGORY, CategoricalBlock
from dask_dml._utils.batches import consecutive_slices
from dask_dml._utils.objects import index_by_value, shorten_reprs
from dask_dml.errors import DataError

if TYPE_CHECKING:
    import dask.array as da

Category: TypeAlias = str | float | None  # None is the category of blanks.
# The second is for a column in which "missing" is also a value.
_BLANK_NAMES = ("missing", "<blank>")
NAN_CODE = -2  # that of a blank whose one-hot features are all NaN
BOOLEAN_ALIASES = {"False": "0", "True": "1", "0": "False", "1": "True"}


@dataclass(frozen=True)
class RawColumns:
    """How a table's columns become features.

    - ``names``: all columns, in the order of their features. Those in ``categorical`` come last.
    - ``categorical``: the categories of the columns that blocks hold as codes.
    - ``one_hot``: those of the columns whose features stand among the numbers, as dense columns.
      That is so in a join of parties' columns, and in stores and models of version 0.2 or older.
    - ``fills``: for some of these, the category that an imputer gives to blanks.
    - ``has_nan_blanks``: whether ``one_hot`` columns have NaN for blanks, as in version 0.1.
    - ``dtype``: that of the features.
    - ``decimals``, ``na_values``: how the CSV files were read.
    """

    names: Sequence[str]
    one_hot: Mapping[str, list[Category]] = field(default_factory=dict)
    categorical: Mapping[str, list[Category]] = field(default_factory=dict)
    fills: Mapping[str, Category] = field(default_factory=dict)
    has_nan_blanks: bool = False
    dtype: str = field(default="float64", compare=False)
    decimals: Mapping[str, str] = field(default_factory=dict, compare=False)
    na_values: Sequence[str] = field(default=(), compare=False)

    @classmethod
    def of_features(
        cls,
        features: Sequence[str],
        one_hot: Mapping[str, list[Category]],
        categorical: Mapping[str, list[Category]],
    ) -> RawColumns:
        """Recover the columns from the names of their features."""
        encoded = cls([*one_hot, *categorical], one_hot, categorical)
        if not encoded.names:
            return cls(features)
        column_of = {name: each for each in one_hot for name in encoded.name_features(each)}
        numbers = features[: len(features) - sum(map(len, categorical.values()))]
        names = [column_of.get(name, name) for name in numbers]
        return replace(encoded, names=list(dict.fromkeys([*names, *encoded.names])))

    @classmethod
    def side_by_side(cls, parts: Sequence[RawColumns]) -> RawColumns:
        """Join the columns of parties. Codes remain only if no other party has columns."""
        filled = [part for part in parts if part.names]
        if len(filled) == 1:
            return filled[0]
        return cls(
            names=[name for part in parts for name in part.names],
            one_hot={name: each for part in parts for name, each in part.encoded.items()},
            fills={name: fill for part in parts for name, fill in part.fills.items()},
            has_nan_blanks=any(part.has_nan_blanks for part in parts),
            dtype=np.result_type(*(part.dtype for part in parts if part.names)).name,
            decimals={name: mark for part in parts for name, mark in part.decimals.items()},
            na_values=list_shared_na_values(parts),
        )

    @cached_property
    def encoded(self) -> dict[str, list[Category]]:
        """The categories of all columns that have some."""
        return {**self.one_hot, **self.categorical}

    @property
    def feature_names(self) -> Sequence[str]:
        """The names of the features, such as "age" and "arm=drug"."""
        if not self.encoded:
            return self.names
        return [feature for column in self.names for feature in self.name_features(column)]

    @property
    def n_stored(self) -> int:
        """The number of values that a block holds for each row."""
        return len(self.names) + sum(len(categories) - 1 for categories in self.one_hot.values())

    def name_features(self, column: str) -> list[str]:
        """Return the names of one column's features."""
        categories = self.encoded.get(column)
        if categories is None:
            return [column]
        return [f"{column}={name}" for name in name_categories(categories)]

    def locate_features(self) -> dict[str, slice]:
        """Return the positions of each column's features."""
        widths = (len(self.name_features(column)) for column in self.names)
        return dict(zip(self.names, consecutive_slices(widths), strict=True))

    def get_code(self, column: str, value: Category) -> int:
        """Return the code of one value; see `get_codes`."""
        return int(self.get_codes(column, [value])[0])

    def get_codes(self, column: str, values: Sequence[Category]) -> NDArray[np.int32]:
        """Return the positions of values among a column's categories, or `NO_CATEGORY`."""

        def spell(value: Category) -> str | None:
            return None if value is None else category_name(value)

        categories = self.encoded[column]
        # As in raw rows, the name of the blanks' feature stands for them too.
        codes = index_by_value(list(map(spell, categories)))
        codes.update(index_by_value(name_categories(categories)))
        for name, alias in BOOLEAN_ALIASES.items():
            codes.setdefault(alias, codes.get(name, NO_CATEGORY))
        if self.has_nan_blanks and column in self.one_hot:
            codes.setdefault(None, NAN_CODE)
        if column in self.fills:
            codes[None] = codes[spell(self.fills[column])]
        return np.array([codes.get(spell(value), NO_CATEGORY) for value in values], np.int32)

    def check_selection(self, names: Collection[str]) -> None:
        """Raise DataError unless ``names`` lists some of the columns, each once."""
        known = set(self.names)
        choices = f"choose from {shorten_reprs(self.names)}"
        if isinstance(names, str) or not len(names):
            raise DataError(f"select needs a list of columns, found {names!r}: {choices}")
        if unknown := [name for name in names if name not in known]:
            raise DataError(
                f"select: there is no column {shorten_reprs(unknown)}; {choices}. The target, "
                "weights and ids are always kept"
            )
        if repeated := [name for name, count in Counter(names).items() if count > 1]:
            raise DataError(f"select lists {shorten_reprs(repeated)} twice: list each column once")

    def select(self, names: Sequence[str]) -> RawColumns:
        """Keep some columns, in this order as far as possible."""
        return replace(
            self,
            names=sorted(names, key=self.categorical.__contains__),
            one_hot={name: self.one_hot[name] for name in names if name in self.one_hot},
            categorical={
                name: self.categorical[name] for name in names if name in self.categorical
            },
            decimals={name: self.decimals[name] for name in names if name in self.decimals},
        )

    def without(self, names: Collection[str]) -> RawColumns:
        """Leave out some columns."""
        return self.select([name for name in self.names if name not in names]) if names else self

    def with_categories(self, categories: Mapping[str, list[Category]]) -> RawColumns:
        """Give some of the encoded columns other categories."""
        return replace(
            self,
            one_hot={name: categories.get(name, own) for name, own in self.one_hot.items()},
            categorical={name: categories.get(name, own) for name, own in self.categorical.items()},
        )

    def with_codes(self) -> RawColumns:
        """Hold all categories as codes, as `ingest` does."""
        coded = replace(self, one_hot={}, categorical=self.encoded, has_nan_blanks=False)
        return coded.select(self.names) if self.one_hot else self

    def arrange(self, names: Sequence[str]) -> RawColumns:
        """Keep some columns in exactly this order, as dense features if codes would not be last."""
        selected = self.select(names)
        if selected.names == list(names):
            return selected
        return replace(selected, names=names, one_hot=selected.encoded, categorical={})

    def mark_codes(self, X: da.Array) -> da.Array:
        """Return the features of these columns as an array that keeps their codes, if any."""
        return CodedArray.wrap(X, tuple(map(len, self.categorical.values())))

    def without_blanks(self, columns: Collection[str]) -> RawColumns:
        """Remove the category of blanks from some of the encoded columns."""
        return self.with_categories({name: drop_blank(self.encoded[name]) for name in columns})


def drop_blank(categories: Sequence[Category]) -> list[Any]:
    """Return the categories that are real values."""
    return [value for value in categories if value is not None]


def name_categories(categories: Sequence[Category]) -> list[str]:
    """Return the categories as they appear in the names of features."""
    usual, fallback = _BLANK_NAMES
    blank = fallback if usual in categories else usual
    return [blank if value is None else category_name(value) for value in categories]


def is_blank_feature(name: str) -> bool:
    """Whether a feature marks the rows in which its column is missing."""
    return name.endswith(tuple(f"={blank}" for blank in _BLANK_NAMES))


def list_shared_na_values(parts: Sequence[RawColumns]) -> list[str]:
    """Return the markers that all parties have read as missing. Others may be real values."""
    return [mark for mark in parts[0].na_values if all(mark in part.na_values for part in parts)]


class _Recoding(NamedTuple):
    """How to give one column new category codes."""

    source: int | slice  # its position among the codes, or those of its one-hot features
    codes: NDArray[np.int32]  # for each old code, and last for a row that has none
    size: int

    def apply(self, block: CategoricalBlock) -> NDArray[np.int32]:
        if isinstance(self.source, int):
            return self.codes.take(block.codes[:, self.source])
        has_none = np.ones(len(block), bool)
        is_hot = np.column_stack([block.numbers[:, self.source] == 1.0, has_none])
        return np.asarray(self.codes.take(is_hot.argmax(axis=1)))


def as_one_hot(codes: NDArray[np.int32], n_categories: int) -> NDArray[np.float32]:
    """Return the one-hot features of one column."""
    one_hot = np.asarray(codes[:, None] == np.arange(n_categories), np.float32)
    one_hot[codes == NAN_CODE] = np.nan
    return one_hot


def rearrange(X: da.Array, source: RawColumns, target: RawColumns) -> da.Array:
    """Lazily turn the features of ``source`` into whole rows of those of ``target``.

    A category that ``target`` lacks becomes zeros.
    """
    if source == target:
        return with_whole_samples(X)
    # Indexing reads only the chunks that are needed, but is slow for numbers next to codes.
    if target.names and not target.encoded and (has_column_chunks(X) or not source.categorical):
        spans = source.locate_features()
        return with_whole_samples(X[:, [spans[name].start for name in target.names]])
    rearranged: da.Array = with_whole_samples(X).map_blocks(
        plan_rearranging(source, target),
        chunks=(X.chunks[0], (len(target.feature_names),)),
        meta=np.empty((0, 0), X.dtype),
    )
    return rearranged


def plan_rearranging(source: RawColumns, target: RawColumns) -> Callable[[Any], Any]:
    """Return a function that does `rearrange` for one block of whole rows."""
    spans = source.locate_features()
    encoded = target.encoded
    sources: dict[str, int | slice] = {**spans, **index_by_value(list(source.categorical))}
    recodings = {
        name: _Recoding(sources[name], target.get_codes(name, [*own, None]), len(encoded[name]))
        for name, own in source.encoded.items()
        if name in encoded
    }
    as_numbers = (name for name in target.names if name not in target.categorical)
    return partial(
        _rearrange_block,
        numbers=[recodings.get(name, spans[name]) for name in as_numbers],
        groups=[recodings[name] for name in target.categorical],
    )


def _rearrange_block(
    block: Any, *, numbers: Sequence[slice | _Recoding], groups: Sequence[_Recoding]
) -> NDArray[Any] | CategoricalBlock:
    n_rows = block.shape[0]
    if not isinstance(block, CategoricalBlock):
        block = CategoricalBlock(block, codes=np.empty((n_rows, 0), np.int32), sizes=())
    columns = [
        block.numbers[:, each]
        if isinstance(each, slice)
        else as_one_hot(each.apply(block), each.size)
        for each in numbers
    ]
    matrix = np.hstack([np.empty((n_rows, 0), block.dtype), *columns])
    if not groups:
        return matrix
    codes = np.column_stack([group.apply(block) for group in groups])
    return CategoricalBlock(matrix, codes, tuple(group.size for group in groups))

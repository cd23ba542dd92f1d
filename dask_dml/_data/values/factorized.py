"""A column as codes and distinct names, which is computed once for all who need its categories.

Comparing strings is slow, so the hash that gives a row its fold, the counts and all encoders of a
column share this result. A categorical or an Arrow dictionary brings its codes along.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, cast

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.values.category_keys import ABSENT, Keys, hash_names
from dask_dml._data.values.category_names import (
    as_text,
    category_name,
    read_codes,
    respell_names,
)
from dask_dml._data.values.dtypes import is_dictionary
from dask_dml._data.values.texts import encode_text
from dask_dml._math import kernels

if TYPE_CHECKING:
    import pandas as pd
    import pyarrow as pa

# Up to this many names are looked up faster in Python than by Arrow's kernels.
_FEW_NAMES = 100


@dataclass(frozen=True, eq=False)
class FactorizedColumn:
    """Each row's code (-1 if missing), and the distinct names that the codes stand for."""

    codes: NDArray[np.int32]
    names: pa.LargeStringArray

    @classmethod
    def of(cls, column: pd.Series[Any]) -> FactorizedColumn:
        """Read a column of any kind as categories."""
        return cls(*read_categories(column))

    @cached_property
    def keys(self) -> Keys:
        """The hash of each name."""
        return hash_names(self.names)

    @cached_property
    def counts(self) -> NDArray[np.int64]:
        """The number of rows of each name."""
        counts = np.zeros(1 + len(self.names), np.int64)
        kernels.count_rows(self.codes, counts)
        return counts[1:]

    @cached_property
    def respelled(self) -> tuple[NDArray[np.intp], pa.LargeStringArray]:
        """The codes of the names whose `plain_name` differs, and these plain names."""
        return respell_names(self.names)

    def choose_matches(self, as_written: NDArray[Any], as_plain: NDArray[Any]) -> NDArray[Any]:
        """Return each name's match in a table or, if it is `ABSENT`, that of its plain name.

        ``as_written`` has the matches of ``names``, and ``as_plain`` those of `respelled`.
        """
        respelled_codes, _ = self.respelled
        is_unknown = as_written[respelled_codes] == ABSENT
        matches = as_written.copy()
        matches[respelled_codes[is_unknown]] = as_plain[is_unknown]
        return matches

    def read_codes(self, codes: Mapping[str, int], other: int, missing: int) -> NDArray[np.int32]:
        """Like the function `read_codes`, but look up each name only once."""
        import pyarrow as pa
        from pyarrow import compute

        if len(self.names) <= _FEW_NAMES:
            return self.spread(read_codes(self.names.to_pylist(), codes, other, missing), missing)
        known = pa.array(list(codes), pa.large_string())

        def find(names: pa.LargeStringArray) -> NDArray[np.int32]:
            return np.asarray(compute.index_in(names, known).fill_null(ABSENT))

        _, plain = self.respelled
        positions = self.choose_matches(find(self.names), find(plain))
        # `ABSENT` selects the last entry.
        return self.spread(np.array([*codes.values(), other], np.int32).take(positions), missing)

    def spread(self, by_name: NDArray[Any], missing: int) -> NDArray[Any]:
        """Give each row the entry of its name, or else ``missing``."""
        return np.append(by_name, by_name.dtype.type(missing)).take(self.codes)


def factorize(column: pd.Series[Any]) -> tuple[NDArray[np.intp], Any]:
    """Return each row's category code (-1 if missing) and the array of categories.

    Values of mixed types, and unhashable ones, are first replaced by their `category_name`.
    """
    import pandas as pd

    codes: Any
    if isinstance(column.dtype, pd.CategoricalDtype):
        codes = column.cat.codes.to_numpy(np.intp)
        return codes, column.cat.categories
    if is_dictionary(column.dtype):
        return factorize_dictionaries(cast(Any, column.array).__arrow_array__())
    pandas_factorize: Any = pd.factorize
    kind = pd.api.types.infer_dtype(column) if column.dtype == np.dtype(object) else ""
    if not kind.startswith("mixed"):  # pandas would merge 0 and False in a mixed column.
        with suppress(TypeError, NotImplementedError):  # Lists, for example, are unhashable.
            codes, categories = pandas_factorize(column)
            return codes, categories
    codes, categories = pandas_factorize(
        column.astype(object).map(category_name, na_action="ignore")
    )
    return codes, categories


def factorize_dictionaries(values: pa.ChunkedArray) -> tuple[NDArray[np.intp], Any]:
    """Like `factorize`, but for dictionary arrays, of which only the used entries are hashed.

    Each chunk has its own dictionary, whose entries may repeat or be null.
    """
    import pandas as pd
    import pyarrow as pa

    entries = [pa.nulls(1, values.type.value_type)]  # Missing values point to this one.
    entry_of_row = [np.arange(0)]
    n_entries = 1
    for chunk in values.chunks:
        indices = chunk.indices.cast(pa.int64()).fill_null(-1).to_numpy()
        indices, used = _drop_unused(indices, chunk.dictionary)
        entries.append(used)
        entry_of_row.append(np.where(indices < 0, 0, indices + n_entries))
        n_entries += len(used)
    codes, categories = factorize(pa.chunked_array(entries).to_pandas(types_mapper=pd.ArrowDtype))
    return codes.take(np.concatenate(entry_of_row)), categories


def _drop_unused(codes: NDArray[np.intp], categories: Any) -> tuple[NDArray[np.intp], Any]:
    """Return new codes, and the categories that occur."""
    is_used = np.bincount(codes + 1)[1:] > 0  # The shift makes room for the code -1.
    if np.count_nonzero(is_used) == len(categories):
        return codes, categories
    new_codes = np.append(np.cumsum(is_used) - 1, -1)
    return new_codes.take(codes), categories.take(np.flatnonzero(is_used))


def read_categories(column: pd.Series[Any]) -> tuple[NDArray[np.int32], pa.LargeStringArray]:
    """Return each row's category code (-1 if missing), and the distinct names that occur."""
    import pandas as pd
    import pyarrow as pa

    if isinstance(column.array, pd.arrays.ArrowStringArray):
        return encode_text(column.array.__arrow_array__())
    if is_dictionary(column.dtype):
        chunks = cast(Any, column.array).__arrow_array__().chunks
        if len(chunks) == 1 and chunks[0].type == pa.dictionary(pa.int32(), pa.string()):
            # These are codes and names already, unless some names are unused, null or repeated.
            own = chunks[0].indices.fill_null(-1).to_numpy()
            own, used = _drop_unused(own, chunks[0].dictionary)
            _, names = encode_text(used.cast(pa.large_string()))
            if len(names) == len(used):
                return own.astype(np.int32, copy=False), names
    codes, categories = factorize(column)
    if isinstance(column.dtype, pd.CategoricalDtype):
        # The dtype may list the categories of all partitions, so we find those that occur here.
        codes, categories = _drop_unused(codes, categories)
    names = as_text(categories).cast(pa.large_string())
    # Among other types, several categories can have the same name, such as 1 and "1".
    if categories.inferred_type not in ("string", "integer") or names.null_count:
        code_of_category, names = encode_text(names)
        codes = np.append(code_of_category.astype(np.intp), -1).take(codes)
    return codes.astype(np.int32), names

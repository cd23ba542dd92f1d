"""A column as codes and distinct names, which is computed once for all who need its categories."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from dask_dml import _kernels
from dask_dml._partitions.values.category_keys import ABSENT, Keys, hash_names
from dask_dml._partitions.values.dtypes import read_categories, read_codes, respell_names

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
        _kernels.count_rows(self.codes, counts)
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

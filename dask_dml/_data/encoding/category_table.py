"""The fitted table that turns each of a column's many categories into a few numbers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.values.category_keys import (
    ABSENT,
    Keys,
    hash_name,
    hash_names,
    locate_keys,
)
from dask_dml._data.values.category_names import category_name, plain_name
from dask_dml._data.values.dtypes import is_missing_value
from dask_dml._data.values.factorized import FactorizedColumn
from dask_dml._utils.serialization import check_arrays, require

# The position of a missing value in a `CategoryTable`. An unseen category is `ABSENT`, which is -1.
MISSING_POSITION = -2


@dataclass(frozen=True, eq=False)
class CategoryTable:
    """Numeric features, such as the mean target, for each of k categories.

    - ``features``: the names of the features.
    - ``keys``: the sorted hashes of the categories' names; see `category_keys`.
    - ``values``: shape (n_folds, k + 2, n_features). The last two positions are for missing values
      and for unseen categories. Only the table that encodes the training rows has several folds.
    """

    features: Sequence[str]
    keys: Keys
    values: NDArray[np.float32]

    def __post_init__(self) -> None:
        n_folds = len(self.values)
        n_positions = len(self.keys) + 2  # The extra two are for missing and unseen values.
        shape = n_folds, n_positions, len(self.features)
        check_arrays(np.uint64, (len(self.keys),), keys=self.keys)
        check_arrays(np.float32, shape, values=self.values)
        are_keys_sorted = np.all(self.keys[:-1] <= self.keys[1:])
        require(n_folds > 0 and are_keys_sorted, "keys")

    @property
    def name(self) -> str:
        """The first feature, which tells this table from the others of a vectorizer."""
        return self.features[0]

    def locate_rows(self, column: FactorizedColumn) -> NDArray[np.intp]:
        """Return the position of each row's name, or else of its `plain_name`, or else `ABSENT`.

        A missing value gives `MISSING_POSITION`.
        """
        _, plain = column.respelled
        as_written = self._locate_keys(column.keys)
        as_plain = self._locate_keys(hash_names(plain))
        return column.spread(column.choose_matches(as_written, as_plain), MISSING_POSITION)

    def _locate_keys(self, keys: Keys) -> NDArray[np.intp]:
        order = np.argsort(keys)  # Sorting first saves more cache misses than it costs.
        positions = np.empty(len(keys), np.intp)
        positions[order] = locate_keys(self.keys, keys[order])
        return positions

    def locate_value(self, value: object) -> int:
        """Like `locate_rows`, but for one Python value and without the overhead of Arrow."""
        if not isinstance(value, str) and is_missing_value(value):
            return MISSING_POSITION
        name = category_name(value)
        # Try the name as it is, such as "01067", and then its plain spelling "1067" if that
        # differs.
        for spelling in dict.fromkeys([name, plain_name(name)]):
            key = np.uint64(hash_name(spelling))
            position = int(self.keys.searchsorted(key))
            if position < len(self.keys) and self.keys[position] == key:
                return position
        return ABSENT

    def get_values(
        self, positions: NDArray[np.intp], folds: NDArray[np.int64] | None
    ) -> NDArray[np.float32]:
        """Return the features at some positions, each in the version for its row's fold.

        The positions `MISSING_POSITION` and `ABSENT` are negative, and so select the last two.
        ``folds`` may be None only for a table with one fold.
        """
        _, n_positions, n_features = self.values.shape
        if folds is not None:  # One flat index is twice as fast as a pair.
            positions = folds * n_positions + positions + n_positions * (positions < 0)
        return self.values.reshape(-1, n_features).take(positions, axis=0)

"""The names of columns that have none."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from operator import eq
from typing import overload

import numpy as np
from numpy.typing import NDArray


@dataclass(frozen=True, eq=False)
class NumberedNames(Sequence[str]):
    """The names x0, x1, ... of some columns. There may be millions, so each is made on demand."""

    numbers: range | NDArray[np.int64]

    def __len__(self) -> int:
        return len(self.numbers)

    @overload
    def __getitem__(self, index: int) -> str: ...
    @overload
    def __getitem__(self, index: slice) -> NumberedNames: ...
    def __getitem__(self, index: int | slice) -> str | NumberedNames:
        if isinstance(index, slice):
            return NumberedNames(self.numbers[index])
        return f"x{self.numbers[index]}"

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Sequence) or len(other) != len(self):
            return False
        other_numbers = other.numbers if isinstance(other, NumberedNames) else None
        if isinstance(self.numbers, range) and isinstance(other_numbers, range):
            return self.numbers == other_numbers
        return all(map(eq, self, other))

    def __hash__(self) -> int:
        return len(self)


def default_names(n_columns: int) -> NumberedNames:
    """Return x0, x1, ..., as scikit-learn names unnamed columns."""
    return NumberedNames(range(n_columns))


def select_names(names: Sequence[str], columns: NDArray[np.int64] | None) -> Sequence[str]:
    """Return the names of some columns, or all names for None."""
    if columns is None:
        return names
    if names == default_names(len(names)):
        return NumberedNames(columns)
    return [names[column] for column in columns.tolist()]

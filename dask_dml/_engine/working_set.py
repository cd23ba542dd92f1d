"""Lets the cost of sparse data follow the columns that occur, instead of its width.

The data summary lists the *used columns*, in which any block stores a value. The solver's model has
only those, and a column's position among them is its *key*. Each block renumbers its own columns,
its *working set*, once. It then takes only their coefficients, and answers in `KeyedValues`.

See Li et al. 2014, "Scaling distributed machine learning with the parameter server".
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np

from dask_dml._engine.query import Block, Step
from dask_dml._math.matrix.keyed import (
    Keys,
    PackedKeys,
    drop_empty_columns,
    merge_keys,
    spread_columns,
    unpack_keys,
)
from dask_dml._math.matrix.operations import BlockMatrix, Csr
from dask_dml.errors import DataError

_NAME = "working-set"


@dataclass(frozen=True, eq=False)
class WorkingSet:
    """A sparse block without its empty columns."""

    X: Csr  # shape (n, m)
    keys: Keys  # shape (m,)
    n_used: int  # the number of used columns in all blocks

    def list_terms(self, n_terms: int) -> Keys:
        """Return the keys, and then the model's terms that are no columns, such as an intercept."""
        return np.append(self.keys, np.arange(self.n_used, n_terms))


@dataclass(frozen=True, eq=False)
class RenumberColumns(Step):
    """Computes a block's `WorkingSet`. Later queries must use that, since X may be missing."""

    used: PackedKeys
    # By block: columns to include although the block has no values in them.
    adopted: Mapping[int, PackedKeys] = field(default_factory=dict)

    name = _NAME
    reads = frozenset({"X"})

    @cached_property
    def _unpacked(self) -> Keys:
        return unpack_keys(self.used)

    def __call__(self, block: Block) -> WorkingSet:
        columns, X = drop_empty_columns(block.X)
        if block.number in self.adopted:
            columns, positions, _ = merge_keys(columns, unpack_keys(self.adopted[block.number]))
            X = spread_columns(X, positions, len(columns))
        used = self._unpacked
        keys = np.searchsorted(used, columns)
        if not np.array_equal(used.take(keys, mode="clip"), columns):
            raise DataError(
                f"X has values in other columns of block {block.number} than when it was first "
                "read: persist it or write it to a dataset, so that it cannot change during the fit"
            )
        return WorkingSet(X, keys, len(used))


def list_needed_fields(reads: Collection[str], steps: Iterable[Step]) -> Collection[str]:
    """Leave X out of a query's ``reads`` if a working set replaces it, so it can stay on disk."""
    gets_working_set = "kept" in reads and any(isinstance(step, RenumberColumns) for step in steps)
    return set(reads) - {"X"} if gets_working_set else reads


def get_working_set(block: Block) -> WorkingSet | None:
    """Return a block's working set, or None if the fit uses all columns."""
    return block.kept.get(_NAME)


def select_used_columns(block: Block) -> BlockMatrix:
    """Return a block's X with a column for each feature of the solver's model."""
    own = get_working_set(block)
    X: BlockMatrix = block.X if own is None else spread_columns(own.X, own.keys, own.n_used)
    return X

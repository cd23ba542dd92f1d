"""Refuses the selections, weights and columns whose totals would show a few rows, or one site.

Totals can be subtracted from each other. Rows that have been in the same selections, equally often,
form a *cell*, and no combination of totals can divide one. So each cell must have enough rows at
every site. Weights and columns could divide it, and have rules of the same kind.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias

import dask.array as da
import numpy as np
from numpy.typing import NDArray

from dask_dml._data.blocks.parties.access import MIN_GROUP_ROWS
from dask_dml._data.collections.compute import compute
from dask_dml._engine.query import Block, Query
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml._math.matrix.sampling import rank_rows
from dask_dml._tools.study.exit import Exit, Topic, fingerprint
from dask_dml._utils.hashing import hash_value
from dask_dml._utils.objects import shorten_list
from dask_dml._utils.typing import Array
from dask_dml.ensemble._thresholds import count_distinct, list_columns
from dask_dml.errors import IncompatibleError

# How many rows have each value, where None stands for NaN. It is None if there are many values.
ValueCounts: TypeAlias = Counter[float | None] | None

_UNSELECTED = 0  # the cell of the rows that have been in no selection
# With fewer, one site could subtract its own part of a total, and have that of another.
_MIN_SITES = 3


def count_values(values: Array, n_rows: int, min_rows: int) -> ValueCounts:
    """Count a column's values, unless they are too many for `is_rare`. Zeros may be omitted."""
    distinct, counts = count_distinct(values, n_rows)
    if len(distinct) > min_rows:
        return None
    pairs = zip(distinct.tolist(), counts.tolist(), strict=True)
    return +Counter({**dict(pairs), None: n_rows - int(counts.sum())})


def is_rare(counts: ValueCounts, min_rows: int) -> bool:
    """Whether some rows but too few differ from the commonest value, with or without the blanks."""
    if counts is None:
        return False
    present = [n_rows for value, n_rows in counts.items() if value is not None]
    n_differing = (sum(each) - max(each, default=0) for each in (counts.values(), present))
    return any(0 < n_rows < min_rows for n_rows in n_differing)


def _get_constant(counts: ValueCounts) -> list[float | None]:
    """Return the only value in a list, which is empty if there are several."""
    return list(counts) if counts is not None and len(counts) == 1 else []


@dataclass(frozen=True)
class CountValues(Query[Any]):
    """Returns the `ValueCounts` of each feature and of the target. They stay at their site."""

    min_rows: int

    reads = frozenset({"X", "y"})

    def __call__(self, block: Block) -> list[ValueCounts]:
        X = block.X.to_csr() if isinstance(block.X, CategoricalBlock) else block.X
        is_numeric = block.y.ndim == 1 and block.y.dtype.kind in "biuf"
        columns = [*list_columns(X), block.y if is_numeric else np.empty(0)]
        return [count_values(each, X.shape[0], self.min_rows) for each in columns]


class StoreSecrets(NamedTuple):
    """What a site has found in its store, and has kept to itself."""

    # By column, the features of the categories that have too few rows.
    rare_categories: Mapping[str, Sequence[str]]
    rare_classes: Sequence[str]
    has_rare_target: bool  # see `is_rare`


class RevealingColumns(NamedTuple):
    """Masks of the features that all sites know to need a permission."""

    is_rare: NDArray[np.bool_]  # at a site that does not allow it
    is_local: NDArray[np.bool_]  # whether it tells sites apart


class DisclosureRules:
    """Applies the rules at one site. All sites must call these methods at the same time.

    ``n_rows`` has the size of each party's store, and ``weight`` the weights in this one's.
    ``local_columns`` have a category that too few sites have.
    """

    def __init__(
        self,
        exit: Exit,
        n_rows: Mapping[str, int],
        weight: da.Array | None,
        secrets: StoreSecrets,
        local_columns: Collection[str],
    ) -> None:
        self._exit = exit
        self._min_rows = exit.policy.min_rows
        self._n_rows = n_rows
        self._weight: Array | None = None if weight is None else compute(weight)[0]
        self._secrets = secrets
        self._local_columns = local_columns
        self._cells = np.full(n_rows[exit.party], _UNSELECTED, np.uint64)  # a hash for each row
        self._sizes: list[Mapping[str, int]] = []  # those of the selections so far
        self._stored_weights: set[str] = set()  # the hashes of their weights
        self._has_used_all_rows = False

    # -- selections and weights -------------------------------------------------------------

    def select(self, rows: NDArray[np.int64], n_rows: Mapping[str, int]) -> None:
        """Divide the cells by a selection, given the positions of its rows in this site's store."""
        topic = Topic("a selection", n_rows)
        self._exit.check(topic)
        cells = self._divide_cells(rows)
        with self._exit.failing_together():
            description = self._describe_cells(cells)
        if not self._exit.is_unanimous(topic.name, description):
            self._exit.require(
                "per-party",
                "a selection that, with the earlier ones or the stores' weights, sets apart rows "
                "of which some site has none",
            )
        self._cells = cells
        self._sizes.append(n_rows)
        if self._weight is not None:
            self._stored_weights.add(hash_value(self._weight[rows]))

    def check_filter(self, columns: Collection[str], rows: NDArray[np.int64]) -> None:
        """Raise at this site alone, before the number of the rows that meet a filter leaves it."""
        for column in self._secrets.rare_categories.keys() & set(columns):
            hidden = shorten_list(self._secrets.rare_categories[column])
            self._exit.require_own(
                "rare-categories",
                f"a filter tests {column!r}, and fewer than {self._min_rows} rows of this site "
                f"have {hidden}: merge or drop these values and ingest again",
            )
        if len(rows) >= self._min_rows:  # Of fewer, all sites are told only that.
            self._describe_cells(self._divide_cells(rows))

    def _divide_cells(self, rows: NDArray[np.int64]) -> NDArray[np.uint64]:
        number = len(self._sizes)
        repeats = np.bincount(rows, minlength=len(self._cells)).astype(np.uint64)
        divided = rank_rows(rank_rows(self._cells, number) + repeats, number)
        return np.where(repeats > 0, divided, self._cells)

    def _describe_cells(self, cells: NDArray[np.uint64]) -> list[object]:
        """Return what all sites must have in common, or raise if a cell is too small."""
        order = np.flatnonzero(cells != _UNSELECTED)
        order = order[np.argsort(cells[order])]
        names, starts, sizes = np.unique(cells[order], return_index=True, return_counts=True)
        problem = (
            "this selection, with the earlier ones or the store's weights, sets apart fewer than "
            f"{self._min_rows} rows of this site (--min-rows), which totals would reveal: make "
            "fewer or larger selections"
        )
        if (sizes < self._min_rows).any():
            self._exit.require_own("resampling", problem)
        if self._weight is None:
            return [names]
        by_cell = np.split(self._weight[order], starts[1:])
        weights = [count_values(each, len(each), self._min_rows) for each in by_cell]
        if any(is_rare(counts, self._min_rows) for counts in weights):
            self._exit.require_own("resampling", problem)
        return [names, list(map(_get_constant, weights))]

    def use_rows(self, n_rows: Mapping[str, int]) -> None:
        """Check that totals may be formed of this many rows of each party.

        The whole dataset counts as a selection only from now on, so that a script may begin by
        leaving out a few rows.
        """
        self._exit.check(Topic("", n_rows))
        if n_rows == self._n_rows and not self._has_used_all_rows:
            self.select(np.arange(len(self._cells)), n_rows)
            self._has_used_all_rows = True
        elif n_rows not in self._sizes:
            raise IncompatibleError(
                "a slice of predictions or of transformed rows is not supported in a study: select "
                "the rows of the dataset itself"
            )

    def use_weights(self, weight: da.Array | None, y: da.Array | None = None) -> None:
        """Check this site's weights, which are None if it has no rows in the selection."""
        with self._exit.failing_together():
            origin = None if weight is None else self._trace_weights(weight, y)
        if not self._exit.is_unanimous("sample_weight", origin):
            self._exit.require(
                "per-party", "a sample_weight that comes neither from the stores nor from y"
            )

    def _trace_weights(self, weight: da.Array, y: da.Array | None) -> object:
        """Return a value that all sites have only if their weights do not tell them apart."""
        values, labels = compute(weight.astype(np.float64), y)
        if hash_value(values) in self._stored_weights:
            return "the store"
        counts = count_values(values, len(values), self._min_rows)
        if is_rare(counts, self._min_rows):
            self._exit.require_own(
                "resampling",
                f"sample_weight sets apart fewer than {self._min_rows} rows of this site "
                "(--min-rows), which totals would reveal: give more rows such weights",
            )
        if constant := _get_constant(counts):
            return constant
        if labels is not None and labels.ndim == 1:
            by_class = set(zip(labels.tolist(), values.tolist(), strict=True))
            if len(by_class) == len(dict(by_class)) < len(labels):
                return sorted(by_class)
        return self._exit.party

    # -- columns ----------------------------------------------------------------------------

    def select_revealing(
        self, names: Sequence[str], counts: Sequence[ValueCounts]
    ) -> RevealingColumns:
        """Pool this site's `CountValues`. The masks have one more entry, for the target."""
        *features, target = counts
        # A subgroup with few events is common, so only the store is held to the full limit.
        min_target_rows = self._min_rows if self._secrets.has_rare_target else MIN_GROUP_ROWS
        is_rare_here = np.append(
            _mark_features(names, self._secrets.rare_categories)
            | [is_rare(each, self._min_rows) for each in features],
            is_rare(target, min_target_rows),
        )
        if is_rare_here.any():
            self._exit.needed.add("rare-categories")
        is_refused = is_rare_here & ("rare-categories" not in self._exit.policy.allows)
        constants = list(map(_get_constant, counts))
        prints = np.array(list(map(fingerprint, constants)), np.int64)
        varies = np.array([not constant for constant in constants])
        n_refusing, n_varying, all_prints = self._exit.compare(
            "columns", is_refused, varies, prints
        )
        is_one_constant = (n_varying == 0) & (all_prints == len(self._exit.parties) * prints)
        is_local = (n_varying < _MIN_SITES) & ~is_one_constant
        is_local[:-1] |= _mark_features(names, self._local_columns)
        return RevealingColumns(n_refusing > 0, is_local)

    def use_columns(self, names: Sequence[str], counts: Sequence[ValueCounts]) -> None:
        """Raise IncompatibleError at all sites if totals of these features need a permission."""
        revealing = self.select_revealing(names, counts)
        labels = np.array([*names, "the target"])
        if rare := labels[revealing.is_rare].tolist():
            hidden = [
                feature
                for column, features in self._secrets.rare_categories.items()
                if _mark_features(names, [column]).any()
                for feature in features
            ]
            raise IncompatibleError(
                f"at some site, fewer than its --min-rows rows set apart {shorten_list(rare)}, and "
                "totals would reveal them. Leave such columns out with ds.select, or that site "
                "needs --allow rare-categories"
                + (
                    f". Here, few rows have {shorten_list(hidden)}: merge or drop them"
                    * bool(hidden)
                )
            )
        if local := labels[revealing.is_local].tolist():
            self._exit.require(
                "per-party", f"a total of {shorten_list(local)}, which few sites have or vary in,"
            )


def list_local_columns(categories: Sequence[Mapping[str, Collection[object]]]) -> set[str]:
    """Return the columns with a category that too few sites have, given those of each site."""
    n_sites = Counter(
        (column, value) for own in categories for column in own for value in own[column]
    )
    return {column for (column, _), n in n_sites.items() if n < _MIN_SITES}


def _mark_features(names: Sequence[str], columns: Collection[str]) -> NDArray[np.bool_]:
    """Return which features stand for some of the raw columns, as codes or one-hot."""
    prefixes = tuple(f"{column}=" for column in columns)
    return np.array([f"{name}=".startswith(prefixes) for name in names])

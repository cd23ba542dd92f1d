"""How each field of each answer may leave a site. Anything that `DECLARATIONS` lacks is refused.

Plain numbers and arrays, also in tuples, lists and dicts, are masked sums, since that is how the
answers of blocks are added.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dask_dml._engine.data_summary import DataSummary
from dask_dml._engine.solvers.linear_sums.block_sums import Statistics
from dask_dml._engine.solvers.linear_sums.summary import JointMoments, LinearDataSummary
from dask_dml._math.matrix.grid_counts import CELL_BITS, GridCounts
from dask_dml._math.matrix.statistics import ColumnStatistics, Moments
from dask_dml._tools.study.exit import Exit, Topic, expect
from dask_dml._tools.study.masks import is_in_range
from dask_dml._utils.arrays import positive_or_one
from dask_dml._utils.objects import without_none
from dask_dml._utils.serialization import get_fields
from dask_dml._utils.typing import Array
from dask_dml.ensemble._binning import BinningSample
from dask_dml.ensemble._boosting_queries import Histograms
from dask_dml.ensemble._gradients import BoostingSums
from dask_dml.ensemble._quantization import GradientStats
from dask_dml.errors import IncompatibleError
from dask_dml.feature_selection._queries import TargetMoments
from dask_dml.metrics._plan import ScoredSamples
from dask_dml.metrics._r2 import SquaredErrors
from dask_dml.metrics._ranking import Table, tabulate
from dask_dml.metrics._reductions import BlockDeviances, RowGroups, sum_half_deviances

# An extreme is one row's value, so it is rounded outwards to this many significant bits.
RANGE_BITS = 4
# Each exchange of `Pool.add_by_key` reveals this many more bits of the keys.
_DIGIT_BITS = 4
_MAX_SCORES_PER_ROW = 100  # A micro average has one for each class.
_EPSILON = float(np.finfo(np.float64).eps)


class Pool:
    """Turns this site's answer into the total of all sites, in as many exchanges as that takes."""

    def __init__(self, exit: Exit, topic: Topic, list_classes: Callable[[], list[Any]]) -> None:
        self._exit = exit
        self._topic = topic
        self._list_classes = list_classes
        self._keys: list[object] = []  # those of the dicts so far, on which all sites must agree
        self.n_rows = sum(topic.n_rows.values())

    def total(self, answer: Any) -> Any:
        """Return the total of an answer, or of one of its parts."""
        if type(answer) in (list, tuple):
            return type(answer)(self.total(dict(enumerate(answer))).values())
        if type(answer) is dict:
            keys = sorted(answer, key=repr)
            self._keys.append(keys)
            plain = [key for key in keys if _is_numeric(answer[key])]
            totals = dict(zip(plain, self.add(*map(answer.get, plain)), strict=True))
            totals |= {key: self.total(answer[key]) for key in keys if key not in totals}
            return {key: totals[key] for key in answer}
        if answer is None:
            return None
        return self.add(answer)[0] if _is_numeric(answer) else self._total_record(answer)

    def _total_record(self, record: Any) -> Any:
        rules = DECLARATIONS.get(type(record), {})
        fields = get_fields(record) or {}
        if not rules or fields.keys() != {name for names in rules for name in names.split()}:
            raise self.refuse(f"an answer of the class {type(record).__name__}")
        for names, rule in rules.items():
            totals = rule(self, record, *map(fields.get, names.split()))
            fields.update(zip(names.split(), totals, strict=True))
        return type(record)(**fields)

    def add(self, *values: Any) -> list[Any]:
        """Return the masked sums of numbers or arrays, in one exchange."""
        if not values:
            return []
        arrays = [np.asarray(value) for value in values]
        signed = [each.astype(np.int64) if each.dtype.kind in "bu" else each for each in arrays]
        totals = self._exit.add(self._topic, signed, form=repr(self._keys))
        return [
            total.item() if type(value) in (int, float) else total[()]
            for value, total in zip(values, totals, strict=True)
        ]

    def bound(self, lower: ArrayLike, upper: ArrayLike) -> tuple[Array, Array]:
        """Return the range of all sites, each of which publishes its own, rounded outwards."""
        own = np.array([-_round_up(np.negative(lower)), _round_up(upper)])
        self._exit.check(self._topic)

        def parse(theirs: Any) -> Array:
            texts = [*theirs["lowest"], *theirs["highest"]]
            expect(all(type(text) is str for text in texts))
            bounds = np.array(list(map(float, texts))).reshape(own.shape)
            is_empty = (bounds[0] == math.inf) & (bounds[1] == -math.inf)
            expect(
                np.all(is_empty | (bounds[0] <= bounds[1])) and is_in_range(bounds[:, ~is_empty])
            )
            return bounds

        lowest, highest = own.reshape(2, -1).astype(str).tolist()  # JSON has no infinity.
        message = {"lowest": lowest, "highest": highest}
        by_party = self._exit.publish(self._topic, "rounded ranges", message, parse)
        ranges = np.array(list(by_party.values()))
        return ranges[:, 0].min(axis=0), ranges[:, 1].max(axis=0)

    def add_by_key(
        self, keys: NDArray[Any], values: NDArray[Any], *, n_bits: int, max_keys: int
    ) -> tuple[NDArray[np.uint64], NDArray[Any]]:
        """Add up a histogram that has too many possible bins to mask them all.

        The sites sum it by the leading bits of its keys, and then refine the bins that are in use.
        """
        self.require_histograms()
        keys = keys.astype(np.uint64)
        sizes = np.ceil(np.abs(values).sum(axis=tuple(range(1, values.ndim))))
        is_used = (sizes > 0) & (self._exit.party in self._topic.n_rows)
        keys = keys[is_used]
        base = 2**_DIGIT_BITS
        united = np.zeros(1, np.uint64)
        positions = np.zeros(len(keys), np.intp)  # those of the own keys' prefixes in `united`
        for shift in reversed(range(0, n_bits, _DIGIT_BITS)):
            bins = base * positions + ((keys >> shift) % base).astype(np.intp)
            own = np.bincount(bins, sizes[is_used], minlength=base * len(united))
            (counts,) = self.add(np.minimum(own, self.n_rows).astype(np.int32))
            used = np.flatnonzero(counts)
            self.check(len(used) <= max_keys and counts[bins].all())
            united = base * united[used // base] + (used % base).astype(np.uint64)
            positions = np.searchsorted(used, bins)
        spread = np.zeros((len(united), *values.shape[1:]), values.dtype)
        np.add.at(spread, positions, values[is_used])
        return united, self.add(spread)[0]

    def encode_labels(self, *columns: NDArray[Any]) -> tuple[NDArray[Any], list[NDArray[np.intp]]]:
        """Return all labels that any site could have, and each value's position among them."""
        classes = self._list_classes()
        if columns[0].dtype.kind in "biuf":  # Metrics may number the classes.
            numbers = [label for label in classes if not isinstance(label, str)]
            classes = sorted({*range(max(len(classes), 2)), *numbers})
        if not all(set(column.tolist()) <= set(classes) for column in columns):
            raise self.refuse("labels that are not among the classes of the stores")
        labels = np.array(classes, columns[0].dtype)
        return labels, [np.searchsorted(labels, column) for column in columns]

    def require_histograms(self) -> None:
        """Raise IncompatibleError unless all sites allow counts in bins."""
        self._exit.require("histograms", self._topic.name)

    def check(self, is_possible: Any) -> None:
        """End the study if a total is one that no real rows could give."""
        if not np.all(is_possible):
            raise self._exit.reject_total(self._topic)

    def refuse(self, what: str) -> IncompatibleError:
        """Return the error for something that must not leave."""
        return IncompatibleError(
            f"{self._topic.name} is not supported in a study, since {what} may not leave a site: "
            "see the guide to studies for the calls that work"
        )


def _is_numeric(value: object) -> bool:
    is_array = isinstance(value, int | float | np.generic | np.ndarray)
    return is_array and np.asarray(value).dtype.kind in "biuf"


def _round_up(values: ArrayLike) -> Array:
    fractions, exponents = np.frexp(np.asarray(values, np.float64))
    return np.asarray(np.ldexp(np.ceil(fractions * 2**RANGE_BITS), exponents - RANGE_BITS))


# -- rules ----------------------------------------------------------------------------------------

# A rule takes the pool, the record and some of its fields, and returns the totals of those fields.
Rule: TypeAlias = Callable[..., Sequence[Any]]


def _masked(pool: Pool, record: object, *values: object) -> Sequence[Any]:
    return tuple(pool.total(values))


def _counts(pool: Pool, record: object, *counts: object) -> Sequence[Any]:
    totals = pool.add(*counts)
    pool.check([np.all((total >= 0) & (total <= pool.n_rows)) for total in totals])
    return totals


def _same_everywhere(pool: Pool, record: object, *values: object) -> Sequence[Any]:
    """Nothing is sent, since the values do not depend on the rows."""
    return values


def _left_out(*stand_ins: object) -> Rule:
    """Nothing is sent, and the total does without the values."""
    return lambda *_: stand_ins


def _must_be_empty(what: str) -> Rule:
    def refuse(pool: Pool, record: object, value: Any) -> Sequence[Any]:
        if value is not None and len(value):
            raise pool.refuse(what)
        return [value]

    return refuse


def _rounded_range(pool: Pool, record: object, lower: Array, upper: Array) -> Sequence[Any]:
    return pool.bound(lower, upper)


def _rounded_minimum(pool: Pool, record: object, lowest: tuple[float, int, int]) -> Sequence[Any]:
    """Round the lowest target, and omit its row."""
    value = lowest[0]
    bound, _ = pool.bound(value, value if value < math.inf else -math.inf)
    return [(float(bound), -1, -1)]


def _moments(pool: Pool, own: Moments, *_: object) -> Sequence[Any]:
    """Find the common mean first, so that squares are summed without cancellation."""
    own = replace(own, mean=np.asarray(own.mean, np.float64))
    weight, total = pool.add(own.weight, own.weight * own.mean)
    pool.check(weight >= 0)
    center = total / positive_or_one(weight)
    rest, squares = pool.add(own.weight * (own.mean - center), own.sum_of_squares(center))
    correction = rest / positive_or_one(weight)
    scatter = squares - own._square(correction, weight)
    # A constant column must not keep a variance from rounding errors.
    is_noise = np.abs(scatter) <= np.abs(own._square(_EPSILON * center, weight))
    return weight, center + correction, np.where(is_noise, 0.0, scatter)[()]


def _moments_and_range(pool: Pool, own: ColumnStatistics, *_: object) -> Sequence[Any]:
    """Narrow the range by what the moments tell, so that a constant column has a single value."""
    weight, mean, scatter = _moments(pool, own)
    minimum, maximum = pool.bound(own.minimum, own.maximum)
    reach = np.where(weight > 0, np.sqrt(np.abs(scatter)), math.inf)
    return weight, mean, scatter, np.fmax(minimum, mean - reach), np.fmin(maximum, mean + reach)


def _derivatives(pool: Pool, record: object, *values: Any) -> Sequence[Any]:
    """A trial step may overflow. The solver then gets an infinite loss, and takes a shorter one."""
    *plain, coded = values
    tables = {} if coded is None else coded.tables
    sums = without_none(dict(enumerate(plain)) | tables)
    overflows = not all(is_in_range(np.asarray(value)) for value in sums.values())
    if overflows:
        sums = {key: np.zeros_like(value) for key, value in sums.items()}
    totals = pool.total(sums | {"n_overflowing": int(overflows)})
    if totals["n_overflowing"]:
        totals = {key: total * math.nan for key, total in totals.items()} | {0: math.inf}
    if coded is not None:
        coded = replace(coded, tables={key: totals[key] for key in tables})
    return [*map(totals.get, range(len(plain))), coded]


def _by_class(pool: Pool, record: object, classes: NDArray[Any], *sums: Array) -> Sequence[Any]:
    """Mask a sum for every class, so that a site does not show which ones it has."""
    if not len(classes):
        return [classes, *sums]
    labels, (positions,) = pool.encode_labels(classes)
    weights = sums or [np.ones(len(classes))]
    totals = pool.add(*(np.bincount(positions, each, len(labels)) for each in weights))
    is_present = totals[0] > 0
    pool.check(np.min(totals) >= 0 and is_present.any())
    return [labels[is_present], *(total[is_present] for total in totals[: len(sums)])]


def _confusion_matrix(pool: Pool, record: object, table: ScoredSamples) -> Sequence[Any]:
    labels, cells = pool.encode_labels(table.y.ravel(), table.scores.ravel())
    weight = np.asarray(table.sample_weight)
    own = np.zeros((len(labels), len(labels)), weight.dtype)
    np.add.at(own, tuple(cells), weight)
    (matrix,) = pool.add(own)
    true, predicted = np.nonzero(matrix)
    return [ScoredSamples(labels[true], labels[predicted], matrix[true, predicted])]


def _deviances(pool: Pool, own: BlockDeviances, blocks: Sequence[Moments]) -> Sequence[Any]:
    weights, means, within = np.array([(b.weight, b.mean, b.scatter) for b in blocks]).T
    weight, total = pool.add(weights.sum(), weights @ means)
    mean = total / (weight or 1.0)
    between = sum_half_deviances(own.loss, means, weights, mean)
    return [(Moments(weight, mean, *pool.add(within.sum() + between)),)]


def _gradient_sizes(pool: Pool, record: object, array: Array) -> Sequence[Any]:
    pool.require_histograms()
    own = GradientStats(*array)._asdict()
    maxima = {name: own.pop(name) for name in list(own) if name.startswith("max_")}
    totals = pool.total(own)
    pool.check(np.minimum(totals["total_gradient"], totals["total_hessian"]) >= 0.0)
    largest = np.array(list(maxima.values()))
    _, bounds = pool.bound(np.zeros_like(largest), largest)
    return [np.array(GradientStats(**totals, **dict(zip(maxima, bounds, strict=True))))]


def _node_histograms(pool: Pool, record: object, sums: NDArray[Any]) -> Sequence[Any]:
    pool.require_histograms()
    (total,) = pool.add(sums)
    _, hessians, counts = total.swapaxes(0, 1)
    pool.check((hessians >= 0) & (counts >= 0) & (counts <= pool.n_rows))
    return [total]


def _grid_histogram(pool: Pool, own: GridCounts, *_: object) -> Sequence[Any]:
    column_bits = CELL_BITS + 1
    keys, counts = pool.add_by_key(
        own.keys,
        own.counts,
        n_bits=column_bits + own.n_columns.bit_length(),
        max_keys=own.n_columns * pool.n_rows,
    )
    columns = (keys >> column_bits).astype(np.intp)
    pool.check((columns < own.n_columns) & (counts > 0))
    pool.check(np.bincount(columns, counts) <= pool.n_rows)
    return keys.astype(np.int64), counts


def _score_histogram(pool: Pool, record: object, values: Array, weights: Array) -> Sequence[Any]:
    bits = values.astype(np.float32).view(np.uint32)
    max_keys = pool.n_rows * _MAX_SCORES_PER_ROW
    keys, totals = pool.add_by_key(bits, weights.astype(np.float64), n_bits=32, max_keys=max_keys)
    scores = keys.astype(np.uint32).view(np.float32)
    pool.check(~np.isnan(scores))
    return tabulate(scores, totals)


def _categories_in_use(pool: Pool, record: object, columns: Sequence[Array]) -> Sequence[Any]:
    def unite(values: Array) -> Array:
        bits = values.astype(np.float64).view(np.uint64)
        ones = np.ones(len(bits), np.int32)
        keys, _ = pool.add_by_key(bits, ones, n_bits=64, max_keys=pool.n_rows)
        return np.unique(keys.view(np.float64))

    return [tuple(map(unite, columns))]


_MOMENTS: dict[str, Rule] = {"weight mean scatter": _moments}
_SUMMARY: dict[str, Rule] = {
    "hashes": _must_be_empty("the hashes of a checkpoint"),
    "columns": _must_be_empty("a list of the columns in use"),
    "n_rows": _counts,
    "classes class_rows class_weight": _by_class,
    "feature_moments target_moments targets": _masked,
    "lower upper": _rounded_range,
    "lowest_target": _rounded_minimum,
    "target longest_row": _same_everywhere,
    "class_runs row_chunks": _left_out((), ()),
}
# For each class of answers, the rule for each group of its fields.
DECLARATIONS: Mapping[type, Mapping[str, Rule]] = {
    Moments: _MOMENTS,
    TargetMoments: _MOMENTS,
    JointMoments: _MOMENTS
    | {"n_rows": _counts, "n_targets": _same_everywhere, "is_rough": _left_out(False)},
    ColumnStatistics: {
        "weight mean scatter minimum maximum": _moments_and_range,
        "missing infinite": _counts,
    },
    DataSummary: _SUMMARY,
    LinearDataSummary: _SUMMARY
    | {
        "sample": _must_be_empty("a sample of rows"),
        "moments": _masked,
        "predecessors": _left_out(None),
    },
    Statistics: {"loss n_rows gradient gram preconditioned coded": _derivatives},
    SquaredErrors: {"n_rows squares added removed": _masked},
    BlockDeviances: {"blocks": _deviances, "loss": _same_everywhere},
    RowGroups: {"table": _confusion_matrix, "is_weighted": _same_everywhere},
    # These need --allow histograms.
    GridCounts: {"keys counts": _grid_histogram, "n_columns": _same_everywhere},
    Table: {"values weights": _score_histogram},
    BinningSample: {
        "rows": _must_be_empty("a sample of rows"),
        "categories": _categories_in_use,
        "n_rows": _counts,
        "classes": _by_class,
    },
    BoostingSums: {"gradient_stats": _gradient_sizes, "loss weight magnitudes scores": _masked},
    Histograms: {"sums": _node_histograms},
}

"""A SIMD routine that scores a tile of rows against many centers in float32.

Each lane of a vector holds one row, so the best center is tracked without any horizontal step.
Unlike the other kernels, this one uses fused multiply-adds where the CPU has them, and its results
therefore differ between CPUs in the last bits.
"""

from __future__ import annotations

from typing import Any

import numba
import numba.extending
from llvmlite import ir
from numba import types
from numba.core import cgutils

extending: Any = numba.extending  # Numba's decorators have no type annotations.
loops: Any = cgutils

TILE_ROWS = 32
# With two or more registers per vector, this many sums keep a CPU's multipliers busy.
PANEL_CENTERS = 4

_INDEX = ir.IntType(64)
_INT = ir.IntType(32)
_FLOAT = ir.FloatType()
_FLOATS = ir.VectorType(_FLOAT, TILE_ROWS)
_INTS = ir.VectorType(_INT, TILE_ROWS)
_FUSED = ("contract",)


def _as_index(number: ir.Value | int) -> ir.Value:
    return _INDEX(number) if isinstance(number, int) else number


class _Emitter:
    """Emits loads and stores for arrays, which are given as pointers to their first element."""

    def __init__(self, builder: ir.IRBuilder) -> None:
        self.builder = builder

    def at(
        self,
        pointer: ir.Value,
        index: ir.Value | int,
        stride: ir.Value | int = 1,
        offset: ir.Value | int = 0,
    ) -> ir.Value:
        """Return the address of element ``index * stride + offset``."""
        builder = self.builder
        start = builder.mul(_as_index(index), _as_index(stride))
        return builder.gep(pointer, [builder.add(start, _as_index(offset))])

    def load(self, address: ir.Value) -> ir.Value:
        return self.builder.load(self.builder.bitcast(address, _FLOATS.as_pointer()), align=4)

    def store(self, vector: ir.Value, address: ir.Value) -> None:
        self.builder.store(vector, self.builder.bitcast(address, vector.type.as_pointer()), align=4)

    def splat(self, value: ir.Value) -> ir.Value:
        """Return a vector with ``value`` in every lane."""
        empty = ir.VectorType(value.type, TILE_ROWS)(ir.Undefined)
        first = self.builder.insert_element(empty, value, _INT(0))
        return self.builder.shuffle_vector(first, first, _INTS([0] * TILE_ROWS))

    def variable(self, vector: ir.Value) -> ir.Value:
        """Return the address of a new stack variable that starts as ``vector``."""
        return loops.alloca_once_value(self.builder, vector)

    def add_product(self, variable: ir.Value, left: ir.Value, right: ir.Value) -> None:
        """Emit ``variable += left * right``, which the CPU may fuse into one operation."""
        builder = self.builder
        product = builder.fmul(left, right, flags=_FUSED)
        builder.store(builder.fadd(builder.load(variable), product, flags=_FUSED), variable)


def _emit_transpose(emit: _Emitter, rows: Any, tile: ir.Value, n_features: ir.Value) -> ir.Value:
    """Transpose the array ``rows`` into ``tile``, and return a variable with each ``|x|**2``."""
    builder = emit.builder
    data = rows.data
    _, row_length = loops.unpack_tuple(builder, rows.shape)
    squares = emit.variable(_FLOATS([0.0] * TILE_ROWS))
    with loops.for_range(builder, n_features) as feature:
        column = ir.VectorType(ir.DoubleType(), TILE_ROWS)(ir.Undefined)
        for row in range(TILE_ROWS):
            value = builder.load(emit.at(data, row, row_length, feature.index))
            column = builder.insert_element(column, value, _INT(row))
        column = builder.fptrunc(column, _FLOATS)
        emit.store(column, emit.at(tile, feature.index, TILE_ROWS))
        emit.add_product(squares, column, column)
    return squares


def _emit_scores(
    emit: _Emitter, tile: ir.Value, *, panel: ir.Value, half_squares: ir.Value, n_features: ir.Value
) -> list[ir.Value]:
    """Return a variable for each center of one panel, with the scores of the tile's rows.

    A score is ``|c|**2 / 2 - x @ c``. The products are added, because ``panel`` holds ``-c``.
    """
    builder = emit.builder
    scores = []
    for center in range(PANEL_CENTERS):
        half_square = builder.load(emit.at(half_squares, center))
        scores.append(emit.variable(emit.splat(half_square)))
    with loops.for_range(builder, n_features) as feature:
        column = emit.load(emit.at(tile, feature.index, TILE_ROWS))
        for center, score in enumerate(scores):
            value = builder.load(emit.at(panel, feature.index, PANEL_CENTERS, center))
            emit.add_product(score, emit.splat(value), column)
    return scores


class _TwoLowest:
    """Variables with each row's two lowest scores so far, and the label of the lowest."""

    def __init__(self, emit: _Emitter) -> None:
        self._emit = emit
        self.lowest = emit.variable(_FLOATS([float("inf")] * TILE_ROWS))
        self.second = emit.variable(_FLOATS([float("inf")] * TILE_ROWS))
        self.labels = emit.variable(_INTS([0] * TILE_ROWS))

    def update(self, scores: ir.Value, label: ir.Value) -> None:
        """Emit the comparison with the scores for one more center."""
        builder = self._emit.builder
        lowest = builder.load(self.lowest)
        second = builder.load(self.second)
        labels = builder.load(self.labels)
        is_lowest = builder.fcmp_ordered("<", scores, lowest)
        loser = builder.select(is_lowest, lowest, scores)
        is_second = builder.fcmp_ordered("<", loser, second)
        builder.store(builder.select(is_second, loser, second), self.second)
        builder.store(builder.select(is_lowest, scores, lowest), self.lowest)
        builder.store(builder.select(is_lowest, self._emit.splat(label), labels), self.labels)


@extending.intrinsic
def find_two_lowest_scores(
    typing_context: Any, rows: Any, tile: Any, panels: Any, half_squares: Any, out: Any, best: Any
) -> Any:
    """For each of 32 rows x, find the two lowest scores ``|c|**2 / 2 - x @ c`` among centers c.

    - ``rows``: float64 of shape (32, at least p).
    - ``tile``: float32 scratch space of shape (p, 32).
    - ``panels``: the negated centers in groups of four, each transposed: (groups, p, 4).
    - ``half_squares``: ``|c|**2 / 2``, which is infinite for the centers that pad the last group.
    - ``out`` (3, 32): receives the lowest scores, the second lowest, and ``|x|**2``.
    - ``best`` (32,): receives the indices of the centers with the lowest scores, as int32.

    This is a numba intrinsic: kernels call it with these arrays, and without ``typing_context``.
    The body runs at compile time and gets only their types. It returns the signature and
    ``codegen``, which emits the instructions.
    """

    def codegen(context: Any, builder: ir.IRBuilder, signature: Any, arguments: Any) -> Any:
        pairs = zip(signature.args, arguments, strict=True)
        arrays = [context.make_array(type_)(context, builder, array) for type_, array in pairs]
        rows, tile, panels, half_squares, out, best = arrays
        n_panels, n_features, _ = loops.unpack_tuple(builder, panels.shape)
        emit = _Emitter(builder)
        row_squares = _emit_transpose(emit, rows, tile.data, n_features)

        ranking = _TwoLowest(emit)
        with loops.for_range(builder, n_panels) as panel_loop:
            first_center = builder.mul(panel_loop.index, _INDEX(PANEL_CENTERS))
            scores = _emit_scores(
                emit,
                tile.data,
                panel=emit.at(panels.data, first_center, n_features),
                half_squares=emit.at(half_squares.data, first_center),
                n_features=n_features,
            )
            first_label = builder.trunc(first_center, _INT)
            for center, score in enumerate(scores):
                ranking.update(builder.load(score), label=builder.add(first_label, _INT(center)))

        for out_index, result in enumerate((ranking.lowest, ranking.second, row_squares)):
            emit.store(builder.load(result), emit.at(out.data, out_index, TILE_ROWS))
        emit.store(builder.load(ranking.labels), best.data)
        return context.get_dummy_value()

    return types.void(rows, tile, panels, half_squares, out, best), codegen

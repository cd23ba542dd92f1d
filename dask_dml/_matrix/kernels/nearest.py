"""A SIMD routine that scores a tile of rows against many centers in float32.

Each lane of a vector holds one row, so the best center is tracked without any horizontal step.
Unlike the other kernels, this one uses fused multiply-adds where the CPU has them, and its results
therefore differ between CPUs in the last bits.
"""

from __future__ import annotations

from typing import Any

import numba.extending
from llvmlite import ir
from numba import types
from numba.core import cgutils

extending: Any = numba.extending  # Numba's decorators have no type annotations.
loops: Any = cgutils

TILE_ROWS = 32
PANEL_CENTERS = (
    4  # With two or more registers per vector, this many sums keep a CPU's multipliers busy.
)

_INDEX = ir.IntType(64)
_INT = ir.IntType(32)
_FLOAT = ir.FloatType()
_FLOATS = ir.VectorType(_FLOAT, TILE_ROWS)
_INTS = ir.VectorType(_INT, TILE_ROWS)
_FUSED = ("contract",)


class _Emitter:
    """Emits loads and stores for arrays, which are given as pointers to their first element."""

    def __init__(self, builder: Any) -> None:
        self.builder = builder

    def at(self, pointer: Any, index: Any, stride: Any = 1, offset: Any = 0) -> Any:
        """Return the address of element ``index * stride + offset``."""
        builder = self.builder
        index, stride, offset = (
            _INDEX(n) if isinstance(n, int) else n for n in (index, stride, offset)
        )
        return builder.gep(pointer, [builder.add(builder.mul(index, stride), offset)])

    def load(self, address: Any) -> Any:
        return self.builder.load(self.builder.bitcast(address, _FLOATS.as_pointer()), align=4)

    def store(self, vector: Any, address: Any) -> None:
        self.builder.store(vector, self.builder.bitcast(address, vector.type.as_pointer()), align=4)

    def splat(self, value: Any) -> Any:
        empty = ir.VectorType(value.type, TILE_ROWS)(ir.Undefined)
        first = self.builder.insert_element(empty, value, _INT(0))
        return self.builder.shuffle_vector(first, first, _INTS([0] * TILE_ROWS))

    def variable(self, vector: Any) -> Any:
        return loops.alloca_once_value(self.builder, vector)

    def add_product(self, variable: Any, left: Any, right: Any) -> None:
        builder = self.builder
        product = builder.fmul(left, right, flags=_FUSED)
        builder.store(builder.fadd(builder.load(variable), product, flags=_FUSED), variable)


@extending.intrinsic
def find_two_lowest_scores(
    typing: Any, rows: Any, tile: Any, panels: Any, half_squares: Any, found: Any, best: Any
) -> Any:
    """For each of 32 rows x, find the two lowest scores ``|c|**2 / 2 - x @ c`` among centers c.

    - ``rows``: float64 of shape (32, at least p).
    - ``tile``: float32 scratch space of shape (p, 32).
    - ``panels``: the negated centers in groups of four, each transposed: (groups, p, 4).
    - ``half_squares``: ``|c|**2 / 2``, which is infinite for the centers that pad the last group.
    - ``found`` (3, 32): receives the lowest scores, the second lowest, and ``|x|**2``.
    - ``best`` (32,): receives the indices of the centers with the lowest scores, as int32.
    """

    def lower(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        pairs = zip(signature.args, arguments, strict=True)
        arrays = [context.make_array(kind)(context, builder, array) for kind, array in pairs]
        rows, tile, panels, half_squares, found, best = (array.data for array in arrays)
        _, row_length = loops.unpack_tuple(builder, arrays[0].shape)
        n_panels, p, _ = loops.unpack_tuple(builder, arrays[2].shape)
        emit = _Emitter(builder)
        squares = emit.variable(_FLOATS([0.0] * TILE_ROWS))
        with loops.for_range(builder, p) as feature:
            column = ir.VectorType(ir.DoubleType(), TILE_ROWS)(ir.Undefined)
            for r in range(TILE_ROWS):
                value = builder.load(emit.at(rows, r, row_length, feature.index))
                column = builder.insert_element(column, value, _INT(r))
            column = builder.fptrunc(column, _FLOATS)
            emit.store(column, emit.at(tile, feature.index, TILE_ROWS))
            emit.add_product(squares, column, column)
        lowest, second = (emit.variable(_FLOATS([float("inf")] * TILE_ROWS)) for _ in range(2))
        labels = emit.variable(_INTS([0] * TILE_ROWS))
        with loops.for_range(builder, n_panels) as panel:
            centers = range(PANEL_CENTERS)
            addresses = (emit.at(half_squares, panel.index, PANEL_CENTERS, c) for c in centers)
            scores = [emit.variable(emit.splat(builder.load(each))) for each in addresses]
            own = emit.at(panels, builder.mul(panel.index, p), PANEL_CENTERS)
            with loops.for_range(builder, p) as feature:
                column = emit.load(emit.at(tile, feature.index, TILE_ROWS))
                for c, score in enumerate(scores):
                    value = builder.load(emit.at(own, feature.index, PANEL_CENTERS, c))
                    emit.add_product(score, emit.splat(value), column)
            first = builder.trunc(builder.mul(panel.index, _INDEX(PANEL_CENTERS)), _INT)
            for c, score in enumerate(scores):
                new, old, other = map(builder.load, (score, lowest, second))
                is_lowest = builder.fcmp_ordered("<", new, old)
                label = builder.add(first, _INT(c))
                loser = builder.select(is_lowest, old, new)
                is_second = builder.fcmp_ordered("<", loser, other)
                builder.store(builder.select(is_second, loser, other), second)
                builder.store(builder.select(is_lowest, new, old), lowest)
                builder.store(
                    builder.select(is_lowest, emit.splat(label), builder.load(labels)), labels
                )
        for row, variable in enumerate((lowest, second, squares)):
            emit.store(builder.load(variable), emit.at(found, row, TILE_ROWS))
        emit.store(builder.load(labels), best)
        return context.get_dummy_value()

    return types.void(rows, tile, panels, half_squares, found, best), lower

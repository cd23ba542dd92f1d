"""A numba SIMD vector type of eight float64 lanes, with element-wise arithmetic.

LLVM maps a vector to one, two or four registers, depending on the CPU. Because the number of lanes
is always eight, the summation order is set by our code and not by the CPU. Multiplications and
additions are never contracted into fused multiply-adds.
"""

from __future__ import annotations

import operator
from typing import Any

import numba.extending
from llvmlite import ir
from numba import types

extending: Any = numba.extending  # Numba's decorators have no type annotations.

LANES = 8
# Size of a CPU cache line.
LINE_BYTES = 64

_DOUBLE = ir.DoubleType()
_VECTOR = ir.VectorType(_DOUBLE, LANES)


class _SimdVector(types.Type):
    def __init__(self) -> None:
        super().__init__(name="SimdVector")


_vector_type = _SimdVector()


@extending.register_model(_SimdVector)
class _SimdVectorModel(extending.models.PrimitiveModel):
    def __init__(self, dmm: Any, fe_type: Any) -> None:
        super().__init__(dmm, fe_type, _VECTOR)


def _define(operation: Any, instruction: str) -> None:
    @extending.type_callable(operation)
    def type_of(context: Any) -> Any:
        def typer(a: Any, b: Any) -> Any:
            return _vector_type if a == _vector_type and b == _vector_type else None

        return typer

    @extending.lower_builtin(operation, _SimdVector, _SimdVector)
    def lower(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return getattr(builder, instruction)(*arguments)


for _name in ("add", "sub", "mul"):
    _define(getattr(operator, _name), f"f{_name}")
    _define(getattr(operator, f"i{_name}"), f"f{_name}")


def _pointer(context: Any, builder: Any, array_type: Any, array: Any, offset: Any) -> Any:
    """Return a pointer to eight consecutive elements of a C-ordered array."""
    data = context.make_array(array_type)(context, builder, array).data
    vector = ir.VectorType(context.get_data_type(array_type.dtype), LANES)
    return builder.bitcast(builder.gep(data, [offset]), vector.as_pointer())


@extending.intrinsic
def load(typing: Any, array: Any, offset: Any) -> Any:
    """Load eight consecutive elements of a C-ordered array, starting at a flat index."""

    def lower(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        pointer = _pointer(context, builder, signature.args[0], *arguments)
        values = builder.load(pointer, align=1)
        is_wide = signature.args[0].dtype == types.float64
        return values if is_wide else builder.fpext(values, _VECTOR)

    return _vector_type(array, types.int64), lower


@extending.intrinsic
def store(typing: Any, array: Any, offset: Any, values: Any) -> Any:
    """Store a vector in a C-ordered float64 array, starting at a flat index."""

    def lower(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        array, offset, values = arguments
        pointer = _pointer(context, builder, signature.args[0], array, offset)
        builder.store(values, pointer, align=1)
        return context.get_dummy_value()

    return types.void(array, types.int64, _vector_type), lower


@extending.intrinsic
def prefetch(typing: Any, array: Any, offset: Any) -> Any:
    """Prefetch the cache line at a flat index, which may safely be out of bounds."""

    def lower(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        array_type = signature.args[0]
        data = context.make_array(array_type)(context, builder, arguments[0]).data
        number = ir.IntType(32)
        byte = ir.IntType(8).as_pointer()
        function = builder.module.declare_intrinsic(
            "llvm.prefetch", [byte], ir.FunctionType(ir.VoidType(), (byte, number, number, number))
        )
        pointer = builder.bitcast(builder.gep(data, [arguments[1]]), byte)
        # The three constants mean: read access (0), L2 cache (2), data rather than code (1). We
        # avoid the L1 cache because it holds the data that is currently being processed.
        builder.call(function, [pointer, *(ir.Constant(number, k) for k in (0, 2, 1))])
        return context.get_dummy_value()

    return types.void(array, types.int64), lower


@extending.intrinsic
def lowest_set_bit(typing: Any, word: Any) -> Any:
    """Return the index of the lowest bit that is set in a nonzero 64-bit word."""

    def lower(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return builder.cttz(arguments[0], ir.Constant(ir.IntType(1), 0))

    return types.int64(types.uint64), lower


@extending.intrinsic
def splat(typing: Any, value: Any) -> Any:
    """Broadcast a scalar to all eight lanes."""

    def lower(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return _splat(builder, arguments[0])

    return _vector_type(types.float64), lower


@extending.intrinsic
def splat_from(typing: Any, array: Any, offset: Any) -> Any:
    """Broadcast the element at a flat index of a C-ordered float64 array to all eight lanes."""

    def lower(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        data = context.make_array(signature.args[0])(context, builder, arguments[0]).data
        value = builder.load(builder.gep(data, [arguments[1]]))
        return _splat(builder, value)

    return _vector_type(array, types.int64), lower


@extending.intrinsic
def blend(typing: Any, values: Any, others: Any, count: Any) -> Any:
    """Combine the first `count` lanes of `values` with the remaining lanes of `others`."""

    def lower(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        values, others, count = arguments
        int_vector = ir.VectorType(ir.IntType(64), LANES)
        indices = ir.Constant(int_vector, list(range(LANES)))
        counts = _splat(builder, count)
        return builder.select(builder.icmp_signed("<", indices, counts), values, others)

    return _vector_type(_vector_type, _vector_type, types.int64), lower


@extending.intrinsic
def minimum(typing: Any, a: Any, b: Any) -> Any:
    """Return the element-wise minimum, taking `b` wherever either value is NaN."""
    return _vector_type(_vector_type, _vector_type), _lower_select("<")


@extending.intrinsic
def maximum(typing: Any, a: Any, b: Any) -> Any:
    """Return the element-wise maximum, taking `b` wherever either value is NaN."""
    return _vector_type(_vector_type, _vector_type), _lower_select(">")


def _lower_select(comparison: str) -> Any:
    def lower(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return builder.select(builder.fcmp_ordered(comparison, *arguments), *arguments)

    return lower


@extending.intrinsic
def total(typing: Any, values: Any) -> Any:
    """Sum the eight lanes pairwise: first adjacent lanes, then adjacent partial sums."""

    def lower(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        values = arguments[0]
        while values.type.count > 1:
            half = values.type.count // 2
            even = builder.shuffle_vector(values, values, _mask(range(0, 2 * half, 2)))
            odd = builder.shuffle_vector(values, values, _mask(range(1, 2 * half, 2)))
            values = builder.fadd(even, odd)
        return builder.extract_element(values, ir.Constant(ir.IntType(32), 0))

    return types.float64(_vector_type), lower


@extending.intrinsic
def totals(typing: Any, a: Any, b: Any, c: Any, d: Any, e: Any, f: Any, g: Any, h: Any) -> Any:
    """Sum the lanes of each of eight vectors, and return the eight sums as one vector."""

    def lower(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        values = list(arguments)
        width = 1
        # Each step adds adjacent lanes within two vectors and interleaves the partial sums.
        while len(values) > 1:
            values = [
                _add_adjacent(builder, values[k], values[k + 1], width)
                for k in range(0, len(values), 2)
            ]
            width *= 2
        return values[0]

    return _vector_type(*[_vector_type] * LANES), lower


def _add_adjacent(builder: Any, a: Any, b: Any, width: int) -> Any:
    left: list[int] = []
    for start in range(0, LANES, 2 * width):
        left += [*range(start, start + width), *range(LANES + start, LANES + start + width)]
    right = [index + width for index in left]
    return builder.fadd(
        builder.shuffle_vector(a, b, _mask(left)), builder.shuffle_vector(a, b, _mask(right))
    )


def _splat(builder: Any, value: Any) -> Any:
    undefined = ir.Constant(ir.VectorType(value.type, LANES), ir.Undefined)
    one = builder.insert_element(undefined, value, ir.Constant(ir.IntType(32), 0))
    return builder.shuffle_vector(one, one, _mask([0] * LANES))


def _mask(indices: Any) -> Any:
    chosen = list(indices)
    return ir.Constant(ir.VectorType(ir.IntType(32), len(chosen)), chosen)

"""A numba SIMD vector type of eight float64 lanes, with element-wise arithmetic.

LLVM maps a vector to one, two or four registers, depending on the CPU. Because the number of lanes
is always eight, the summation order is set by our code and not by the CPU. Multiplications and
additions are never contracted into fused multiply-adds.

Most functions here are numba intrinsics. Numba calls one with the types of the arguments, and it
returns its signature and a function ``codegen``, which emits the LLVM instructions for a call.
"""

from __future__ import annotations

import operator
from collections.abc import Iterable
from typing import Any

import numba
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


def _define_operator(operation: Any, instruction: str) -> None:
    """Compile a Python operator on two vectors to the LLVM instruction of this name."""

    @extending.type_callable(operation)
    def type_of(context: Any) -> Any:
        def typer(a: Any, b: Any) -> Any:
            return _vector_type if a == _vector_type and b == _vector_type else None

        return typer

    @extending.lower_builtin(operation, _SimdVector, _SimdVector)
    def codegen(context: Any, builder: ir.IRBuilder, signature: Any, arguments: Any) -> Any:
        return getattr(builder, instruction)(*arguments)


_define_operator(operator.add, "fadd")
_define_operator(operator.iadd, "fadd")
_define_operator(operator.sub, "fsub")
_define_operator(operator.isub, "fsub")
_define_operator(operator.mul, "fmul")
_define_operator(operator.imul, "fmul")


def get_data(context: Any, builder: ir.IRBuilder, array_type: Any, array: ir.Value) -> ir.Value:
    """Return the pointer to an array's first element."""
    return context.data_model_manager[array_type].get(builder, array, "data")


def _pointer(
    context: Any, builder: ir.IRBuilder, array_type: Any, array: ir.Value, offset: ir.Value
) -> ir.Value:
    """Return a pointer to eight consecutive elements of a C-ordered array."""
    data = get_data(context, builder, array_type, array)
    vector = ir.VectorType(context.get_data_type(array_type.dtype), LANES)
    return builder.bitcast(builder.gep(data, [offset]), vector.as_pointer())


@extending.intrinsic
def load(typing_context: Any, array: Any, offset: Any) -> Any:
    """Load eight consecutive elements of a C-ordered array as float64, from a flat index on."""

    def codegen(context: Any, builder: ir.IRBuilder, signature: Any, arguments: Any) -> Any:
        pointer = _pointer(context, builder, signature.args[0], *arguments)
        values = builder.load(pointer, align=1)
        is_float64 = signature.args[0].dtype == types.float64
        return values if is_float64 else builder.fpext(values, _VECTOR)

    return _vector_type(array, types.int64), codegen


@extending.intrinsic
def store(typing_context: Any, array: Any, offset: Any, values: Any) -> Any:
    """Store a vector in a C-ordered float64 array, starting at a flat index."""

    def codegen(context: Any, builder: ir.IRBuilder, signature: Any, arguments: Any) -> Any:
        array, offset, values = arguments
        pointer = _pointer(context, builder, signature.args[0], array, offset)
        builder.store(values, pointer, align=1)
        return context.get_dummy_value()

    return types.void(array, types.int64, _vector_type), codegen


@extending.intrinsic
def prefetch(typing_context: Any, array: Any, offset: Any) -> Any:
    """Prefetch the cache line at a flat index, which may safely be out of bounds."""

    def codegen(context: Any, builder: ir.IRBuilder, signature: Any, arguments: Any) -> Any:
        array_type = signature.args[0]
        data = get_data(context, builder, array_type, arguments[0])
        int32 = ir.IntType(32)
        byte_pointer = ir.IntType(8).as_pointer()
        function = builder.module.declare_intrinsic(
            "llvm.prefetch",
            [byte_pointer],
            ir.FunctionType(ir.VoidType(), (byte_pointer, int32, int32, int32)),
        )
        pointer = builder.bitcast(builder.gep(data, [arguments[1]]), byte_pointer)
        for_reading = ir.Constant(int32, 0)
        into_l2_cache = ir.Constant(int32, 2)  # L1 holds the data that is being processed.
        as_data = ir.Constant(int32, 1)
        builder.call(function, [pointer, for_reading, into_l2_cache, as_data])
        return context.get_dummy_value()

    return types.void(array, types.int64), codegen


@extending.intrinsic
def lowest_set_bit(typing_context: Any, word: Any) -> Any:
    """Return the index of the lowest bit that is set in a nonzero 64-bit word."""

    def codegen(context: Any, builder: ir.IRBuilder, signature: Any, arguments: Any) -> Any:
        # This counts the trailing zeros. The flag 0 keeps the result defined for a word of 0.
        return builder.cttz(arguments[0], ir.Constant(ir.IntType(1), 0))

    return types.int64(types.uint64), codegen


@extending.intrinsic
def splat(typing_context: Any, value: Any) -> Any:
    """Broadcast a scalar to all eight lanes."""

    def codegen(context: Any, builder: ir.IRBuilder, signature: Any, arguments: Any) -> Any:
        return _splat(builder, arguments[0])

    return _vector_type(types.float64), codegen


@extending.intrinsic
def splat_from(typing_context: Any, array: Any, offset: Any) -> Any:
    """Broadcast the element at a flat index of a C-ordered float64 array to all eight lanes."""

    def codegen(context: Any, builder: ir.IRBuilder, signature: Any, arguments: Any) -> Any:
        data = get_data(context, builder, signature.args[0], arguments[0])
        value = builder.load(builder.gep(data, [arguments[1]]))
        return _splat(builder, value)

    return _vector_type(array, types.int64), codegen


@extending.intrinsic
def blend(typing_context: Any, values: Any, others: Any, count: Any) -> Any:
    """Combine the first `count` lanes of `values` with the remaining lanes of `others`."""

    def codegen(context: Any, builder: ir.IRBuilder, signature: Any, arguments: Any) -> Any:
        values, others, count = arguments
        int_vector = ir.VectorType(ir.IntType(64), LANES)
        indices = ir.Constant(int_vector, list(range(LANES)))
        counts = _splat(builder, count)
        return builder.select(builder.icmp_signed("<", indices, counts), values, others)

    return _vector_type(_vector_type, _vector_type, types.int64), codegen


@extending.intrinsic
def minimum(typing_context: Any, a: Any, b: Any) -> Any:
    """Return the element-wise minimum, taking `b` wherever either value is NaN."""
    return _vector_type(_vector_type, _vector_type), _lower_select("<")


@extending.intrinsic
def maximum(typing_context: Any, a: Any, b: Any) -> Any:
    """Return the element-wise maximum, taking `b` wherever either value is NaN."""
    return _vector_type(_vector_type, _vector_type), _lower_select(">")


def _lower_select(comparison: str) -> Any:
    """Return the ``codegen`` of an intrinsic that picks a where ``a <comparison> b``, else b."""

    def codegen(context: Any, builder: ir.IRBuilder, signature: Any, arguments: Any) -> Any:
        return builder.select(builder.fcmp_ordered(comparison, *arguments), *arguments)

    return codegen


@extending.intrinsic
def total(typing_context: Any, values: Any) -> Any:
    """Sum the eight lanes pairwise: first adjacent lanes, then adjacent partial sums."""

    def codegen(context: Any, builder: ir.IRBuilder, signature: Any, arguments: Any) -> Any:
        sums = arguments[0]
        while sums.type.count > 1:
            half = sums.type.count // 2
            even = builder.shuffle_vector(sums, sums, _shuffle_mask(range(0, 2 * half, 2)))
            odd = builder.shuffle_vector(sums, sums, _shuffle_mask(range(1, 2 * half, 2)))
            sums = builder.fadd(even, odd)
        return builder.extract_element(sums, ir.Constant(ir.IntType(32), 0))

    return types.float64(_vector_type), codegen


@extending.intrinsic
def totals(
    typing_context: Any, a: Any, b: Any, c: Any, d: Any, e: Any, f: Any, g: Any, h: Any
) -> Any:
    """Sum the lanes of each of eight vectors, and return the eight sums as one vector."""

    def codegen(context: Any, builder: ir.IRBuilder, signature: Any, arguments: Any) -> Any:
        vectors = list(arguments)
        width = 1
        # Each step adds adjacent lanes within two vectors and interleaves the partial sums.
        while len(vectors) > 1:
            vectors = [
                _add_adjacent(builder, vectors[k], vectors[k + 1], width)
                for k in range(0, len(vectors), 2)
            ]
            width *= 2
        return vectors[0]

    argument_types = [_vector_type] * LANES
    return _vector_type(*argument_types), codegen


def _add_adjacent(builder: ir.IRBuilder, a: ir.Value, b: ir.Value, width: int) -> ir.Value:
    """Add adjacent runs of ``width`` lanes within a and within b, and interleave the sums.

    For a width of 1, the result is ``[a0 + a1, b0 + b1, a2 + a3, b2 + b3, ...]``. In a shuffle
    mask, the lanes of b are numbered after those of a.
    """
    left: list[int] = []
    for start in range(0, LANES, 2 * width):
        left.extend(range(start, start + width))
        left.extend(range(LANES + start, LANES + start + width))
    right = [index + width for index in left]
    return builder.fadd(
        builder.shuffle_vector(a, b, _shuffle_mask(left)),
        builder.shuffle_vector(a, b, _shuffle_mask(right)),
    )


def _splat(builder: ir.IRBuilder, value: ir.Value) -> ir.Value:
    """Emit a vector with ``value`` in every lane: set lane 0, and copy it to the others."""
    undefined = ir.Constant(ir.VectorType(value.type, LANES), ir.Undefined)
    first_lane = builder.insert_element(undefined, value, ir.Constant(ir.IntType(32), 0))
    return builder.shuffle_vector(first_lane, first_lane, _shuffle_mask([0] * LANES))


def _shuffle_mask(indices: Iterable[int]) -> ir.Value:
    chosen = list(indices)
    return ir.Constant(ir.VectorType(ir.IntType(32), len(chosen)), chosen)

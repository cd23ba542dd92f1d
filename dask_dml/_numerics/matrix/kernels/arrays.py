"""Arrays and bit casts for use inside kernels, which take no time to compile.

Numba implements `np.zeros`, `np.empty`, `carray` and ``view`` as Python functions, and compiles
them for every dtype and number of dimensions. That would be a fifth of all compilation. These
intrinsics emit their few instructions directly; `simd` explains the form of an intrinsic.

Like the indices in a kernel, shapes are not checked: no length may be negative.
"""

from __future__ import annotations

from typing import Any

import numba
import numba.extending
from llvmlite import ir
from numba import types
from numba.core import cgutils

from dask_dml._numerics.matrix.kernels.simd import LINE_BYTES, get_data

extending: Any = numba.extending  # Numba's decorators have no type annotations.


@extending.intrinsic
def empty(typing_context: Any, shape: Any, dtype: Any) -> Any:
    """Like `np.empty`. The array starts at a cache line."""

    def codegen(context: Any, builder: ir.IRBuilder, signature: Any, arguments: Any) -> Any:
        array = _NewArray(context, builder, signature.return_type, shape=arguments[0])
        return array.build(*array.allocate())

    return _array_type(shape, dtype)(_shape_type(shape), dtype), codegen


@extending.intrinsic
def zeros(typing_context: Any, shape: Any, dtype: Any) -> Any:
    """Like `np.zeros`. The array starts at a cache line."""

    def codegen(context: Any, builder: ir.IRBuilder, signature: Any, arguments: Any) -> Any:
        array = _NewArray(context, builder, signature.return_type, shape=arguments[0])
        data, owner = array.allocate()
        cgutils.memset(builder, data, array.nbytes, 0)
        return array.build(data, owner)

    return _array_type(shape, dtype)(_shape_type(shape), dtype), codegen


@extending.intrinsic
def array_at(typing_context: Any, address: Any, shape: Any, dtype: Any) -> Any:
    """View the memory at an integer address as a C-ordered array, without keeping it alive.

    This lets one kernel call process any number of arrays: the caller passes their addresses.
    """

    def codegen(context: Any, builder: ir.IRBuilder, signature: Any, arguments: Any) -> Any:
        array = _NewArray(context, builder, signature.return_type, shape=arguments[1])
        data = builder.inttoptr(arguments[0], context.get_value_type(types.voidptr))
        return array.build(data, owner=None)

    return _array_type(shape, dtype)(types.int64, _shape_type(shape), dtype), codegen


@extending.intrinsic
def view(typing_context: Any, argument: Any, shape: Any, dtype: Any) -> Any:
    """View a contiguous part of a kernel's argument with another shape and dtype.

    The view does not keep the memory alive, so it must not be of an array that the kernel made.
    """
    assert argument.layout == "C"

    def codegen(context: Any, builder: ir.IRBuilder, signature: Any, arguments: Any) -> Any:
        array = _NewArray(context, builder, signature.return_type, shape=arguments[1])
        data = get_data(context, builder, argument, arguments[0])
        return array.build(data, owner=None)

    return _array_type(shape, dtype)(argument, _shape_type(shape), dtype), codegen


@extending.intrinsic
def to_bits(typing_context: Any, number: Any) -> Any:
    """Return the int64 that has the bits of a float64."""
    return types.int64(types.float64), _emit_bit_cast


@extending.intrinsic
def from_bits(typing_context: Any, bits: Any) -> Any:
    """Return the float64 that has the bits of an int64."""
    return types.float64(types.int64), _emit_bit_cast


def _emit_bit_cast(context: Any, builder: ir.IRBuilder, signature: Any, arguments: Any) -> Any:
    return builder.bitcast(arguments[0], context.get_value_type(signature.return_type))


def _shape_type(shape: Any) -> Any:
    """Return the type to which numba converts a shape, which is an integer or a tuple of them."""
    is_tuple = isinstance(shape, types.BaseTuple)
    return types.UniTuple(types.int64, len(shape)) if is_tuple else types.int64


def _array_type(shape: Any, dtype: Any) -> types.Array:
    ndim = len(shape) if isinstance(shape, types.BaseTuple) else 1
    return types.Array(dtype.dtype, ndim, "C")


class _NewArray:
    """Emits the instructions that make a C-ordered array."""

    def __init__(
        self, context: Any, builder: ir.IRBuilder, array_type: types.Array, shape: ir.Value
    ) -> None:
        self._context = context
        self._builder = builder
        self._array_type = array_type
        self._item_type = context.get_data_type(array_type.dtype)
        self._itemsize = context.get_constant(types.int64, context.get_abi_sizeof(self._item_type))
        is_integer = isinstance(shape.type, ir.IntType)
        self._shape = [shape] if is_integer else cgutils.unpack_tuple(builder, shape)
        self._strides: list[ir.Value] = []
        self.nbytes = self._itemsize
        for length in reversed(self._shape):
            self._strides.insert(0, self.nbytes)
            self.nbytes = builder.mul(self.nbytes, length)

    def allocate(self) -> tuple[ir.Value, ir.Value]:
        """Return a pointer to new memory, and its reference-counted owner."""
        runtime = self._context.nrt
        owner = runtime.meminfo_alloc_aligned(self._builder, self.nbytes, LINE_BYTES)
        return runtime.meminfo_data(self._builder, owner), owner

    def build(self, data: ir.Value, owner: ir.Value | None) -> ir.Value:
        """Return the array whose items start at the pointer ``data``."""
        array = self._context.make_array(self._array_type)(self._context, self._builder)
        self._context.populate_array(
            array,
            data=self._builder.bitcast(data, self._item_type.as_pointer()),
            shape=self._shape,
            strides=self._strides,
            itemsize=self._itemsize,
            meminfo=owner,
        )
        return array._getvalue()

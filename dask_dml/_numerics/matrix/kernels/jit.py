"""Kernels: functions that are compiled on first use, for explicit types, and release the GIL."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Hashable, Sequence
from typing import Any, Generic, ParamSpec, TypeAlias, cast, get_type_hints

import numba
import numba.extending
import numpy as np
from numba import types
from numba.core.typeconv import Conversion
from numpy.typing import DTypeLike

from dask_dml._compat.numba import HELPER_OPTIONS, CodeCache, compile_callback, compile_function
from dask_dml._numerics.matrix.kernels.disk_cache import CacheEntry

P = ParamSpec("P")

extending: Any = numba.extending  # Numba's decorators have no type annotations.

# Use this decorator for helpers that are only called from other compiled functions.
inlined: Any = cast(Any, numba).njit(**HELPER_OPTIONS)
# Use this one for such helpers if they take arrays, allocate none, and are called in an inner loop.
# It turns off the reference counting of those arrays, which can take longer than the helper's work.
borrowing: Any = cast(Any, numba).njit(**HELPER_OPTIONS, _nrt=False, forceinline=True)
# Use this decorator for helpers that are called from both compiled code and Python. Calls from
# Python run the uncompiled function.
jitable: Any = extending.register_jitable(**HELPER_OPTIONS)

# The usual choices for `lazy_jit_variants`.
FLOATS = (np.dtype(np.float64), np.dtype(np.float32))
INTEGERS = (np.dtype(np.int32), np.dtype(np.int64))


def read_only(ndim: int, dtype: DTypeLike = np.float64) -> types.Array:
    """Return the numba type of a read-only array argument.

    The type is unaligned, because blocks received over the network may be unaligned.
    """
    return types.Array(numba.from_dtype(np.dtype(dtype)), ndim, "C", readonly=True, aligned=False)


def writable(ndim: int, item: Any = types.float64) -> types.Array:
    """Return the numba type of an array argument that the kernel modifies in place."""
    item = numba.from_dtype(item) if isinstance(item, np.dtype) else item
    return types.Array(item, ndim, "C")


class _ConvertibleNamedTuple(types.NamedTuple):
    """A numba type for named tuples that allows the usual implicit conversions for each field.

    Numba's own named tuple type needs an exact match. For example, it would reject a writable array
    for a field that is declared read-only.
    """

    def can_convert_from(self, context: Any, other: Any) -> Any:
        """Accept the same named tuple class if every field converts safely; None refuses."""
        if getattr(other, "instance_class", None) is not self.instance_class:
            return None
        conversions = set(map(context.can_convert, other.types, self.types))
        if None in conversions or Conversion.unsafe in conversions:
            return None
        return Conversion.safe


extending.register_model(_ConvertibleNamedTuple)(extending.models.TupleModel)


def record(kind: type, **arrays: Any) -> Any:
    """Return the numba type of an argument of the `NamedTuple` class ``kind``.

    ``arrays`` gives the numba type of each array field. The types of scalar fields are taken from
    the class's annotations.
    """
    scalars = {int: types.int64, float: types.float64, bool: types.boolean}
    field_types = [
        arrays[name] if name in arrays else scalars[hint]
        for name, hint in get_type_hints(kind).items()
    ]
    return _ConvertibleNamedTuple(field_types, kind)


def record_dtype(kind: type) -> np.dtype[Any]:
    """Return the structured dtype of an array whose items have the fields of a `NamedTuple`."""
    return np.dtype(list(get_type_hints(kind).items()), align=True)


class Kernel(Generic[P]):
    """A function for fixed argument types, which is compiled or loaded when it is first needed."""

    _compiler = staticmethod(compile_function)

    def __init__(self, function: Callable[P, None], argument_types: Sequence[Any]) -> None:
        self.name = f"{function.__module__}.{function.__name__}"
        self._function = function
        self._signature = types.void(*argument_types)
        self._compiled: Any = None
        self._lock = threading.Lock()

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> None:
        self.load()(*args, **kwargs)

    @property
    def is_loaded(self) -> bool:
        """Whether a call would start at once."""
        return self._compiled is not None

    @property
    def cache_entry(self) -> CacheEntry:
        """The kernel's place in the disk cache."""
        return CacheEntry(self._function, self._signature)

    def load(self) -> Any:
        """Return the compiled function. The first call reads it from the cache, or compiles it."""
        if self._compiled is None:
            with self._lock:
                if self._compiled is None:  # Another thread may have loaded it meanwhile.
                    self._compiled = self._read_or_compile()
        return self._compiled

    def compile(self, save: Callable[[bytes], None]) -> None:
        """Compile the function afresh, and pass its code to ``save``."""
        self._compiler(self._function, self._signature, CodeCache(code=None, save=save))

    def _read_or_compile(self) -> Any:
        entry = self.cache_entry
        cache = CodeCache(code=entry.read(), save=entry.write_if_possible)
        return self._compiler(self._function, self._signature, cache)


AnyKernel: TypeAlias = Kernel[...]


class Callback(Kernel[P]):
    """A kernel that is not called from Python: the result of `load` is passed to other kernels."""

    _compiler = staticmethod(compile_callback)


class KernelFamily(Generic[P]):
    """The variants of a kernel, each of which is compiled separately; see `lazy_jit_variants`."""

    def __init__(
        self,
        function: Callable[P, None],
        get_types: Callable[..., Sequence[Any]],
        choices: Sequence[Sequence[Hashable]],
    ) -> None:
        self._function = function
        self._get_types = get_types
        self._choices = choices
        self._variants: dict[tuple[Hashable, ...], Kernel[P]] = {}

    def variant(self, *key: Hashable) -> Kernel[P]:
        """Return the kernel for one choice of each kind, such as the dtypes of X and y."""
        if key not in self._variants:
            # If two threads get here at once, `setdefault` makes them share one kernel.
            self._variants.setdefault(key, Kernel(self._function, self._get_types(*key)))
        return self._variants[key]

    def list_variants(self) -> list[Kernel[P]]:
        """Return the kernels for all combinations of the choices."""
        return [self.variant(*key) for key in itertools.product(*self._choices)]


def lazy_jit(*argument_types: Any) -> Callable[[Callable[P, None]], Kernel[P]]:
    """Return a decorator that makes a `Kernel` of a function with these numba types."""
    return lambda function: Kernel(function, argument_types)


def lazy_jit_variants(
    get_types: Callable[..., Sequence[Any]], *choices: Sequence[Hashable]
) -> Callable[[Callable[P, None]], KernelFamily[P]]:
    """Like `lazy_jit`, for a function whose argument types depend on the data.

    ``get_types`` is called with one item of each of the ``choices``, and returns the numba types.
    If an argument has the type ``types.none``, the code under ``if argument is not None`` is left
    out, so a fit does not wait for the compilation of what its data cannot need.
    """
    return lambda function: KernelFamily(function, get_types, choices)

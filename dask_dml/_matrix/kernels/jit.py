"""JIT compilation for explicit signatures, with the GIL released and a disk cache per machine.

Numba names its cache files after the function, and writes the index before the code. A process that
starts between the two writes, or after the writer was killed, would load code compiled for an older
source or for other types, and crash. We therefore give numba a function name that includes a hash
of the sources and the signature, so that the content of a cache file never changes.
"""

from __future__ import annotations

import functools
import hashlib
import inspect
import logging
import re
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from types import FunctionType
from typing import Any, TypeVar, cast, get_type_hints

import numba
import numba.extending
import numpy as np
from numba import types
from numba.core.typeconv import Conversion
from numpy.typing import DTypeLike

F = TypeVar("F", bound=Callable[..., None])

extending: Any = numba.extending  # Numba's decorators have no type annotations.
logger = logging.getLogger(__name__)

# Use this decorator for helpers that are only called from other compiled functions.
inlined: Any = numba.njit(error_model="numpy")
# Use this one for such helpers if they take arrays, allocate none, and are called in an inner loop.
# It turns off the reference counting of those arrays, which can take longer than the helper's work.
borrowing: Any = cast(Any, numba).njit(error_model="numpy", _nrt=False, forceinline=True)
# Use this decorator for helpers that are called from both compiled code and Python. Calls from
# Python run the uncompiled function.
jitable: Any = extending.register_jitable(error_model="numpy")

# We warn about compilation after this many seconds. Loading cached code takes much less time.
_QUIET_S = 2.0
# Matches a top-level import statement. `ast.parse` would be more exact, but in Python 3.11 it can
# raise a SystemError when several threads call it at once, as a worker's threads do here.
_IMPORT = re.compile(r"^(?:from (\S+) )?import (\([^)]*\)|.*)", re.MULTILINE)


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


def compiled(function: Callable[..., Any], signature: Any) -> Any:
    """Compile a function that is called from Python."""
    return _compile(function, numba.njit, signature, nogil=True, error_model="numpy")


def lazy_jit(*argument_types: Any) -> Callable[[F], F]:
    """Return a decorator that compiles a function lazily, on its first call.

    ``argument_types`` are the numba types of the function's arguments. It must return None.
    """

    def decorate(function: F) -> F:
        compile_once = functools.cache(lambda: compiled(function, types.void(*argument_types)))

        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> None:
            compile_once()(*args, **kwargs)

        return cast(F, call)

    return decorate


def lazy_jit_by_dtype(
    name: str, arguments: Callable[[np.dtype[Any]], tuple[Any, ...]]
) -> Callable[[F], F]:
    """Like `lazy_jit`, but compile the function once for each dtype of its argument ``name``.

    ``arguments`` is called with that dtype, and returns the numba types of all the arguments.
    """

    def decorate(function: F) -> F:
        position = list(inspect.signature(function).parameters).index(name)
        for_dtype = functools.cache(lambda dtype: lazy_jit(*arguments(dtype))(function))

        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> None:
            array = args[position] if position < len(args) else kwargs[name]
            for_dtype(array.dtype)(*args, **kwargs)

        return cast(F, call)

    return decorate


@extending.intrinsic
def as_pointer(typing_context: Any, address: Any) -> Any:
    """Cast an integer address to a pointer for `numba.carray`.

    This lets one kernel call process any number of arrays: the caller passes an array of their
    addresses.
    """

    def codegen(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return builder.inttoptr(arguments[0], context.get_value_type(types.voidptr))

    return types.voidptr(types.int64), codegen


def callback(function: Callable[..., Any], signature: Any) -> Any:
    """Compile a function that is passed as an argument to other compiled functions."""
    return _compile(function, numba.cfunc, signature, error_model="numpy")


def _compile(function: Callable[..., Any], compiler: Any, signature: Any, **options: Any) -> Any:
    """Compile a function, or load it from numba's disk cache if it was compiled before."""
    # If this takes long, tell the user why.
    timer = threading.Timer(_QUIET_S, _announce)
    timer.daemon = True
    timer.start()
    try:
        # The new name has a hash of the sources, so that no stale cache entry is loaded.
        renamed = _rename(function, signature)
        return compiler(signature, cache=True, **options)(renamed)
    except (RuntimeError, OSError) as error:
        # Compile without a cache if no cache directory is writable or the disk is full.
        if isinstance(error, RuntimeError) and "no locator available" not in str(error):
            raise
        logger.info("%s is compiled in each process: %s", function.__name__, error)
        return compiler(signature, **options)(function)
    finally:
        timer.cancel()


def _rename(function: Any, signature: Any) -> FunctionType:
    """Copy a function under a name that is unique to its source code and signature.

    numba names its cache files after the function, so changed code gets new files.
    """
    digest = _digest_sources(function.__module__).copy()
    digest.update(repr(signature).encode())
    copied = FunctionType(function.__code__, function.__globals__, closure=function.__closure__)
    copied.__module__ = function.__module__
    copied.__qualname__ = f"{function.__qualname__}_{digest.hexdigest()[:16]}"
    return copied


@functools.cache
def _digest_sources(module: str) -> Any:
    """Hash the source of a module and of the same-package modules that it imports, recursively.

    Compiled code contains the functions and constants it uses, so a change to any of them must
    invalidate the cache.
    """
    digest = hashlib.sha256()
    names = [module]
    for name in names:  # The list grows as we iterate.
        source, imported = _read_module(name)
        digest.update(source)
        names += sorted(imported - set(names))
    return digest


@functools.cache
def _read_module(name: str) -> tuple[bytes, frozenset[str]]:
    """Return a module's source, and the names of the same-package modules that it imports.

    Only top-level imports count.
    """
    source = Path(inspect.getfile(sys.modules[name])).read_bytes()
    candidates = _list_imported_names(source.decode())
    package = name.partition(".")[0]
    loaded = [candidate for candidate in candidates if candidate in sys.modules]
    return source, frozenset(module for module in loaded if module.partition(".")[0] == package)


def _list_imported_names(source: str) -> set[str]:
    """Return the dotted names in top-level imports that may be those of modules."""
    candidates = set[str]()
    for module, imported in _IMPORT.findall(source):
        # In ``from a import b``, both ``a`` and ``a.b`` may be modules.
        candidates.add(module)
        prefix = f"{module}." if module else ""
        candidates.update(prefix + word for word in re.findall(r"[\w.]+", imported))
    return candidates


@functools.cache
def _announce() -> None:
    """Warn about compilation, at most once per process.

    We log at warning level, because Python prints warnings even if logging is not configured.
    """
    logger.warning(
        "compiling numerical kernels, which takes a few seconds and is needed once for each kind "
        "of fit on this machine. If it happens again for the same fit, set NUMBA_CACHE_DIR to a "
        "writable directory"
    )

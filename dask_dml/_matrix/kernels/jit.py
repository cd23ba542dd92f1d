"""Compilation of functions for given types, without the GIL, and only once on each machine.

Numba keeps compiled code in files that are named after the function. It writes the index before the
code, so a process that starts at that moment, or after the writer was killed, would load the code
of an earlier version, or of other types, and crash. So the name given to numba contains a digest of
the sources and of the types: a file never has more than one content.
"""

from __future__ import annotations

import functools
import hashlib
import logging
import threading
from collections.abc import Callable
from pathlib import Path
from types import FunctionType
from typing import Any, TypeVar, cast

import numba
import numba.extending
import numpy as np
from numba import types

F = TypeVar("F", bound=Callable[..., None])

extending: Any = numba.extending  # its decorators have no types
logger = logging.getLogger(__name__)

# Decorator of functions that only compiled ones call.
inlined: Any = numba.njit(error_model="numpy")

# Seconds after which a message explains the wait. Loading compiled code takes much less.
_QUIET_S = 2.0


def read_only(ndim: int, dtype: Any = np.float64) -> Any:
    """Type of an array that a function reads. Blocks from the network may not be aligned."""
    return types.Array(numba.from_dtype(np.dtype(dtype)), ndim, "C", readonly=True, aligned=False)


def changed(ndim: int, item: Any = types.float64) -> Any:
    """Type of an array that a function changes."""
    return types.Array(item, ndim, "C")


def compiled(function: Callable[..., Any], signature: Any) -> Any:
    """Compile a function that Python calls."""
    return _compile(function, numba.njit, signature, nogil=True, error_model="numpy")


def compiled_late(*arguments: Any) -> Callable[[F], F]:
    """Have a function without a result compiled when it is called for the first time.

    ``arguments`` are the types of its arguments.
    """

    def decorate(function: F) -> F:
        compile_once = functools.cache(lambda: compiled(function, types.void(*arguments)))

        @functools.wraps(function)
        def call(*given: Any) -> None:
            compile_once()(*given)

        return cast(F, call)

    return decorate


@extending.intrinsic
def as_pointer(typing: Any, address: Any) -> Any:
    """Make a pointer for `numba.carray` of an array's address, so that a call may take many."""

    def lower(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return builder.inttoptr(arguments[0], context.get_value_type(types.voidptr))

    return types.voidptr(types.int64), lower


def callback(function: Callable[..., Any], signature: Any) -> Any:
    """Compile a function that other compiled functions take as an argument."""
    return _compile(function, numba.cfunc, signature, error_model="numpy")


def _compile(function: Callable[..., Any], compiler: Any, signature: Any, **options: Any) -> Any:
    """Compile, or load what an earlier process compiled, from numba's cache on disk."""
    patience = threading.Timer(_QUIET_S, _announce)
    patience.daemon = True
    patience.start()
    try:
        return compiler(signature, cache=True, **options)(_rename(function, signature))
    except (RuntimeError, OSError) as error:
        # There is no folder to write to, or no room left.
        if isinstance(error, RuntimeError) and "no locator available" not in str(error):
            raise
        logger.info("%s is compiled in each process: %s", function.__name__, error)
        return compiler(signature, **options)(function)
    finally:
        patience.cancel()


def _rename(function: Any, signature: Any) -> FunctionType:
    """Copy a function, with a name that is unique to its source and types."""
    digest = _digest_sources(function.__code__.co_filename).copy()
    digest.update(repr(signature).encode())
    copied = FunctionType(function.__code__, function.__globals__, closure=function.__closure__)
    copied.__module__ = function.__module__
    copied.__qualname__ = f"{function.__qualname__}_{digest.hexdigest()[:16]}"
    return copied


@functools.cache
def _digest_sources(module: str) -> Any:
    """Hash a module's folder and the shared kernels, since compiled code inlines what it calls."""
    digest = hashlib.sha256()
    for folder in (Path(module).parent, Path(__file__).parent, Path(__file__).parents[2] / "_loss"):
        for path in sorted(folder.glob("*.py")):
            digest.update(path.read_bytes())
    return digest


@functools.cache
def _announce() -> None:
    """Warn once in a process. Python shows warnings even if logging was not configured."""
    logger.warning(
        "compiling functions, once for each kind of fit on this machine, which takes some seconds. "
        "If it happens again for the same fit, set NUMBA_CACHE_DIR to a folder that can be written"
    )

"""The internals of numba that a cache of our own needs."""

from __future__ import annotations

import logging
import pickle
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import llvmlite
import numba
import numpy as np

from dask_dml._compat.versions import internals_of, require_attributes

with internals_of("numba"):
    from numba.core import config, serialize
    from numba.core.ccallback import CFunc
    from numba.core.compiler import CompileResult
    from numba.core.registry import cpu_target
    from numba.misc.appdirs import AppDirs

    require_attributes(CompileResult, "_rebuild", "_reduce")


logger = logging.getLogger(__name__)
settings: Any = config  # Numba creates its settings at run time, from the environment.

# Options of `numba.njit`. By default, every function would get entry points for C and for Python.
_KERNEL_OPTIONS: dict[str, Any] = {
    "error_model": "numpy",
    "no_cfunc_wrapper": True,
}
HELPER_OPTIONS = _KERNEL_OPTIONS | {"no_cpython_wrapper": True}


@dataclass(frozen=True)
class CodeCache:
    """Stands in for the cache of one function with one signature."""

    code: bytes | None  # what `save` has received in an earlier process, if anything
    save: Callable[[bytes], None]

    def load_overload(self, signature: Any, context: Any) -> Any:
        """Return the compiled function, or None to have numba compile it."""
        context.refresh()
        if self.code is None:
            return None
        try:
            parts = pickle.loads(self.code)  # noqa: S301  # It is machine code that we run anyway.
            return CompileResult._rebuild(context, *parts)
        except Exception:  # Another build of the same version of numba may have written it.
            logger.info("a cached kernel cannot be loaded, and is compiled again", exc_info=True)
            return None

    def save_overload(self, signature: Any, result: Any) -> None:
        """Pass on a newly compiled function."""
        assert not result.library.has_dynamic_globals  # Their addresses differ between processes.
        self.save(serialize.dumps(result._reduce()))


def _replace_cache(function: Any, cache: CodeCache) -> None:
    with internals_of("numba"):
        require_attributes(function, "_cache")
    function._cache = cache


def compile_function(function: Callable[..., Any], signature: Any, cache: CodeCache) -> Any:
    """Compile a function that is called from Python, and releases the GIL."""
    dispatcher: Any = numba.njit(nogil=True, **_KERNEL_OPTIONS)(function)
    _replace_cache(dispatcher, cache)
    dispatcher.compile(signature)
    dispatcher.disable_compile()
    return dispatcher


def compile_callback(function: Callable[..., Any], signature: Any, cache: CodeCache) -> Any:
    """Compile a function that is passed as an argument to other compiled functions."""
    callback: Any = CFunc(
        function,
        (signature.args, signature.return_type),
        locals={},
        options={"error_model": "numpy"},
    )
    _replace_cache(callback, cache)
    callback.compile()
    return callback


def describe_compiler() -> str:
    """Return what compiled code depends on, apart from its source: versions, options and CPU."""
    versions = sys.version_info[:2], numba.__version__, llvmlite.__version__, np.__version__
    options = int(settings.OPT), settings.BOUNDSCHECK, getattr(sys, "abiflags", "")
    return repr((versions, options, cpu_target.target_context.codegen().magic_tuple()))


def get_user_cache_folder() -> Path:
    """Return numba's folder in the user's cache, such as ``~/.cache/numba``."""
    return Path(AppDirs(appname="numba", appauthor=False).user_cache_dir)

"""Stand-ins for parameters that are functions, which cannot be stored without pickle."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from types import CodeType, FunctionType, ModuleType
from typing import Any, NoReturn

import numpy as np

from dask_dml.errors import IncompatibleError


@dataclass(frozen=True)
class SavedFunction:
    """Identifies a function in a saved model or a checkpoint. It is never used to find code."""

    parameter: str
    name: str
    digest: str  # lets a checkpoint notice that the function was edited

    @classmethod
    def of(cls, parameter: str, function: Any) -> SavedFunction:
        """Describe the function that is the value of ``parameter``."""
        if isinstance(function, SavedFunction):
            return function
        digest = hashlib.blake2b(b"\0".join(_list_parts(function)), digest_size=8).hexdigest()
        while isinstance(function, partial):
            function = function.func
        return cls(parameter, getattr(function, "__name__", type(function).__name__), digest)

    def __str__(self) -> str:
        return f"the function {self.name}, digest {self.digest}"

    def __call__(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise IncompatibleError(
            f"this model needs its function {self.name!r}, but a saved model contains no code: "
            f"pass it, as in load_model(path, {self.parameter}=...)"
        )


def _list_parts(value: Any, depth: int = 4) -> Iterator[bytes]:
    """Yield a callable's bytecode, and the constants, arrays and functions that are bound to it.

    Global variables and mutable containers are left out, since they may hold caches or logs.
    """
    parts: list[Any] = []
    if isinstance(value, int | float | str | bytes | np.generic):
        yield repr(value).encode()
    elif isinstance(value, np.ndarray) and not value.dtype.hasobject:
        yield value.tobytes()
    elif isinstance(value, tuple):
        parts = [*value]
    elif isinstance(value, partial):
        parts = [value.func, *value.args, *sorted(value.keywords.items())]
    elif isinstance(value, CodeType):
        parts = [value.co_code, *value.co_names, *value.co_consts]
    elif isinstance(code := getattr(value, "__code__", None), CodeType):
        parts = [
            code,
            *(getattr(value, "__defaults__", None) or ()),
            getattr(value, "__self__", None),
        ]
        parts += (getattr(value, "__kwdefaults__", None) or {}).values()
        for cell in getattr(value, "__closure__", None) or ():
            with suppress(ValueError):  # the variable has no value yet
                parts.append(cell.cell_contents)
    elif isinstance(value, type):
        parts = [each for each in vars(value).values() if isinstance(each, FunctionType)]
    elif hasattr(value, "__dict__") and not isinstance(value, ModuleType):
        parts = [type(value), *vars(value).values()]
    for part in parts if depth else ():
        yield from _list_parts(part, depth - 1)


class CallOnLoad:
    """An object that unpickles to the result of calling ``function(*arguments)``."""

    def __init__(self, function: Callable[..., Any], *arguments: Any) -> None:
        self._call = function, arguments

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        return self._call

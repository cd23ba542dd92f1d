"""Stand-ins for parameters that are functions, which cannot be stored without pickle."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from types import CodeType, FunctionType, ModuleType
from typing import NoReturn

import numpy as np

from dask_dml.errors import IncompatibleError


@dataclass(frozen=True)
class SavedFunction:
    """Identifies a function in a saved model or a checkpoint. It is never used to find code."""

    parameter: str
    name: str
    digest: str  # lets a checkpoint notice that the function was edited

    @classmethod
    def of(cls, parameter: str, function: object) -> SavedFunction:
        """Describe the function that is the value of ``parameter``."""
        if isinstance(function, SavedFunction):
            return function
        digest = hashlib.blake2b(b"\0".join(_list_parts(function)), digest_size=8).hexdigest()
        while isinstance(function, partial):
            function = function.func
        return cls(parameter, getattr(function, "__name__", type(function).__name__), digest)

    def __str__(self) -> str:
        return f"the function {self.name}, digest {self.digest}"

    def __call__(self, *args: object, **kwargs: object) -> NoReturn:
        raise IncompatibleError(
            f"this model needs its function {self.name!r}, but a saved model contains no code: "
            f"pass it, as in load_model(path, {self.parameter}=...)"
        )


def _list_parts(value: object, depth: int = 4) -> Iterator[bytes]:
    """Yield the bytes that identify a callable: its bytecode, and the values bound to it.

    Bound values are followed for ``depth`` levels. Global variables and mutable containers are left
    out, since they may hold caches or logs.
    """
    if isinstance(value, int | float | str | bytes | np.generic):
        yield repr(value).encode()
    elif isinstance(value, np.ndarray) and not value.dtype.hasobject:
        yield value.tobytes()
    elif depth > 0:
        for member in _list_members(value):
            yield from _list_parts(member, depth - 1)


def _list_members(value: object) -> list[object]:
    """Return the objects that a callable, or something bound to it, directly consists of."""
    if isinstance(value, tuple):
        return list(value)
    if isinstance(value, partial):
        return [value.func, *value.args, *sorted(value.keywords.items())]
    if isinstance(value, CodeType):
        return [value.co_code, *value.co_names, *value.co_consts]
    code = getattr(value, "__code__", None)
    if isinstance(code, CodeType):
        return [code, *_list_bound_values(value)]
    if isinstance(value, type):
        return [member for member in vars(value).values() if isinstance(member, FunctionType)]
    if hasattr(value, "__dict__") and not isinstance(value, ModuleType):
        return [type(value), *vars(value).values()]
    return []


def _list_bound_values(function: object) -> list[object]:
    """Return a function's default arguments, its ``self`` and the variables of its closure."""
    defaults = getattr(function, "__defaults__", None) or ()
    keyword_defaults = getattr(function, "__kwdefaults__", None) or {}
    closure = getattr(function, "__closure__", None) or ()
    values = [*defaults, getattr(function, "__self__", None), *keyword_defaults.values()]
    for cell in closure:
        with suppress(ValueError):  # the variable has no value yet
            values.append(cell.cell_contents)
    return values


class CallOnLoad:
    """An object that unpickles to the result of calling ``function(*arguments)``."""

    def __init__(self, function: Callable[..., object], *arguments: object) -> None:
        self._call = function, arguments

    def __reduce__(self) -> tuple[Callable[..., object], tuple[object, ...]]:
        return self._call

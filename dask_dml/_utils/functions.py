"""Stand-ins for parameters that are functions, which cannot be stored without pickle."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import NoReturn

from dask_dml.errors import IncompatibleError


@dataclass(frozen=True)
class SavedFunction:
    """Identifies a function in a saved model. It is never used to find code."""

    parameter: str
    name: str
    digest: str = ""  # only in models that version 0.1.0 has saved

    @classmethod
    def of(cls, parameter: str, function: object) -> SavedFunction:
        """Describe the function that is the value of ``parameter``."""
        if isinstance(function, SavedFunction):
            return function
        while isinstance(function, partial):
            function = function.func
        return cls(parameter, getattr(function, "__name__", type(function).__name__))

    def __call__(self, *args: object, **kwargs: object) -> NoReturn:
        raise IncompatibleError(
            f"this model needs its function {self.name!r}, but a saved model contains no code: "
            f"pass it, as in load_model(path, {self.parameter}=...)"
        )


class CallOnLoad:
    """An object that unpickles to the result of calling ``function(*arguments)``."""

    def __init__(self, function: Callable[..., object], *arguments: object) -> None:
        self._call = function, arguments

    def __reduce__(self) -> tuple[Callable[..., object], tuple[object, ...]]:
        return self._call

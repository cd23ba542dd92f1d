"""Generate estimator constructors, and validate their parameters."""

from __future__ import annotations

import ast
import inspect
import math
import re
from dataclasses import dataclass, field, fields
from numbers import Real
from typing import (
    Annotated,
    Any,
    TypeVar,
    dataclass_transform,
    get_args,
    get_origin,
)

import numpy as np

from dask_dml.errors import IncompatibleError

T = TypeVar("T")

# Numeric parameter types, each annotated with a description of its valid range and a predicate.
Finite = Annotated[float, "a finite number", math.isfinite]
Positive = Annotated[float, "a positive number", lambda value: 0.0 < value < math.inf]
PositiveOrInf = Annotated[float, "a positive number", lambda value: value > 0.0]
NotNegative = Annotated[float, "a finite number >= 0", lambda value: 0.0 <= value < math.inf]
AtLeastOne = Annotated[float, "a finite number >= 1", lambda value: 1.0 <= value < math.inf]
AboveOne = Annotated[float, "a finite number > 1", lambda value: 1.0 < value < math.inf]
Zero = Annotated[float, "0, as anything else is not available here", lambda value: value == 0.0]
Fraction = Annotated[float, "from 0 to 1", lambda value: 0.0 <= value <= 1.0]
PositiveFraction = Annotated[float, "above 0 and at most 1", lambda value: 0.0 < value <= 1.0]
OpenFraction = Annotated[float, "between 0 and 1", lambda value: 0.0 < value < 1.0]
Count = Annotated[int, "an integer >= 1", lambda value: value >= 1 and value % 1 == 0]
BinCount = Annotated[int, "an integer from 2 to 255", lambda value: value in range(2, 256)]

_NO_EFFECT = "no effect"
# scikit-learn uses these strings as placeholder defaults. We accept them, but do not list them
# among the valid choices in error messages.
_SENTINEL_DEFAULTS = ("deprecated", "warn")


@dataclass_transform(kw_only_default=True, field_specifiers=(field,))
def with_parameters(cls: type[T]) -> type[T]:
    """Generate a constructor with one parameter for each annotated class attribute.

    The constructor also takes the parameters of decorated base classes, and stores every argument
    unchanged, as scikit-learn requires. Parameters are keyword-only unless they are declared with
    ``field(default=..., kw_only=False)``. The class docstring inherits any parameters and
    attributes that are documented only in base classes.

    Examples
    --------
    >>> from dask_dml.core import with_parameters
    >>> @with_parameters
    ... class Model:
    ...     '''A model with two hyperparameters.'''
    ...
    ...     alpha: float = 1.0
    ...     max_iter: int = 100
    >>> model = Model(alpha=0.5)
    >>> model.alpha, model.max_iter
    (0.5, 100)
    """
    decorated = dataclass(eq=False, repr=False, kw_only=True)(cls)
    decorated.__doc__ = _complete_doc(decorated)
    return decorated


def _complete_doc(cls: type) -> str:
    """Return a class's docstring, adding any entries that only its base classes document."""
    sections = _split_doc(cls)
    parameters = {each.name for each in fields(cls)}
    complete = {"": sections.pop("")}
    for title in ("Parameters", "Attributes"):
        entries: dict[str, str] = {}
        for entry in (each for base in cls.__mro__ for each in _entries(base, title)):
            names = re.split(r" :|\n", entry)[0].split(", ")
            is_known = title == "Attributes" or parameters.issuperset(names)
            if is_known and entries.keys().isdisjoint(names):
                entries |= dict.fromkeys(names, entry)
        ignored = (
            sorted(names_without_effect(cls) - entries.keys()) if title == "Parameters" else []
        )
        if ignored:
            entries[""] = f"{', '.join(ignored)}\n    As in scikit-learn; without effect here."
        if entries:
            complete[title] = "\n".join(dict.fromkeys(entries.values()))
    complete = {**complete, **{k: v for k, v in sections.items() if k not in complete}}
    return "\n\n".join(f"{k}\n{'-' * len(k)}\n{v}" if k else v for k, v in complete.items())


def _split_doc(cls: type) -> dict[str, str]:
    """Split a class's own docstring into a dict from section title to section text.

    The text before the first section is stored under the empty string.
    """
    doc = inspect.cleandoc(vars(cls).get("__doc__") or "")
    first, *others = re.split(r"\n\n(?=\w+\n---)", doc)
    return {"": first} | {title: text for title, _, text in (o.split("\n", 2) for o in others)}


def _entries(cls: type, title: str) -> list[str]:
    section = _split_doc(cls).get(title)
    return re.split(r"\n(?=\S)", section) if section else []


def no_effect(default: Any) -> Any:
    """Declare a parameter that exists for compatibility with scikit-learn but has no effect."""
    return field(default=default, metadata={_NO_EFFECT: True})


def names_without_effect(estimator: Any) -> frozenset[str]:
    """Return the names of the parameters that were declared by `no_effect`."""
    if not hasattr(estimator, "__dataclass_fields__"):
        return frozenset()
    return frozenset(each.name for each in fields(estimator) if _NO_EFFECT in each.metadata)


def is_unset(value: Any) -> bool:
    """Return whether a value is scikit-learn's placeholder for a deprecated parameter."""
    return isinstance(value, str) and value == "deprecated"


def check_parameters(estimator: Any) -> None:
    """Validate an estimator's parameters against their type annotations.

    The annotations are read as strings. Only `bool`, `Literal` and the numeric types defined in
    this module are checked. Each may be followed by ``| None`` or ``| Literal["deprecated"]``.
    """
    for parameter in fields(estimator):
        name = parameter.name
        value = getattr(estimator, parameter.name)
        kind, has_sentinel, _ = str(parameter.type).partition(" | Literal['deprecated']")
        if has_sentinel and is_unset(value):
            continue
        kind, has_none, _ = kind.partition(" | None")
        if kind == "bool":
            check_choice(estimator, name, True, False)
        elif kind.startswith("Literal["):
            choices = ast.literal_eval(kind.removeprefix("Literal"))
            check_choice(estimator, name, *choices, *([None] if has_none else []))
        elif get_origin(globals().get(kind)) is Annotated and not (has_none and value is None):
            _, expected, is_valid = get_args(globals()[kind])
            if not (isinstance(value, Real) and is_valid(value)):
                raise wrong_argument(estimator, name, expected)


def wrong_argument(
    estimator: Any, name: str, expected: str, kind: type[Exception] = ValueError
) -> Exception:
    """Return an exception stating that the parameter ``name`` must be ``expected``."""
    given = f"{type(estimator).__name__}({name}=...)"
    return kind(f"{given} must be {expected}, got {getattr(estimator, name)!r}")


def check_choice(estimator: Any, name: str, *choices: Any) -> None:
    """Raise IncompatibleError unless the parameter ``name`` is one of ``choices``."""
    value = getattr(estimator, name)
    if isinstance(value, str | bool | np.bool_ | None) and value in choices:
        return
    argument = f"{type(estimator).__name__}({name}="
    *others, last = [repr(choice) for choice in choices if choice not in _SENTINEL_DEFAULTS]
    if not others:  # We support only one value, so the message suggests scikit-learn for the rest.
        raise IncompatibleError(
            f"{argument}{value!r}) is not available here: use {name}={last}, or scikit-learn"
        )
    raise IncompatibleError(f"{argument}...) must be {', '.join(others)} or {last}, got {value!r}")

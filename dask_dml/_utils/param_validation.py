"""Generate estimator constructors, and validate their parameters."""

from __future__ import annotations

import inspect
import math
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, fields
from functools import cache
from numbers import Real
from types import NoneType, SimpleNamespace, UnionType
from typing import (
    Annotated,
    Any,
    Literal,
    NamedTuple,
    TypeVar,
    Union,
    dataclass_transform,
    get_args,
    get_origin,
    get_type_hints,
)

import numpy as np

from dask_dml.errors import IncompatibleError

T = TypeVar("T")
_Choice = str | bool | np.bool_ | None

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
# scikit-learn uses this string as a placeholder default. We accept it, but do not list it among the
# valid choices in error messages.
_SENTINEL_DEFAULT = "deprecated"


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
    own_sections = _split_doc(cls)
    introduction = own_sections.pop("")
    with_inherited = {
        "Parameters": _document_parameters(cls),
        "Attributes": _document_attributes(cls),
    }
    sections = {title: text for title, text in with_inherited.items() if text}
    for title, text in own_sections.items():
        sections.setdefault(title, text)

    paragraphs = [introduction]
    for title, text in sections.items():
        underline = "-" * len(title)
        paragraphs.append(f"{title}\n{underline}\n{text}")
    return "\n\n".join(paragraphs)


def _document_parameters(cls: type) -> str:
    """Return the section "Parameters", from the docstrings of a class and its bases.

    The first entry for a parameter wins. Entries for parameters that ``cls`` lacks are skipped.
    """
    undocumented = {parameter.name for parameter in fields(cls)}
    entries = []
    for names, entry in _iter_entries(cls, "Parameters"):
        if undocumented.issuperset(names):
            undocumented.difference_update(names)
            entries.append(entry)
    ignored = sorted(names_without_effect(cls) & undocumented)
    if ignored:
        entries.append(f"{', '.join(ignored)}\n    As in scikit-learn; without effect here.")
    return "\n".join(entries)


def _document_attributes(cls: type) -> str:
    """Return the section "Attributes", with the first entry for each name."""
    documented: set[str] = set()
    entries = []
    for names, entry in _iter_entries(cls, "Attributes"):
        if documented.isdisjoint(names):
            documented.update(names)
            entries.append(entry)
    return "\n".join(entries)


def _split_doc(cls: type) -> dict[str, str]:
    """Split a class's own docstring into a dict from section title to section text.

    The text before the first section is stored under the empty string.
    """
    doc = inspect.cleandoc(vars(cls).get("__doc__") or "")
    introduction, *titled = re.split(r"\n\n(?=\w+\n---)", doc)
    sections = {"": introduction}
    for section in titled:
        title, _underline, text = section.split("\n", 2)
        sections[title] = text
    return sections


def _iter_entries(cls: type, title: str) -> Iterator[tuple[list[str], str]]:
    """Yield the names and the text of each entry in a section, of a class and then of its bases."""
    for base in cls.__mro__:
        section = _split_doc(base).get(title)
        if not section:
            continue
        # An entry starts with a line like "name, other : type", and its other lines are indented.
        for entry in re.split(r"\n(?=\S)", section):
            names = re.split(r" :|\n", entry)[0].split(", ")
            yield names, entry


def no_effect(default: object) -> Any:
    """Declare a parameter that exists for compatibility with scikit-learn but has no effect."""
    return field(default=default, metadata={_NO_EFFECT: True})


def names_without_effect(estimator: Any) -> frozenset[str]:
    """Return the names of the parameters that were declared by `no_effect`."""
    if not hasattr(estimator, "__dataclass_fields__"):
        return frozenset()
    return frozenset(
        parameter.name for parameter in fields(estimator) if _NO_EFFECT in parameter.metadata
    )


def is_unset(value: object) -> bool:
    """Return whether a value is scikit-learn's placeholder for a deprecated parameter."""
    return isinstance(value, str) and value == "deprecated"


class _Domain(NamedTuple):
    """The values that a parameter may have: one of the ``choices``, or else a valid number."""

    choices: list[object]
    numbers: str | None  # describes the valid numbers, if there are any
    is_valid: Callable[[Real], bool] | None


def check_parameters(estimator: Any) -> None:
    """Validate an estimator's parameters against their type annotations.

    Checked are unions of `bool`, `None`, literal strings and a numeric type of this module.
    """
    cls: type = type(estimator)
    for name, (choices, numbers, is_valid) in _list_domains(cls).items():
        if is_valid is None:
            check_choice(estimator, name, *choices)
            continue
        value = getattr(estimator, name)
        is_valid_number = isinstance(value, Real) and is_valid(value)
        if not is_valid_number and not _is_one_of(value, choices):
            words = [repr(choice) for choice in choices if choice not in (None, _SENTINEL_DEFAULT)]
            raise wrong_argument(estimator, name, " or ".join([str(numbers), *words]))


@cache
def _list_domains(cls: type) -> dict[str, _Domain]:
    """Return the domains of the parameters that can be checked."""
    domains = {}
    for parameter in fields(cls):
        name = parameter.name
        owner = next(base for base in cls.__mro__ if name in inspect.get_annotations(base))
        namespace = getattr(sys.modules.get(owner.__module__), "__dict__", {})
        annotated = SimpleNamespace(__annotations__={name: parameter.type})
        # Other types may be known only to a type checker, so each is resolved on its own.
        with suppress(NameError, TypeError):
            hint = get_type_hints(annotated, namespace, include_extras=True)[name]
            if domain := _to_domain(hint):
                domains[name] = domain
    return domains


def _to_domain(hint: object) -> _Domain | None:
    """Return the values of a type, or None if it has others than we can check."""
    domain = _Domain(choices=[], numbers=None, is_valid=None)
    is_union = get_origin(hint) in (Union, UnionType)
    for member in get_args(hint) if is_union else [hint]:
        origin = get_origin(member)
        match get_args(member):
            case () if member is bool:
                domain.choices.extend([True, False])
            case () if member is NoneType:
                domain.choices.append(None)
            case values if origin is Literal and all(isinstance(v, _Choice) for v in values):
                domain.choices.extend(values)
            case (_, str(numbers), is_valid) if origin is Annotated:
                domain = domain._replace(numbers=numbers, is_valid=is_valid)
            case _:
                return None
    return domain


def _is_one_of(value: object, choices: Sequence[object]) -> bool:
    return isinstance(value, _Choice) and value in choices


def wrong_argument(
    estimator: object, name: str, expected: str, kind: type[Exception] = ValueError
) -> Exception:
    """Return an exception stating that the parameter ``name`` must be ``expected``."""
    given = f"{type(estimator).__name__}({name}=...)"
    return kind(f"{given} must be {expected}, got {getattr(estimator, name)!r}")


def check_choice(estimator: object, name: str, *choices: object) -> None:
    """Raise IncompatibleError unless the parameter ``name`` is one of ``choices``."""
    value = getattr(estimator, name)
    if _is_one_of(value, choices):
        return
    call_prefix = f"{type(estimator).__name__}({name}="
    *others, last = [repr(choice) for choice in choices if choice != _SENTINEL_DEFAULT]
    if not others:  # We support only one value, so the message suggests scikit-learn for the rest.
        raise IncompatibleError(
            f"{call_prefix}{value!r}) is not available here: use {name}={last}, or scikit-learn"
        )
    raise IncompatibleError(
        f"{call_prefix}...) must be {', '.join(others)} or {last}, got {value!r}"
    )

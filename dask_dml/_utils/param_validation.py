"""Generate estimator constructors, and validate their parameters."""

from __future__ import annotations

import ast
import inspect
import math
import re
from collections.abc import Iterator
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
# scikit-learn uses this string as a placeholder default. We accept it, but do not list it among the
# valid choices in error messages.
_SENTINEL_DEFAULT = "deprecated"
_OR_AUTO = " | Literal['auto']"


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


def check_parameters(estimator: Any) -> None:
    """Validate an estimator's parameters against their type annotations.

    The annotations are read as strings. Only `bool`, `Literal` and the numeric types defined in
    this module are checked. Each may be followed by ``| None`` or ``| Literal["deprecated"]``, and
    a numeric type first by ``| Literal["auto"]``.
    """
    for parameter in fields(estimator):
        _check_parameter(estimator, parameter.name, annotation=str(parameter.type))


def _check_parameter(estimator: object, name: str, annotation: str) -> None:
    """Validate one parameter against the text of its annotation, such as "Positive | None"."""
    value = getattr(estimator, name)
    sentinel_suffix = " | Literal['deprecated']"
    if sentinel_suffix in annotation and is_unset(value):
        return
    without_sentinel = annotation.partition(sentinel_suffix)[0]
    allows_none = " | None" in without_sentinel
    type_name, allows_auto, _ = without_sentinel.partition(" | None")[0].partition(_OR_AUTO)

    numeric_type = globals().get(type_name)  # such as `Positive`
    if type_name == "bool":
        check_choice(estimator, name, True, False)
    elif type_name.startswith("Literal["):
        choices = ast.literal_eval(type_name.removeprefix("Literal"))
        if allows_none:
            choices.append(None)
        check_choice(estimator, name, *choices)
    elif get_origin(numeric_type) is Annotated:
        is_auto = isinstance(value, str) and value == "auto"
        if (allows_none and value is None) or (allows_auto and is_auto):
            return
        _, expected, is_valid = get_args(numeric_type)
        if not (isinstance(value, Real) and is_valid(value)):
            raise wrong_argument(estimator, name, expected + (" or 'auto'" if allows_auto else ""))


def wrong_argument(
    estimator: object, name: str, expected: str, kind: type[Exception] = ValueError
) -> Exception:
    """Return an exception stating that the parameter ``name`` must be ``expected``."""
    given = f"{type(estimator).__name__}({name}=...)"
    return kind(f"{given} must be {expected}, got {getattr(estimator, name)!r}")


def check_choice(estimator: object, name: str, *choices: object) -> None:
    """Raise IncompatibleError unless the parameter ``name`` is one of ``choices``."""
    value = getattr(estimator, name)
    if isinstance(value, str | bool | np.bool_ | None) and value in choices:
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

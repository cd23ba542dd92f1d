"""Constructors of estimators, and the checks of their arguments."""

from __future__ import annotations

import ast
import inspect
import math
import re
from collections.abc import Callable
from dataclasses import dataclass, field, fields
from functools import wraps
from numbers import Real
from typing import (
    Annotated,
    Any,
    ParamSpec,
    TypeVar,
    dataclass_transform,
    get_args,
    get_origin,
)

import numpy as np

from dask_dml.errors import IncompatibleError

P = ParamSpec("P")
T = TypeVar("T")

# Types of parameters that take some numbers only, with these in words.
Finite = Annotated[float, "a finite number", math.isfinite]
Positive = Annotated[float, "a positive number", lambda value: 0.0 < value < math.inf]
PositiveOrInf = Annotated[float, "a positive number", lambda value: value > 0.0]
NotNegative = Annotated[float, "a finite number >= 0", lambda value: 0.0 <= value < math.inf]
AtLeastOne = Annotated[float, "a finite number >= 1", lambda value: 1.0 <= value < math.inf]
AboveOne = Annotated[float, "a finite number > 1", lambda value: 1.0 < value < math.inf]
Zero = Annotated[float, "0, as anything else is not available here", lambda value: value == 0.0]
Share = Annotated[float, "from 0 to 1", lambda value: 0.0 <= value <= 1.0]
SomeShare = Annotated[float, "above 0 and at most 1", lambda value: 0.0 < value <= 1.0]
InnerShare = Annotated[float, "between 0 and 1", lambda value: 0.0 < value < 1.0]
Count = Annotated[int, "an integer >= 1", lambda value: value >= 1 and value % 1 == 0]
BinCount = Annotated[int, "an integer from 2 to 255", lambda value: value in range(2, 256)]

_NO_EFFECT = "no effect"
# Defaults of scikit-learn that nobody has to know.
_DEFAULTS = ("deprecated", "warn")

# Arguments that dask-ml has where we have none. They are accepted if they change nothing here: with
# every value, or with those that stand before the advice for others.
_FORMER: dict[str, tuple[list[Any], str] | None] = {
    "C": ([math.inf], "use alpha, such as Ridge(alpha=1 / (2 * C))"),
    "aggressiveness": ([3], "use factor"),
    "blockwise": None,
    "cache_cv": None,
    "class_weight": ([None], "give sample_weight to fit"),
    "columns": ([None], "choose columns with ColumnTransformer"),
    "compute": ([True], "the result is a number; leave compute out"),
    "convert_mixed_types": None,
    "dual": None,
    "iid": None,
    "init_max_iter": None,
    "intercept_scaling": None,
    "multi_class": None,
    "n_initial_iter": ([None], "min_resources is the number of rows that candidates begin with"),
    "n_initial_parameters": ([], "use n_candidates"),
    "n_jobs": None,
    "oversampling_factor": None,
    "penalty": ([None], "Ridge and PoissonRegression have the penalty 'l2', and Lasso 'l1'"),
    "precompute_distances": None,
    "preserve_dataframe": ([True], "frames stay frames; use set_output for others"),
    "prefix": None,
    "random_state": None,
    "scheduler": None,
    "solver_kwargs": (
        [None, {"normalize": False}],
        "give max_iter and tol, and leave the others out",
    ),
    "squared": ([True], "use root_mean_squared_error"),
    "verbose": None,
}


def accepts_former(function: Callable[P, T]) -> Callable[P, T]:
    """Let a function take the arguments that it has in dask-ml; an error says what to use now."""
    signatures = (inspect.signature(function, follow_wrapped=follow) for follow in (True, False))
    # A set would change its order when pickled, and Dask could not hash a subclass in a script.
    former = sorted(_FORMER.keys() - {name for own in signatures for name in own.parameters})

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        for name in kwargs.keys() & former:
            value, known = kwargs.pop(name), _FORMER[name]
            if known is not None and repr(value) not in map(repr, known[0]):  # it may be an array
                owner = function.__qualname__.removesuffix(".__init__")
                raise IncompatibleError(f"{owner}({name}={value!r}) is not available: {known[1]}")
        return function(*args, **kwargs)

    return call


@dataclass_transform(kw_only_default=True, field_specifiers=(field,))
def with_parameters(cls: type[T]) -> type[T]:
    """Give a class a constructor with a parameter for each annotated attribute.

    The constructor also has the parameters of the bases that were decorated, and stores every
    argument untouched, as scikit-learn asks for. Parameters are keyword-only unless they are
    declared by ``field(default=..., kw_only=False)``. The docstring gets the parameters and
    attributes that only bases document. Arguments of dask-ml are accepted; see `accepts_former`.
    """
    made = dataclass(eq=False, repr=False, kw_only=True)(cls)
    made.__init__ = accepts_former(made.__init__)  # type: ignore[method-assign]
    made.__doc__ = _complete_doc(made)
    return made


def _complete_doc(cls: type) -> str:
    """Return a class's docstring with the entries of its bases, unless it has its own."""
    sections, parameters = _split_doc(cls), {each.name for each in fields(cls)}
    complete = {"": sections.pop("")}
    for title in ("Parameters", "Attributes"):
        found: dict[str, str] = {}
        for entry in (each for base in cls.__mro__ for each in _entries(base, title)):
            names = re.split(r" :|\n", entry)[0].split(", ")
            is_known = title == "Attributes" or parameters.issuperset(names)
            if is_known and found.keys().isdisjoint(names):
                found |= dict.fromkeys(names, entry)
        idle = sorted(names_without_effect(cls) - found.keys()) if title == "Parameters" else []
        if idle:
            found[""] = f"{', '.join(idle)}\n    As in scikit-learn; without effect here."
        if found:
            complete[title] = "\n".join(dict.fromkeys(found.values()))
    complete = {**complete, **{k: v for k, v in sections.items() if k not in complete}}
    return "\n\n".join(f"{k}\n{'-' * len(k)}\n{v}" if k else v for k, v in complete.items())


def _split_doc(cls: type) -> dict[str, str]:
    """Return the sections of a class's own docstring by title; the first one has none."""
    doc = inspect.cleandoc(vars(cls).get("__doc__") or "")
    first, *others = re.split(r"\n\n(?=\w+\n---)", doc)
    return {"": first} | {title: text for title, _, text in (o.split("\n", 2) for o in others)}


def _entries(cls: type, title: str) -> list[str]:
    section = _split_doc(cls).get(title)
    return re.split(r"\n(?=\S)", section) if section else []


def no_effect(default: Any) -> Any:
    """Declare a parameter that scikit-learn has and that changes nothing here."""
    return field(default=default, metadata={_NO_EFFECT: True})


def names_without_effect(estimator: Any) -> frozenset[str]:
    """Return the names of the parameters that were declared by `no_effect`."""
    if not hasattr(estimator, "__dataclass_fields__"):
        return frozenset()
    return frozenset(each.name for each in fields(estimator) if _NO_EFFECT in each.metadata)


def check_parameters(estimator: Any) -> None:
    """Refuse arguments that do not have the type of their parameter.

    Types are known by their names: `bool`, `Literal` and those above, perhaps with None.
    """
    for parameter in fields(estimator):
        name, value = parameter.name, getattr(estimator, parameter.name)
        kind, has_none, _ = str(parameter.type).partition(" | None")
        if kind == "bool":
            check_choice(estimator, name, True, False)
        elif kind.startswith("Literal["):
            choices = ast.literal_eval(kind.removeprefix("Literal"))
            check_choice(estimator, name, *choices, *([None] if has_none else []))
        elif get_origin(globals().get(kind)) is Annotated and not (has_none and value is None):
            _, words, is_valid = get_args(globals()[kind])
            if not (isinstance(value, Real) and is_valid(value)):
                raise wrong_argument(estimator, name, words)


def wrong_argument(
    estimator: Any, name: str, words: str, kind: type[Exception] = ValueError
) -> Exception:
    """Return the error that says in words what an argument must be."""
    given = f"{type(estimator).__name__}({name}=...)"
    return kind(f"{given} must be {words}, got {getattr(estimator, name)!r}")


def check_choice(estimator: Any, name: str, *choices: Any) -> None:
    """Refuse an argument that is none of these texts and constants."""
    value = getattr(estimator, name)
    if isinstance(value, str | bool | np.bool_ | None) and value in choices:
        return
    argument = f"{type(estimator).__name__}({name}="
    *others, last = [repr(choice) for choice in choices if choice not in _DEFAULTS]
    if not others:  # scikit-learn has more kinds of this model
        raise IncompatibleError(
            f"{argument}{value!r}) is not available here: use {name}={last}, or scikit-learn"
        )
    raise IncompatibleError(f"{argument}...) must be {', '.join(others)} or {last}, got {value!r}")

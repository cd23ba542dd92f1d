"""Docstring examples with Dask arrays, for the metrics that wrap scikit-learn's functions."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, TypeVar

F = TypeVar("F", bound=Callable[..., Any])


def with_example(wrapper: F, inputs: dict[str, Any], call: str, output: str) -> F:
    """Replace the example in a wrapper's docstring.

    ``inputs`` maps variable names to values; the example creates a dask array for each. ``call`` is
    the example's last statement, with ``{}`` in place of the function's name. ``output`` is what
    that statement prints.
    """
    name = wrapper.__name__
    is_pairwise = wrapper.__module__.endswith("pairwise")
    module = "dask_dml.metrics.pairwise" if is_pairwise else "dask_dml.metrics"
    description = (inspect.getdoc(wrapper) or "").partition("\nExamples\n")[0]
    statements = [
        "import dask.array as da",
        f"from {module} import {name}",
        *(f"{variable} = da.from_array({values}, chunks=2)" for variable, values in inputs.items()),
        call.format(name),
    ]
    example = "".join(f">>> {statement}\n" for statement in statements)
    wrapper.__doc__ = f"{description.rstrip()}\n\nExamples\n--------\n{example}{output}\n"
    return wrapper

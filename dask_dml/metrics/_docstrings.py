"""Examples for the wrappers of scikit-learn's metrics, whose own examples do not use Dask."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, TypeVar

F = TypeVar("F", bound=Callable[..., Any])


def with_example(wrapper: F, inputs: dict[str, Any], call: str, output: str) -> F:
    """Replace the example in a wrapper's docstring.

    ``inputs`` are the values of the example's dask arrays, by name. In the statement ``call``,
    ``{}`` stands for the function's name.
    """
    name = wrapper.__name__
    module = "dask_dml.metrics" + ".pairwise" * wrapper.__module__.endswith("pairwise")
    description = (inspect.getdoc(wrapper) or "").partition("\nExamples\n")[0]
    statements = [
        "import dask.array as da",
        f"from {module} import {name}",
        *(f"{variable} = da.from_array({values}, chunks=2)" for variable, values in inputs.items()),
        call.format(name),
    ]
    example = "".join(f">>> {statement}\n" for statement in statements)
    wrapper.__doc__ = f"{description}\nExamples\n--------\n{example}{output}\n"
    return wrapper

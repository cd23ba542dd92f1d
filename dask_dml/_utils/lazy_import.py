"""Lazy loading of optional dependencies, and of public packages from their ``__init__.pyi``.

Workers import only the private modules that they need. Importing every estimator as well would be
slow, and would add 65 MB to each process.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any

import lazy_loader

from dask_dml._utils.dask_ml_names import refuse_dask_ml_name


def import_extra(name: str, extra: str, purpose: str) -> Any:
    """Import an optional dependency, or raise an error that names the extra which installs it."""
    try:
        return import_module(name)
    except ModuleNotFoundError as error:
        raise ModuleNotFoundError(
            f"{purpose} needs the package {error.name}: install it, or run "
            f"pip install '.[{extra}]' in your clone of dask_dml",
            name=error.name,
        ) from error


def get_imported_class(module: str, name: str) -> type | tuple[()]:
    """Return a class for `isinstance` without importing its module.

    The result matches nothing until the module has defined the class, since no instance can exist
    before. Another thread may be halfway through that import.
    """
    return getattr(sys.modules.get(module), name, ())


def attach_stub(
    package: str, filename: str
) -> tuple[Callable[[str], Any], Callable[[], list[str]], list[str]]:
    """Return a package's ``__getattr__``, ``__dir__`` and ``__all__``, from its stub file."""
    load, list_names, names = lazy_loader.attach_stub(package, filename)

    def load_or_advise(name: str) -> Any:
        refuse_dask_ml_name(package, name)
        return load(name)

    return load_or_advise, list_names, names

"""Hashes of data, parameters and code that are the same in every process.

Neither pickle nor Dask's `tokenize` would do: they depend on the layout in memory, and know an
importable function only by its name.

The user's own functions and classes are hashed with everything that they refer to, including global
variables and other modules. Installed code is known by its name and its source file.
"""

from __future__ import annotations

import copyreg
import dis
import hashlib
import pickle
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from types import CodeType, FunctionType, MappingProxyType, ModuleType
from typing import Any

import numpy as np


def hash_value(value: object, simplify: Callable[[Any], object] = lambda value: value) -> str:
    """Return 32 hexadecimal digits that identify a value by its content.

    ``simplify`` is called with every nested object, and returns what to hash in its place. Raises
    TypeError if some content cannot be read, such as that of a connection or a generator.
    """
    # The objects are kept with their digests, so that their IDs are not used again.
    seen: dict[int, tuple[object, bytes]] = {}

    def digest(item: object, depth: int) -> bytes:
        if isinstance(item, np.generic):
            item = item.item()
        if item is None or isinstance(item, str | bytes | int | float | complex):
            return f"{item!r},".encode()
        if isinstance(item, memoryview):
            return hashlib.sha256(item).digest()
        if id(item) not in seen:
            seen[id(item)] = item, f"cycle {depth},".encode()
            digests = [digest(part, depth + 1) for part in _list_parts(simplify(item))]
            if isinstance(item, set | frozenset):
                digests.sort()
            seen[id(item)] = item, hashlib.sha256(b"".join(digests)).digest()
        return seen[id(item)][1]

    return digest([value], depth=0).hex()[:32]


def _list_parts(value: Any) -> Iterable[object]:
    """Return the simpler values that a value consists of."""
    match value:
        case _ if type(value) in (list, tuple, set, frozenset):  # A subclass may add behavior.
            return list(value)
        case _ if type(value) in (dict, MappingProxyType):
            return list(value.items())
        case np.ma.MaskedArray():
            return np.ma.getmaskarray(value), value.filled(0)
        case np.ndarray() if value.dtype.hasobject:
            return value.shape, value.tolist()
        case np.ndarray():
            return str(value.dtype), value.shape, np.ravel(np.asarray(value)).view(np.uint8).data
        case CodeType():
            return value.co_code, value.co_consts, value.co_names, value.co_varnames
        case ModuleType():
            return value.__name__, _read_source(value.__name__)
        case FunctionType(__name__="__annotate__"):
            return ()  # Python 3.14 keeps annotations in a function, which refers to a whole scope.
        case type() | FunctionType():
            return _list_definition_parts(value)
        case property():
            return value.fget, value.fset
        case cached_property():
            return [value.func]
        case Iterator():
            raise TypeError(f"a {type(value).__name__} can be read only once")
    return _list_object_parts(value)


def _list_object_parts(value: Any) -> Iterable[object]:
    cls = type(value)
    if hasattr(cls, "tocsr"):
        rows = value.tocsr().sorted_indices()
        return rows.shape, rows.indptr.astype(np.int64), rows.indices.astype(np.int64), rows.data
    if hasattr(cls, "iloc"):
        return list(value.items()) if value.ndim == 2 else [str(value.dtype), _hash_rows(value)]
    if hasattr(cls, "to_pandas"):  # Polars and Arrow
        return [value.to_pandas()]
    if hasattr(cls, "detach"):  # The pickle of a tensor has its address in it.
        return str(value.dtype), value.requires_grad, value.detach().double().numpy()
    if is_installed(cls.__module__) and hasattr(value, "__wrapped__"):  # such as a cached function
        return cls, value.__wrapped__
    # Anything else consists of what pickle would store.
    reducer = copyreg.dispatch_table.get(cls)
    parts = reducer(value) if reducer else value.__reduce_ex__(pickle.DEFAULT_PROTOCOL)
    return [list(part) if isinstance(part, Iterator) else part for part in parts]


def _hash_rows(column: Any) -> object:
    # Imported lazily, since most workers hash only arrays.
    from pandas.util import hash_pandas_object

    try:
        return hash_pandas_object(column, index=False).to_numpy()
    except (TypeError, ValueError, NotImplementedError):  # Its values are lists, for example.
        return column.tolist()


# -- code -----------------------------------------------------------------------------------------


def _list_definition_parts(definition: type | FunctionType) -> Iterator[object]:
    """Yield what determines the behavior of a class or function."""
    module = definition.__module__ or ""
    is_importable = hasattr(sys.modules.get(module), definition.__qualname__.partition(".")[0])
    has_unique_name = "<" not in definition.__qualname__  # Unlike a lambda or a nested function.
    if is_installed(module) and has_unique_name and (is_importable or module == "builtins"):
        yield module, definition.__qualname__, _read_source(module)
    elif isinstance(definition, type):
        yield definition.__name__, definition.__bases__
        for name, member in sorted(vars(definition).items()):
            is_bookkeeping = name.startswith(("__", "_abc_")) and not callable(member)
            if not is_bookkeeping:
                yield name, member
    else:
        yield definition.__code__, definition.__defaults__, definition.__kwdefaults__
        yield vars(definition)
        referents = list(_iter_referents(definition))
        yield referents
        names = {name for code in _walk_code(definition.__code__) for name in code.co_names}
        yield from _iter_module_members(referents, sorted(names))


def _iter_referents(function: FunctionType) -> Iterator[object]:
    """Yield the values in a function's closure, the globals that it reads, and what it imports."""
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # The variable has no value yet.
            yield cell.cell_contents
    namespace = function.__globals__
    if is_installed(namespace.get("__name__", "")):
        return
    for code in _walk_code(function.__code__):
        steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
        for position, step in enumerate(steps):
            if step.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
                yield namespace.get(step.argval)
            elif step.opname == "IMPORT_NAME":
                level, fromlist = (argument.argval for argument in steps[position - 2 : position])
                yield __import__(step.argval, namespace, fromlist=fromlist, level=level)


def _walk_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _walk_code(constant)


def _iter_module_members(values: Iterable[object], names: list[str]) -> Iterator[object]:
    """Yield the attributes with these names, of those values that are the user's own modules."""
    modules = [value for value in values if isinstance(value, ModuleType)]
    for module in modules:  # The list grows by the submodules.
        if not is_installed(module.__name__):
            members = [vars(module).get(name) for name in names]
            modules += [m for m in members if isinstance(m, ModuleType) and m not in modules]
            yield members


def is_installed(module: str) -> bool:
    """Whether a module belongs to Python or to an installed package, and not to the user."""
    path = _get_file(module.partition(".")[0]) or _get_file(module)
    is_in_site_packages = "site-packages" in path or "dist-packages" in path
    return _is_python_or_ours(module) or (is_in_site_packages and module != "__main__")


def _is_python_or_ours(module: str) -> bool:
    package = module.partition(".")[0]
    return package == "dask_dml" or package in sys.stdlib_module_names


def _get_file(module: str) -> str:
    return getattr(sys.modules.get(module), "__file__", None) or ""


def _read_source(module: str) -> memoryview | None:
    """Return the source of a module that the user may have written, even an installed one."""
    path = _get_file(module)
    # Compiled files differ between platforms.
    if not _is_python_or_ours(module) and path.endswith(".py"):
        return memoryview(Path(path).read_bytes())
    return None

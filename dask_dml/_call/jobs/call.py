"""The call that a job makes, as it travels from the client to the driver."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeAlias, TypeVar

import dask
import sklearn

from dask_dml._data.inputs.fingerprint import hash_data
from dask_dml._faults.policy import FaultPolicy
from dask_dml._faults.scope import Scope, current_policy
from dask_dml._utils.config import Settings, resolve_path
from dask_dml._utils.paths import is_url

T = TypeVar("T")

# What any client can read of a result, and what only the caller can; see `pickling`.
ResultParts: TypeAlias = tuple[object, object]


@dataclass
class Call:
    """A call to make on a worker, with those settings of the client that affect its result.

    The first argument is the estimator, and the second is the data. The function returns the two
    parts of a result; see `pickling`.
    """

    function: Callable[..., ResultParts]
    args: tuple[object, ...]
    kwargs: Mapping[str, object]
    settings: Settings = field(default_factory=Settings.capture)
    annotations: Mapping[str, object] = field(default_factory=dask.get_annotations)
    sklearn_config: Mapping[str, object] = field(default_factory=sklearn.get_config)
    policy: FaultPolicy = field(default_factory=current_policy)

    def __call__(self) -> ResultParts:
        return self._apply(self.function)

    def hash_data(self) -> str:
        """Read all arguments but the estimator, and return a hash of their contents."""
        return self._apply(_hash_arguments)

    def _apply(self, function: Callable[..., T]) -> T:
        """Call a function with the arguments, under the client's settings and with its paths."""
        with (
            self.settings.applied(),
            dask.annotate(**self.annotations),
            sklearn.config_context(**self.sklearn_config),
            Scope(self.policy),
        ):
            estimator, *data = self.args
            named = dict(self.kwargs)
            if data:
                data[0] = _resolve_files(data[0])
            if "X" in named:
                named["X"] = _resolve_files(named["X"])
            return function(estimator, *data, **named)


def _hash_arguments(estimator: object, /, *data: object, **named: object) -> str:
    names = sorted(named)
    return hash_data(*data, names, *(named[name] for name in names))


def names_files(X: object) -> bool:
    """Whether X is a path or URL, or a list of them. Other lists of strings are documents."""
    if isinstance(X, list | tuple):
        return bool(X) and all(map(_is_file_or_url, X))
    return isinstance(X, str | Path)


def _is_file_or_url(item: object) -> bool:
    if not isinstance(item, str | Path):
        return False
    return is_url(item) or os.path.isfile(resolve_path(item))  # noqa: PTH113 - Path raises for long strings


def _resolve_files(X: Any) -> object:
    """Resolve X as the client would if it names files; return anything else unchanged."""
    if not names_files(X):
        return X
    if isinstance(X, list | tuple):
        return [resolve_path(path) for path in X]
    return resolve_path(X)

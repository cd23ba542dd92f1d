"""The call that a job makes, as it travels from the client to the driver."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

import dask
import sklearn

from dask_dml._data.fingerprint import hash_data
from dask_dml._supervision.policy import FaultPolicy
from dask_dml._supervision.scope import Scope, current_policy
from dask_dml._utils.config import Settings, resolve_path
from dask_dml._utils.paths import is_url

T = TypeVar("T")


@dataclass
class Call:
    """A call to make on a worker, with those settings of the client that affect its result.

    The first argument is the estimator, and the second is the data. The function returns the two
    parts of a result; see `pickling`.
    """

    function: Callable[..., tuple[Any, Any]]
    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]
    settings: Settings = field(default_factory=Settings.capture)
    annotations: Mapping[str, Any] = field(default_factory=dask.get_annotations)
    sklearn_config: Mapping[str, Any] = field(default_factory=sklearn.get_config)
    policy: FaultPolicy = field(default_factory=current_policy)

    def __call__(self) -> tuple[Any, Any]:
        return self._apply(self.function)

    def hash_data(self) -> str:
        """Read all arguments but the estimator, and return a hash of their contents."""
        return self._apply(_hash_arguments)

    def _apply(self, function: Callable[..., T]) -> T:
        with (
            self.settings.applied(),
            dask.annotate(**self.annotations),
            sklearn.config_context(**self.sklearn_config),
            Scope(self.policy),
        ):
            estimator, *data = self.args
            data[:1] = map(_resolve_files, data[:1])
            named = {n: _resolve_files(v) if n == "X" else v for n, v in self.kwargs.items()}
            return function(estimator, *data, **named)


def _hash_arguments(estimator: object, /, *data: object, **named: object) -> str:
    names = sorted(named)
    return hash_data(*data, names, *(named[name] for name in names))


def names_files(X: Any) -> bool:
    """Whether X is a path or URL, or a list of them. Other lists of strings are documents."""
    if isinstance(X, list | tuple):
        are_files = (names_files(x) and (is_url(x) or os.path.isfile(resolve_path(x))) for x in X)  # noqa: PTH113 - Path raises for long strings
        return bool(X) and isinstance(X[0], str | Path) and all(are_files)
    return isinstance(X, str | Path)


def _resolve_files(X: Any) -> Any:
    if not names_files(X):
        return X
    return [*map(resolve_path, X)] if isinstance(X, list | tuple) else resolve_path(X)

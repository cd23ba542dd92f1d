"""Results of transformers have the container of the rows, or the one that `set_output` asks for.

The result of a frame is a frame of the same library, with its index, and lazy if the rows are.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import wraps
from typing import Any

import dask.array as da
import numpy as np
import pandas as pd
from scipy.sparse import issparse
from sklearn.base import TransformerMixin
from sklearn.utils._set_output import ADAPTERS_MANAGER, _get_output_config

from dask_dml._data.dask_collections import EncodedRows, is_dask_frame, is_frame, is_of_frame
from dask_dml._data.dtypes import as_pandas
from dask_dml._matrix.categorical import CategoricalBlock


class RowTransformer(TransformerMixin, auto_wrap_output_keys=None):  # type: ignore[call-arg]
    """Base of estimators that transform rows, in place of scikit-learn's `TransformerMixin`.

    `transform` returns an array, which is then put into the container of the rows. scikit-learn's
    class would compute lazy rows for that.
    """

    def fit_transform(self, X: Any, y: Any = None, **options: Any) -> Any:
        """Fit to some rows, and transform them; see `fit` and `transform`."""
        return self.fit(X, y, **options).transform(X)

    @property
    def _names_out(self) -> pd.Index[Any]:
        """Names of the features in a frame."""
        return names_out(self)

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(auto_wrap_output_keys=None, **options)
        cls._sklearn_auto_wrap_output_keys = {"transform"}  # which `set_output` needs
        for name in {"transform", "fit_transform"} & vars(cls).keys():
            setattr(cls, name, _contained(vars(cls)[name]))


def _contained(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def call(self: Any, X: Any, *args: Any, **options: Any) -> Any:
        return in_container(method(self, X, *args, **options), X, self)

    return call


def names_out(transformer: Any) -> pd.Index[Any]:
    """Return the names of the features; numbers if the columns of the fit had no names."""
    names = transformer.get_feature_names_out()
    has_names = hasattr(transformer, "feature_names_in_")
    return pd.Index(names, dtype=object) if has_names else pd.RangeIndex(len(names))


def in_container(found: Any, X: Any, transformer: Any) -> Any:
    """Return transformed rows as `set_output` asks, or else as a frame if X is one.

    Categories, sparse rows and vectorized documents (for which X is None) become a frame only if
    `set_output` asks for it.
    """
    if is_dask_frame(found):
        return found
    is_sparse = isinstance(found, CategoricalBlock) or issparse(getattr(found, "_meta", found))
    is_sparse |= getattr(transformer, "sparse_output", False) is True
    asked = _get_output_config("transform", transformer)["dense"]
    if isinstance(found, EncodedRows) and X is not None:
        found.encoding = replace(found.encoding, is_of_frame=is_of_frame(X) or asked != "default")
    if asked != "default":
        return _put(found, X, asked, transformer.get_feature_names_out())
    return found if is_sparse else like_rows(found, X, transformer)


def like_rows(found: Any, X: Any, transformer: Any, names: Any = None) -> Any:
    """Return an array as a frame if X is one; its columns have the names of the features."""
    if is_frame(X) or is_dask_frame(X):
        return _put(found, X, "pandas", transformer._names_out if names is None else names)
    library = type(X).__module__.partition(".")[0]
    if library == "pyarrow":
        table = like_rows(found, as_pandas(X), transformer, names)
        return type(X).from_pandas(table, preserve_index=False)
    if library not in ADAPTERS_MANAGER.adapters:
        return found
    return _put(found, X, library, transformer.get_feature_names_out() if names is None else names)


def _put(found: Any, X: Any, library: str, names: Any) -> Any:
    """Make a frame of an array: one of Dask if it is lazy, and otherwise one of a library."""
    adapter = ADAPTERS_MANAGER.adapters[library]
    if adapter.is_supported_container(found):
        return found
    names = [*names]  # pandas chooses the type of text
    if isinstance(found, EncodedRows):
        return found.to_frame(names)
    if isinstance(found, da.Array):
        import dask.dataframe as dd

        return dd.from_dask_array(found, columns=names)
    rows: Any = found
    if not is_frame(found):
        rows = np.asarray(found.toarray() if hasattr(found, "toarray") else found)
        rows = pd.DataFrame(rows).infer_objects() if rows.dtype == object else rows
    return adapter.create_container(rows, X, names)

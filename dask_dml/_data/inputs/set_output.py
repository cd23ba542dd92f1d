"""Wraps a transformer's output in the input's container type, or the one set with `set_output`.

A DataFrame is transformed into a DataFrame of the same library with the same index, and the output
is lazy if the input is.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from functools import wraps
from typing import Any

import dask.array as da
import numpy as np
import pandas as pd
from scipy.sparse import issparse
from sklearn.base import TransformerMixin

from dask_dml._data.collections.coded_array import CodedArray
from dask_dml._data.collections.conversion import is_any_frame, is_frame
from dask_dml._data.collections.dask_arrays import (
    densify,
    known_lengths,
)
from dask_dml._data.collections.dask_frames import (
    EncodedRows,
    get_dataset,
    get_given_as,
    is_dask_frame,
)
from dask_dml._data.parties.federated_dataset import TransformedRows
from dask_dml._data.values.origins import attach_record, get_record, parse_origins
from dask_dml._data.values.plain_values import as_pandas
from dask_dml._faults.interrupts import spare_workers
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml._math.matrix.operations import as_dense
from dask_dml._utils.compat.sklearn import enable_set_output, get_frame_adapters, get_output_library
from dask_dml._utils.compat.stdlib import ordering_catchers
from dask_dml._utils.objects import get_library
from dask_dml.errors import IncompatibleError


class RowTransformer(TransformerMixin, auto_wrap_output_keys=None):  # type: ignore[call-arg]
    """Base class for transformers, used instead of scikit-learn's `TransformerMixin`.

    Subclasses return an array from `transform`, and this class wraps it in the input's container
    type. scikit-learn's own wrapping would compute lazy data.
    """

    def fit_transform(self, X: Any, y: Any = None, **options: Any) -> Any:
        """Fit to the data, then transform it; see `fit` and `transform`."""
        return self.fit(X, y, **options).transform(X)

    def _get_template(self, X: object) -> object:
        """Return the input whose container type the output gets; see `in_container`."""
        return X

    @property
    def _names_out(self) -> pd.Index[Any]:
        """Column names to use when the output is a DataFrame."""
        return names_out(self)

    def __init_subclass__(cls, **options: Any) -> None:
        """Support `set_output` with our own wrapper, as scikit-learn's would compute lazy data."""
        super().__init_subclass__(auto_wrap_output_keys=None, **options)
        enable_set_output(cls)
        for name in {"transform", "fit_transform"} & vars(cls).keys():
            setattr(cls, name, _wrap_output(vars(cls)[name]))


def _wrap_output(method: Callable[..., Any]) -> Callable[..., Any]:
    """Decorate `transform` or `fit_transform` to pass its result through `in_container`."""

    @wraps(method)
    @ordering_catchers
    def call(self: RowTransformer, X: object, *args: object, **options: object) -> object:
        spare_workers()
        output = method(self, X, *args, **options)
        if isinstance(output, EncodedRows):
            record = get_record(output)
            output = output.as_result_of(get_given_as(X))
            attach_record(output, record)
        return in_container(output, self._get_template(X), self)

    return call


def names_out(transformer: TransformerMixin) -> pd.Index[Any]:
    """Return the output feature names, or integers if the training data had no column names."""
    names = transformer.get_feature_names_out()
    has_names = hasattr(transformer, "feature_names_in_")
    return pd.Index(names, dtype=object) if has_names else pd.RangeIndex(len(names))


def in_container(output: object, X: object, transformer: TransformerMixin) -> object:
    """Wrap ``output`` in the container set with `set_output`, or else in the same type as X.

    Sparse or categorical output is converted to a DataFrame only if `set_output` requests one. The
    same applies if X is None, which means that the input was a list of documents.

    Features that keep their names keep their origins, unless the output has a record of its own.
    """
    wrapped = _wrap(output, X, transformer)
    attach_record(wrapped, get_record(output) or get_record(X))
    return wrapped


def _wrap(output: object, X: object, transformer: TransformerMixin) -> object:
    library = get_output_library(transformer)
    is_frame_requested = library != "default"
    if is_dask_frame(output):
        return output
    if is_frame(output) and not is_frame_requested and (is_frame(X) or _needs_attrs(output)):
        return output
    if is_frame_requested:
        return _to_frame(output, X, library, transformer.get_feature_names_out())
    if _is_sparse(output) or getattr(transformer, "sparse_output", False) is True:
        return output
    return like_rows(output, X, transformer)


def _needs_attrs(frame: object) -> bool:
    """Whether features choose the validation rows. Other libraries' frames could lose that."""
    return any(origin.chooses_validation for origin in parse_origins(get_record(frame)).values())


def _is_sparse(output: object) -> bool:
    example_block = getattr(output, "_meta", output)  # A dask array has `_meta`.
    return isinstance(output, CategoricalBlock) or issparse(example_block)


def like_rows(
    output: object, X: Any, transformer: TransformerMixin, names: Iterable[Hashable] | None = None
) -> object:
    """Convert ``output`` to the type of X if that is a table, and otherwise return it as it is.

    The column ``names`` default to the transformer's output names.
    """
    if is_any_frame(X):
        return _to_frame(output, X, "pandas", transformer._names_out if names is None else names)
    library = get_library(X)
    if library == "pyarrow":
        pandas_frame = like_rows(output, as_pandas(X), transformer, names)
        return type(X).from_pandas(pandas_frame, preserve_index=False)
    if library not in get_frame_adapters():
        return output
    if names is None:
        names = transformer.get_feature_names_out()
    return _to_frame(output, X, library, names)


def _to_frame(output: object, X: object, library: str, names: Iterable[Hashable]) -> object:
    """Convert an array to a DataFrame of ``library``, or to a Dask DataFrame if it is lazy.

    X is the transformer's input, from which a pandas result takes its index.
    """
    adapter = get_frame_adapters()[library]
    if adapter.is_supported_container(output):
        return output
    names = list(names)  # a plain list lets pandas choose its own string dtype
    if isinstance(output, EncodedRows):
        return output.to_frame(names)
    if isinstance(output, TransformedRows) and output.is_locked:
        raise IncompatibleError(
            f"the transformed rows of {output.joined.parties} must stay with their parties, which "
            f"a {library} DataFrame cannot ensure: use set_output(transform='default')"
        )
    if isinstance(output, da.Array):
        from dask_dml._utils.compat.dask import frame_of_array, keep_objects, mark_features

        dense = densify(output) if isinstance(output, CodedArray) else output
        frame = keep_objects(frame_of_array(dense, names))
        return mark_features(frame, known_lengths(output), get_dataset(output))
    rows: Any = output
    if not is_frame(output):
        rows = np.asarray(as_dense(output))
        if rows.dtype == object:  # Give each column of a mixed array a dtype of its own.
            rows = pd.DataFrame(rows).infer_objects()
    return adapter.create_container(rows, X, names)

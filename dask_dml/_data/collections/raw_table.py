"""What a dataset needs, besides its features, to give back the table that it was made from.

The features hold the numbers and categories. A `RawTable` has the dtypes of the source, and a Dask
array for each other column, which selections and joins carry along like y. `dataset.X` raises if
such a column is no feature, so nothing can overlook it; code that only moves rows uses `_matrix`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, TypeAlias, cast

import dask.array as da
import numpy as np
from numpy.typing import NDArray
from scipy.sparse import issparse

from dask_dml._data.collections.raw_columns import RawColumns, drop_blank, rearrange
from dask_dml._data.values.category_names import as_text, category_name
from dask_dml._data.values.dtypes import is_dictionary
from dask_dml._data.values.parse_text import parse_times
from dask_dml._math.matrix.categorical import CategoricalBlock, empty_codes
from dask_dml._math.matrix.operations import BlockMatrix, empty_csr
from dask_dml._utils.batches import chunk_edges
from dask_dml._utils.objects import index_by_value

if TYPE_CHECKING:  # Workers that only add up numbers import this module, and need no pandas.
    import dask.dataframe as dd
    import pandas as pd

# The name of a pandas dtype, or the arguments of a `CategoricalDtype`. Those also have the "dtype"
# of the categories, if pandas would infer another.
StoredDtype: TypeAlias = str | dict[str, Any]


@dataclass(frozen=True, eq=False)
class RawTable:
    """The columns of an ingested table. All is empty if a dataset was written from arrays.

    - ``dtypes``: those of all columns, in their order. With None, a column stays as it is stored.
    - ``roles``: the names of the columns that are the dataset's "ids" and "sample_weight".
    - ``attrs``: those of the frame, which say how CSV files were parsed.
    - ``arrays``: the columns that the features lack, or do not hold exactly. Their chunks are
      pandas arrays, in which text is an Arrow dictionary.
    - ``row_nbytes``: the mean memory that a row of these takes.
    - ``uid``: the dataset's, which the tasks of a frame carry in their names as its arrays do.
    """

    dtypes: Mapping[str, StoredDtype | None] = field(default_factory=dict)
    roles: Mapping[str, str] = field(default_factory=dict)
    attrs: Mapping[str, str] = field(default_factory=dict)
    arrays: Mapping[str, da.Array] = field(default_factory=dict)
    row_nbytes: float = 0.0
    uid: str = ""

    @classmethod
    def side_by_side(cls, leader: RawTable, parts: Sequence[RawTable]) -> RawTable:
        """Join the columns of stores, of which ``leader`` has the ids and weights."""
        return replace(
            leader,
            dtypes={name: dtype for part in parts for name, dtype in part.dtypes.items()},
            arrays={name: array for part in parts for name, array in part.arrays.items()},
        )

    def select(self, names: Sequence[str], target: str | None) -> RawTable:
        """Keep these columns, followed by the target, ids and weights."""
        kept = filter(None, [*names, target, *self.roles.values()])
        return replace(
            self,
            dtypes={name: self.dtypes.get(name) for name in kept},
            arrays={name: self.arrays[name] for name in names if name in self.arrays},
        )

    def to_frame(
        self, X: da.Array, columns: RawColumns, vectors: Mapping[str, da.Array], keeps_codes: bool
    ) -> dd.DataFrame:
        """Lazily rebuild the table from the features X, and from ``vectors`` such as the target.

        With ``keeps_codes``, text stays an Arrow dictionary, which saves an encoder the hashing.
        """
        from dask.dataframe.utils import clear_known_categories

        from dask_dml._utils.compat.dask import join_partitions

        X, columns = _with_codes(X, columns)
        arrays = {**self.arrays, **vectors}
        present = dict.fromkeys([*columns.names, *arrays])
        # Columns without a recorded place come last.
        names = filter(present.__contains__, [*self.dtypes, *present])
        dtypes = {name: self.dtypes.get(name) for name in names}
        build = partial(_build_partition, columns, list(arrays), dtypes)
        edges = chunk_edges(X.chunks[0])
        index = da.map_blocks(_locate_chunk, chunks=X.chunks[:1], meta=np.empty(0, object))
        # As one blockwise step, this is fused with the reads. The chunks are pandas frames.
        parts = da.blockwise(
            partial(build, keeps_codes=keeps_codes),
            "ij",
            *(X, "ij", index, "i"),
            *chain.from_iterable((array, "i") for array in arrays.values()),
            meta=np.empty((0, 0), object),
            token=f"dml-{self.uid}-table",
        )
        no_values = (array._meta for array in arrays.values())
        meta = build(_make_empty_block(X, columns), range(0), *no_values, keeps_codes=False)
        unlisted = [name for name, dtype in dtypes.items() if dtype == "category"]
        frame: dd.DataFrame = join_partitions(
            parts.to_delayed().ravel().tolist(),
            clear_known_categories(meta, unlisted, index=False),
            divisions=(*edges[:-1], edges[-1] - 1),
        )
        frame._meta.attrs.update(self.attrs)
        return frame

    def read_column(self, name: str, X: da.Array, columns: RawColumns) -> da.Array:
        """Return any column like one of the ``arrays``, even if only the features X hold it."""
        if name in self.arrays:
            return self.arrays[name]
        X, columns = _with_codes(X, columns)
        extract = partial(extract_column, name, columns)
        column: da.Array = da.blockwise(extract, "i", X, "ij", meta=np.empty(0, object))
        return column


def _with_codes(X: da.Array, columns: RawColumns) -> tuple[da.Array, RawColumns]:
    """Return whole rows in which all categories are codes, even those of an old store."""
    coded = columns.with_codes()
    return rearrange(X, columns, coded), coded


def _make_empty_block(X: da.Array, columns: RawColumns) -> Any:
    if issparse(X._meta):
        return empty_csr(X.shape[1], X.dtype)
    sizes = tuple(map(len, columns.categorical.values()))
    return empty_codes(X.shape[1], sizes, X.dtype)


def _locate_chunk(block_info: Mapping[None, Any]) -> range:
    (bounds,) = block_info[None]["array-location"]
    return range(*bounds)


def extract_column(name: str, columns: RawColumns, blocks: list[BlockMatrix]) -> Any:
    """Return a column of the only block of features as a pandas array."""
    import pandas as pd

    return pd.array(_split_features(blocks[0], columns)[name])


def _split_features(block: Any, columns: RawColumns) -> dict[str, Any]:
    """Return the values of each column in a block."""
    import pandas as pd

    if issparse(block):
        by_column = cast(Any, block).tocsc()
        to_array = pd.arrays.SparseArray.from_spmatrix  # type: ignore[attr-defined]
        return {name: to_array(by_column[:, [j]]) for j, name in enumerate(columns.names)}
    numbers = block.numbers if isinstance(block, CategoricalBlock) else block
    values = dict(zip(columns.names, numbers.T, strict=False))
    for j, (name, categories) in enumerate(columns.categorical.items()):
        # Blanks come first. Their code, like that of a row without a category, must be negative.
        codes = block.codes[:, j] - (categories[:1] == [None])
        values[name] = make_dictionary(codes, drop_blank(categories))
    return values


def _build_partition(
    columns: RawColumns,
    names: Sequence[str],
    dtypes: Mapping[str, StoredDtype | None],
    block: BlockMatrix,
    index: range,
    *arrays: Any,
    keeps_codes: bool,
) -> pd.DataFrame:
    """Put a block of features and the ``arrays`` with these ``names`` into one frame."""
    import pandas as pd

    stored = _split_features(block, columns) | dict(zip(names, arrays, strict=True))
    restored = {name: _restore(stored[name], dtype, keeps_codes) for name, dtype in dtypes.items()}
    return pd.DataFrame(restored, index)


def _restore(values: Any, stored_dtype: StoredDtype | None, keeps_codes: bool) -> Any:
    """Give a column the dtype that it was ingested with."""
    import pandas as pd

    dtype: Any = None if stored_dtype is None else as_pandas_dtype(stored_dtype)
    if is_dictionary(values.dtype):
        if dtype is not None and dtype.type is str:
            return values if keeps_codes else pd.array(as_text(values), "str").astype(dtype)
        values = values.__arrow_array__().to_pandas().array  # a categorical
    if dtype is None:
        return pd.array(values, "str") if values.dtype == object else values
    if isinstance(stored_dtype, dict):
        return _match_categories(pd.Categorical(values), dtype)
    if dtype.kind in "mM" and values.dtype.kind not in "mM":  # Features hold only blank times.
        return pd.array([None] * len(values), dtype)
    return pd.Series(values, copy=False).astype(dtype).array


def _match_categories(values: pd.Categorical, dtype: pd.CategoricalDtype) -> pd.Categorical:
    """Change the dtype. Categories match by name, as the float32 and the float64 0.1 do."""
    import pandas as pd

    positions = dtype.categories.get_indexer(values.categories)
    if (positions < 0).any():
        codes = index_by_value(list(map(category_name, dtype.categories)))
        positions = np.array([codes.get(category_name(each), -1) for each in values.categories])
    # A blank has the code -1, which selects the appended one.
    return pd.Categorical.from_codes(np.append(positions, -1)[values.codes], dtype=dtype)


def cast_column(values: Any, dtype: StoredDtype, time_formats: Sequence[str]) -> Any:
    """Convert a pandas array to a chunk of those `RawTable.arrays` that have this dtype.

    If the dtype is that of dates, text is parsed in the only one of the ``time_formats``.
    """
    import pandas as pd

    if time_formats and is_dictionary(values.dtype) and as_pandas_dtype(dtype).kind == "M":
        values = pd.array(parse_times(as_text(values), time_formats[0]))
    if choose_value_type(dtype).kind != "O":
        return _restore(values, dtype, keeps_codes=False)
    if is_dictionary(values.dtype):
        return values
    codes, distinct = pd.array(as_text(values), "str").factorize()
    return make_dictionary(codes.astype(np.int32), distinct.tolist())


def choose_value_type(dtype: StoredDtype) -> np.dtype[Any]:
    """Return the dtype in which a store keeps the values of one of the `RawTable.arrays`."""
    kind = "O" if isinstance(dtype, dict) else as_pandas_dtype(dtype).kind
    by_kind = {"f": np.float64, "i": np.int64, "m": np.int64, "M": np.int64, "u": np.uint64}
    return np.dtype(by_kind.get(kind, object))


def make_dictionary(codes: NDArray[np.int32], values: Collection[object]) -> Any:
    """Return a pandas array of an Arrow dictionary, in which negative codes are blanks."""
    import pandas as pd
    import pyarrow as pa

    entries = pa.array(values, None if len(values) else pa.string())
    return pd.arrays.ArrowExtensionArray(pa.DictionaryArray.from_arrays(codes, entries, codes < 0))


def as_pandas_dtype(stored: StoredDtype) -> Any:
    """Return the dtype that a manifest describes."""
    import pandas as pd

    if isinstance(stored, dict):
        categories = pd.Index(stored["categories"], stored.get("dtype"))
        return pd.CategoricalDtype(categories, stored["ordered"])
    return pd.api.types.pandas_dtype(stored)

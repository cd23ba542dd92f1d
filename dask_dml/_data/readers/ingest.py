"""Converts files and DataFrames to a `Dataset`, in two passes over their partitions.

The first pass counts rows, missing values and categories, so that errors are detected before
anything is written. The second pass encodes the columns and writes them.
"""

from __future__ import annotations

import difflib
import logging
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from io import BytesIO
from typing import Any, Literal, get_args

import numpy as np
import pandas as pd
import scipy.sparse
from dask.delayed import delayed

from dask_dml._data.collections.base_dataset import BaseDataset
from dask_dml._data.collections.chunking import Layout
from dask_dml._data.collections.dask_frames import (
    arrays_from_partitions,
    is_dask_frame,
    partitions_of,
)
from dask_dml._data.collections.file_parts import File
from dask_dml._data.collections.raw_columns import Category, RawColumns, drop_blank
from dask_dml._data.encoding.checked_encoding import encode_partitions
from dask_dml._data.encoding.stored_encoding import make_encoder
from dask_dml._data.encoding.summaries import ColumnSummary, SummaryOptions, TableSummary
from dask_dml._data.encoding.summarize import drop_incomplete, summarize_table
from dask_dml._data.readers.column_storage import (
    describe_dtype,
    estimate_row_nbytes,
    holds_categories,
    is_exact_in_features,
    list_ambiguous_formats,
    list_categories,
    open_column,
)
from dask_dml._data.readers.earlier_table import EarlierTable
from dask_dml._data.readers.file_schema import CsvOptions, unique_names
from dask_dml._data.readers.listing import Format, describe_files, list_files
from dask_dml._data.readers.read_frame import open_tables
from dask_dml._data.readers.stored_table import name_hidden_columns, open_if_dataset, read_table
from dask_dml._data.values.category_names import category_name
from dask_dml._data.values.dtypes import NUMERIC, TEMPORAL, is_sparse
from dask_dml._data.values.filters import Filters, parse_filters
from dask_dml._data.values.notation import as_attrs, get_decimals, get_notations
from dask_dml._data.values.plain_values import as_pandas
from dask_dml._data.zarr.appending import Output, open_output, rewriting_error
from dask_dml._data.zarr.dataset import Dataset
from dask_dml._data.zarr.store import COLUMNS_GROUP
from dask_dml._data.zarr.write_dataset import (
    InputRows,
    StoredTarget,
    write_features,
    write_rows,
)
from dask_dml._escapes import escape_controls
from dask_dml._utils.objects import list_few, shorten_list, without_keys, without_none
from dask_dml._utils.paths import check_options
from dask_dml._utils.remote_access import options_of
from dask_dml.errors import DataError, IngestError

logger = logging.getLogger(__name__)

Missing = Literal["error", "drop", "keep"]

# pandas and Dask give these names to an unnamed index when they write it or read it back.
_NO_NAME = re.compile(r"|Unnamed: \d+(_level_\d+)?|__index_level_\d+__|__null_dask_index__")
# An in-memory DataFrame is converted in batches of this many rows.
_PART_ROWS = 65_536


def ingest(
    source: Any,
    store: Any,
    target: str | None = None,
    *,
    filters: Filters | None = None,
    drop: Sequence[str] = (),
    categorical: Sequence[str] | Mapping[str, Sequence[Any]] = (),
    ids: str | None = None,
    sample_weight: str | None = None,
    missing: Missing = "keep",
    dtype: Literal["float32", "float64"] | None = None,
    format: Format | None = None,
    sep: str | None = None,
    decimal: str | None = None,
    thousands: str | None = None,
    encoding: str | None = None,
    na_values: Sequence[str] = (),
    header: bool | None = None,
    names: Sequence[str] | None = None,
    skiprows: int | None = None,
    quotechar: str | None = None,
    layout: Layout = "horizontal",
    chunks: Any = "auto",
    overwrite: bool = False,
    append: bool = False,
    storage_options: Mapping[str, Any] | None = None,
) -> Dataset:
    """Convert files or a DataFrame to a dataset, preserving the order of the rows.

    Parameters
    ----------
    source : str, Path, list of them, or a pandas, dask or polars DataFrame
        CSV, Parquet or svmlight files, as paths, globs, directories or fsspec URLs. The files of a
        glob or directory are sorted as in `read_frame`. Compressed CSV is recognized by its suffix.
        A Hive-style directory named ``year=2024`` adds a column ``year``. Unnamed columns and an
        index written by pandas or Dask are not used as features, but other arguments can refer to
        them. A dataset or its store counts as the table that `Dataset.to_frame` gives, and its ids,
        weights and numeric categories keep their roles.
    store : str, Path or zarr store
        Location of the dataset; see `write_dataset`.
    target : str, optional
        The column to predict, if there is one. Omit it for svmlight files, whose format defines it.
    filters : list of tuple, or list of such lists, optional
        The rows to read from CSV or Parquet files or a dataset; see `read_frame`.
    drop : sequence of str
        Columns to exclude.
    categorical : sequence of str, or dict of str to sequence
        Columns of categories, which are stored as one integer code per row. Models see one-hot
        features with names like ``carrier=AA``, sorted by category, after all other features. A
        dict also specifies the categories, and other values are then refused.
    ids, sample_weight : str, optional
        The columns that hold the row identifiers and the sample weights. With `ids`, the source
        needs no features, since other parties may hold them.
    missing : {"keep", "drop", "error"}
        Whether missing values (null or NaN) are kept, cause their rows to be dropped, or raise an
        error. Numbers keep them as NaN, and categories get one more, such as ``arm=missing``.
        Missing targets, ids and weights cannot be kept.
    dtype : {"float32", "float64"}, optional
        The dtype of the features. Defaults to float32 if all numeric columns are float32, and to
        float64 otherwise.
    format : {"csv", "parquet", "svmlight"}, optional
        The file format. By default it is inferred from the suffix.
    sep, decimal, thousands, encoding, na_values, header, names, skiprows, quotechar
        CSV parsing options; see `read_frame`.
    layout, chunks, overwrite
        See `write_dataset`.
    append : bool
        Whether to add the rows to an existing dataset with a horizontal layout. Only they are
        written. The target, ids, weights, dropped columns and encodings are the dataset's. New
        categories and blanks are taken, and dtypes widen, as from integers to floats. Datasets
        that are open keep their rows.
    storage_options : dict, optional
        Filesystem options for all URLs in ``source`` and ``store``, such as
        ``{"key": ..., "secret": ...}``, as in pandas and Dask.

    Returns
    -------
    Dataset

    Raises
    ------
    IngestError
        If files are missing, truncated, malformed or have conflicting columns, if a column is
        unknown or nested, if targets are missing, or if appended columns have other names or kinds
        of values than the dataset's. The message names the file or the columns.
    StoreExistsError
        If ``store`` already exists and neither ``overwrite`` nor ``append`` is set, or if another
        writer has changed it since this call began. The store then has none of these rows.
    StoreError
        If access to the files or the store is denied, or the store times out.

    Notes
    -----
    Numbers and booleans become features. A column becomes categories by itself if it has at most
    10,000 distinct values, and is categorical, or is text that `TableVectorizer` would not take for
    ids, free text, numbers or dates. Text with at most 10 values always does. Dates, durations and
    all other text are kept as they are, for a `TableVectorizer` to encode. `Dataset.to_frame` gives
    all columns back.

    Files and in-memory DataFrames are streamed, with one row chunk in memory at a time. The
    partitions of a Dask DataFrame are computed twice, and are written by the workers that compute
    them. svmlight files are loaded as one sparse matrix.

    Examples
    --------
    >>> import tempfile
    >>> import pandas as pd
    >>> import dask_dml as dml
    >>> frame = pd.DataFrame({"km": [300.0, 900.0], "carrier": ["UA", "AA"], "late": [0, 1]})
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     store = f"{directory}/flights.zarr"
    ...     dataset = dml.ingest(frame, store, "late", categorical=["carrier"])
    ...     list(dataset.feature_names), dataset.X.compute().tolist()
    (['km', 'carrier=AA', 'carrier=UA'], [[300.0, 0.0, 1.0], [900.0, 1.0, 0.0]])
    """
    if missing not in get_args(Missing):
        raise IngestError(f"missing must be 'error', 'drop' or 'keep', found {missing!r}")
    are_files = isinstance(source, list | tuple | str) or hasattr(source, "__fspath__")
    listed = list(source) if isinstance(source, list | tuple) else [source]
    paths = [*listed, store] if are_files else [store]
    check_options(storage_options, paths, "source or store")
    output = open_output(
        store, options_of(store, storage_options), overwrite=overwrite, append=append, layout=layout
    )
    blocks = {"layout": layout, "chunks": chunks}
    column_arguments: dict[str, Any] = {
        "target": target,
        "drop": drop,
        "categorical": categorical,
        "ids": ids,
        "sample_weight": sample_weight,
    }
    csv_options = CsvOptions(
        sep=sep,
        decimal=decimal,
        thousands=thousands,
        encoding=encoding,
        na_values=na_values,
        header=header,
        names=names,
        skiprows=skiprows,
        quotechar=quotechar,
    )
    row_filter = parse_filters(filters)
    for argument in ("drop", "categorical"):
        if isinstance(value := column_arguments[argument], str):
            raise IngestError(f"{argument} must be a list of columns: {argument}=[{value!r}]")

    dataset = open_if_dataset(source, storage_options) if format is None else None
    if dataset is not None:
        csv_options.require_defaults("a dataset")
        dataset, hidden = name_hidden_columns(dataset)
        if append:
            column_arguments |= {role: column_arguments[role] or hidden[role] for role in hidden}
        else:
            column_arguments |= _inherit_roles(column_arguments, dataset)
        csv_options = replace(csv_options, na_values=dataset._raw_columns.na_values)
        frame = read_table(dataset, row_filter)
        label = dataset.url
    elif are_files:
        file_format, files = list_files(source, format, storage_options, row_filter=row_filter)
        if file_format == "svmlight":
            column_arguments["filters"] = filters
            csv_options.require_defaults(file_format)
            return _ingest_svmlight(files, output, column_arguments, dtype=dtype, blocks=blocks)
        # Labels must not be parsed as dates, and dropped columns need not be parsed at all.
        categorical_columns = [name for name in (target, ids, *categorical) if name]
        csv_options = replace(csv_options, categorical=categorical_columns, as_text=drop)
        if output.earlier is not None and file_format == "csv":
            csv_options = EarlierTable(output.earlier).adapt(csv_options)
        frame = open_tables(file_format, files, csv_options, row_filter=row_filter).frame
        label = describe_files(files) + (f" with the filter {row_filter}" if filters else "")
    elif filters:
        raise IngestError(
            "filters is for files: select the rows of a DataFrame before ingesting it"
        )
    elif format is not None:
        raise IngestError(f"format={format!r} is for files, source is a {type(source).__name__}")
    else:
        csv_options.require_defaults(f"a {type(source).__name__}")
        # A polars LazyFrame cannot be converted, so it is left as is and rejected below.
        frame = source if hasattr(source, "collect") else as_pandas(source)
        label = "the DataFrame"
        if not (is_dask_frame(frame) or isinstance(frame, pd.DataFrame)):
            raise IngestError(
                "source must be files (CSV, Parquet, svmlight) or a pandas, dask or polars "
                f"DataFrame, found {type(source).__name__}; collect() a LazyFrame, and write "
                "arrays with dask_dml.write_dataset"
            )
    try:
        return _ingest_frame(
            frame,
            output,
            column_arguments,
            missing=missing,
            dtype=dtype,
            na_values=sorted(csv_options.missing - {""}),
            label=label,
            blocks=blocks,
        )
    except DataError as error:
        raise IngestError(f"{label}: {error}") from error


def _inherit_roles(given: Mapping[str, Any], source: BaseDataset) -> dict[str, Any]:
    """Return the arguments that keep a dataset's ids, weights and codes from becoming numbers."""
    named = {given["target"], given["ids"], given["sample_weight"]}
    named.update(given["drop"], given["categorical"])
    roles = {
        role: name
        for role, name in source._table.roles.items()
        if given[role] is None and name not in named
    }
    categorical = _as_mapping(given["categorical"])
    for name, categories in source.categories.items():
        if name not in named and not any(isinstance(value, str) for value in categories):
            categorical[name] = None
    return {**roles, "categorical": categorical}


def _as_mapping(categorical: Sequence[str] | Mapping[str, Any]) -> dict[str, Any]:
    return dict(categorical) if isinstance(categorical, Mapping) else dict.fromkeys(categorical)


def _ingest_svmlight(
    files: list[File],
    output: Output,
    column_arguments: dict[str, Any],
    dtype: str | None,
    blocks: dict[str, Any],
) -> Dataset:
    """Load svmlight files as one sparse matrix and a target, and write them.

    ``column_arguments`` are the arguments of `ingest` that name columns, and must all be unset.
    """
    from sklearn.datasets import load_svmlight_file, load_svmlight_files

    given = [name for name, value in column_arguments.items() if value]
    if given:
        raise IngestError(f"svmlight files have no named columns: leave out {', '.join(given)}")
    contents = []
    for file in files:
        with file.open(read_ahead_bytes=file.size_bytes) as raw:
            contents.append(file.decompress(raw).read())
            load_svmlight_file(BytesIO(contents[-1]))  # parsed here so that errors name the file
        file.check_unchanged()
    streams = [BytesIO(content) for content in contents]
    parts = load_svmlight_files(streams, dtype=np.dtype(dtype or "float64"))  # X, y, X, y, ...
    X = scipy.sparse.vstack(parts[0::2], format="csr")
    y = np.concatenate(parts[1::2])
    if 0 in X.shape:
        raise IngestError(f"{describe_files(files)} has no rows")
    if output.earlier is not None:  # The files do not tell how many columns of zeros follow.
        shape = X.shape[0], max(X.shape[1], output.earlier.n_columns)
        X = scipy.sparse.csr_array((X.data, X.indices, X.indptr), shape)
    return write_features(output, X, y, **blocks)


def _ingest_frame(
    frame: Any,
    output: Output,
    column_arguments: dict[str, Any],
    missing: Missing,
    dtype: str | None,
    na_values: list[str],
    label: str,
    blocks: dict[str, Any],
) -> Dataset:
    """Summarize, encode and write a DataFrame. For a Dask DataFrame, the workers do this."""
    frame, names, index_names = _move_index_to_columns(frame, label)
    frame = frame.rename(columns={name: str(name) for name in frame.columns})
    order = list(frame.columns)
    dropped = list(column_arguments["drop"])
    earlier = None
    if output.earlier is not None and output.earlier.storage == "sparse":
        column_arguments["target"] = column_arguments["target"] or output.earlier.target
    elif output.earlier is not None:
        if not output.earlier._table.dtypes:
            obstacle = "was written by write_dataset or by version 0.2, and records no dtypes"
            raise rewriting_error(output.earlier, obstacle)
        earlier = EarlierTable(output.earlier)
        dropped = list(dict.fromkeys([*earlier.dropped, *dropped]))
        names = [name for name in names if name not in dropped]
        column_arguments = earlier.complete_arguments(column_arguments) | {"drop": ()}
        earlier.check_names(names, index_names)
        order = list(earlier.dtypes)
        names = [name for name in order if name in names]
    roles = _assign_roles(names, index_names, column_arguments)
    used = {*roles.features, *roles.non_features.values()}
    frame = frame[[name for name in order if name in used]]

    # The first pass summarizes the columns.
    is_local = not is_dask_frame(frame)
    lazy_frame = _as_dask_frame(frame) if is_local else frame
    target = roles.non_features.get("target")
    counted = {name for name in (*roles.categorical, target) if name}
    summary = summarize_table(lazy_frame, SummaryOptions(counted), is_local=is_local)
    notations = get_notations(frame)
    time_formats = {}
    undecided = [name for name in roles.features if name not in roles.categorical]
    if earlier is not None:
        earlier = earlier.check_kinds(summary.columns, notations)
        dated = [name for name in earlier.revised if name in earlier.time_formats]
        roles = replace(roles, categorical=without_keys(roles.categorical, dated))
        time_formats = earlier.narrow_time_formats(summary.columns, notations)
        undecided = list(earlier.revised)
    time_formats |= list_ambiguous_formats({name: summary.columns[name] for name in undecided})
    _check_types(summary.columns, roles, label)
    _check_missing(summary, roles, missing, label)
    roles = _choose_features(roles, summary, earlier)
    raw_columns = _describe_columns(
        summary.columns,
        roles,
        missing=missing,
        dtype=_choose_dtype(dtype, summary.columns, roles, earlier),
        label=label,
    )
    raw_columns = replace(raw_columns, decimals=get_decimals(frame), na_values=na_values)
    rounds = dtype == "float32" or (earlier is not None and earlier.rounds)
    if earlier is not None:
        raw_columns = earlier.add_notes(raw_columns)
        notations = earlier.add_notations(notations)
    table = _describe_table(lazy_frame._meta, summary, roles, raw_columns, earlier)
    table["attrs"] = as_attrs(notations)

    # The second pass encodes and writes them.
    # These columns are stored as the arrays "y", "ids" and "sample_weight".
    vectors = {"y" if key == "target" else key: name for key, name in roles.non_features.items()}
    # Sparse numeric columns bypass the encoder, which would make them dense.
    has_only_numbers = not (roles.categorical or table["paths"] or earlier)
    if has_only_numbers and is_sparse(frame[roles.features].dtypes):
        if missing == "drop":
            frame = frame.dropna()
        sparse_dtype = pd.SparseDtype(np.dtype(raw_columns.dtype), 0)
        features = frame[roles.features].astype(sparse_dtype)
        given = {key: frame[name] for key, name in vectors.items()}
        y = given.pop("y", None)
        return write_features(output, features, y, **given, **blocks)
    lengths = summary.partitions
    if missing == "drop":
        lazy_frame = lazy_frame.map_partitions(drop_incomplete, meta=lazy_frame._meta)
        lengths = summary.complete  # each partition's number of rows without missing values
    for name in filter(None, (target, roles.non_features.get("ids"))):
        column = summary.columns[name]
        mixes_text_and_numbers = column.type == "text" and column.numbers.n_finite > 0
        if mixes_text_and_numbers:
            lazy_frame[name] = lazy_frame[name].map(category_name, meta=(name, object))
    stored_target = None if target is None else _choose_target(summary.columns[target], target)
    X = encode_partitions(make_encoder(raw_columns), lazy_frame, check=None, lengths=lengths)
    parts = {key: partitions_of(lazy_frame[name], key) for key, name in vectors.items()}
    parts["X"] = partitions_of(X.encoding, "X")
    for name, path in table["paths"].items():
        parts[path] = open_column(lazy_frame[name], table["dtypes"][name], lengths)
    arrays = arrays_from_partitions(parts)
    rows = InputRows(
        arrays.pop("X"),
        names=list(X.columns),
        columns=arrays,
        target_name=target,
        is_local=is_local,
        raw_columns=raw_columns,
        table=table,
        for_appends={"dropped": dropped, "rounds": rounds, "time_formats": time_formats},
    )
    return write_rows(rows, stored_target, output, **blocks)


def _describe_table(
    meta: pd.DataFrame,
    summary: TableSummary,
    roles: ColumnRoles,
    raw_columns: RawColumns,
    earlier: EarlierTable | None,
) -> dict[str, Any]:
    """Return the manifest's entry from which a `RawTable` is made, without its ``attrs``."""
    already_apart = () if earlier is None else earlier.dataset._table.arrays
    # These columns are stored by themselves, some of them in addition to their features.
    apart = {}
    dtypes = {}
    for name, column in summary.columns.items():
        is_exact = name in roles.non_features.values() or (
            name not in already_apart
            and is_exact_in_features(name, column, meta[name].dtype, raw_columns)
        )
        if not is_exact:
            apart[name] = column
        dtype = describe_dtype(meta[name], column, is_exact)
        dtypes[name] = dtype if earlier is None else earlier.unite_dtype(name, dtype, column)
    return {
        "dtypes": dtypes,
        "roles": without_keys(roles.non_features, ["target"]),
        "paths": {name: f"{COLUMNS_GROUP}/{j}" for j, name in enumerate(apart)},
        "row_nbytes": estimate_row_nbytes(apart),
    }


def _as_dask_frame(frame: pd.DataFrame) -> Any:
    """Wrap an in-memory DataFrame as a Dask DataFrame, without copying it."""
    from dask_dml._utils.compat.dask import join_partitions

    starts = range(0, max(len(frame), 1), _PART_ROWS)
    parts = [delayed(frame.iloc[start : start + _PART_ROWS], pure=False) for start in starts]
    return join_partitions(parts, meta=frame.iloc[:0])


@dataclass(frozen=True)
class ColumnRoles:
    """Which columns are features, which are encoded, and which are the target, ids or weights.

    ``categorical`` maps a column to its categories, or to None if they must be inferred.
    ``non_features`` maps "target", "ids" and "sample_weight" to the columns given for them.
    """

    features: list[str]
    categorical: Mapping[str, Sequence[Any] | None]
    non_features: Mapping[str, str]


def _move_index_to_columns(frame: Any, label: str) -> tuple[Any, list[str], list[str]]:
    """Turn a DataFrame's named index levels into columns, as they would appear in a file.

    Returns the new DataFrame and two lists of column names. The first lists the regular columns.
    The second lists the former index levels and the unnamed columns, which are ignored unless an
    argument of `ingest` names them.
    """
    index_names = [str(name) for name in getattr(frame.index, "names", [frame.index.name])]
    has_unnamed_level = "None" in index_names
    clashes_with_column = any(str(name) in index_names for name in frame.columns)
    if has_unnamed_level or clashes_with_column:
        index_names = []  # The index stays where it is, and cannot be used.
    else:
        frame = frame.reset_index()
    names = [str(name) for name in frame.columns]
    ignored = [name for name in names if name in index_names or _NO_NAME.fullmatch(name)]
    columns = unique_names([name for name in names if name not in ignored], label)
    unambiguous = [name for name in ignored if ignored.count(name) == 1]
    return frame, columns, unambiguous


def _assign_roles(columns: list[str], index: list[str], given: Mapping[str, Any]) -> ColumnRoles:
    """Sort the columns into features, target, ids and weights, as the `ingest` arguments say.

    The columns in ``index`` are used only if an argument names them.

    Raises IngestError if the arguments name an unknown column or contradict each other.
    """
    categorical = given["categorical"]
    list_arguments = {"drop": given["drop"], "categorical": categorical}
    single_arguments = {name: given[name] for name in ("target", "ids", "sample_weight")}
    non_features = without_none(single_arguments)
    used = list(non_features.items())
    for argument, names in list_arguments.items():
        used += [(argument, name) for name in names]
    _check_used_columns(used, columns, index)

    encoded_index = [name for name in index if name in categorical]
    excluded = {*non_features.values(), *given["drop"]}
    features = [name for name in (*columns, *encoded_index) if name not in excluded]
    if not features and "ids" not in non_features:
        raise IngestError(
            "no feature is left: all columns are target, weights or dropped. If other parties "
            "have the features, give ids, by which the stores are joined"
        )
    return ColumnRoles(features, dict(_as_mapping(categorical)), non_features)


def _check_used_columns(used: list[tuple[str, str]], columns: list[str], index: list[str]) -> None:
    """Raise IngestError unless the pairs (argument, column) name existing columns, each once."""
    for argument, name in used:
        if name not in columns and name not in index:
            near = difflib.get_close_matches(str(name), columns, n=1)
            hint = f"did you mean {near[0]!r}? " if near else ""
            raise IngestError(
                f"{argument}: there is no column {name!r}; {hint}the columns are "
                f"{shorten_list(columns)}"
            )
        arguments = [other for other, column in used if column == name]
        if len(arguments) > 1:
            listed = " and ".join(sorted(set(arguments)))
            raise IngestError(f"column {name!r} is given more than once, in {listed}")


def _check_types(columns: Mapping[str, ColumnSummary], roles: ColumnRoles, label: str) -> None:
    """Raise an `IngestError` if a column has the wrong type for its use, such as text weights."""
    # A column without any values has the type "", which suits every use.
    types = {name: column.type for name, column in columns.items()}
    for name, type_name in types.items():
        if columns[name].nested is not None:
            raise IngestError(
                f"column {name!r} of {label} holds lists, structs or bytes, which a store cannot "
                f"keep: turn it into numbers or text, or leave it out with drop=[{name!r}]. "
                "TableVectorizer takes lists of numbers from the files or the frame itself"
            )
        if type_name not in (*NUMERIC, *TEMPORAL, "text", ""):
            raise IngestError(
                f"column {name!r} mixes types, or holds others than numbers, dates and text, such "
                f"as times of day: convert it with astype(str), or pass drop=[{name!r}]"
            )

    # The target and the encoded columns may hold numbers or text. These two are stricter.
    special_types = {"sample_weight": NUMERIC, "ids": ("integer", "text")}
    used = list(roles.non_features.items())
    used += [("categorical", name) for name in roles.categorical]
    for argument, name in used:
        allowed_types = special_types.get(argument, (*NUMERIC, "text"))
        if types[name] not in (*allowed_types, ""):
            raise IngestError(
                f"column {name!r} of {label} is of kind {types[name]}, and {argument} needs one of "
                f"{', '.join(allowed_types)}"
            )


def _choose_features(
    roles: ColumnRoles, summary: TableSummary, earlier: EarlierTable | None
) -> ColumnRoles:
    """Add the columns that hold categories to ``categorical``, and leave out dates and text."""
    categorical = {}
    features = []
    for name in roles.features:
        column = summary.columns[name]
        if earlier is not None and name in roles.categorical:
            is_categorical = earlier.keeps_categories(name, column)
            is_number = False
        elif earlier is not None and name not in earlier.revised:
            is_categorical = False
            is_number = name in earlier.dataset._raw_columns.names
        else:
            is_categorical = name in roles.categorical or holds_categories(name, summary)
            is_number = column.type in (*NUMERIC, "")
        if is_categorical:
            categorical[name] = roles.categorical.get(name)
        if is_categorical or is_number:
            features.append(name)
    return replace(roles, features=features, categorical=categorical)


def _check_missing(summary: TableSummary, roles: ColumnRoles, missing: Missing, label: str) -> None:
    """Raise an error for missing values that cannot be kept or dropped, and log dropped rows."""
    n_rows = summary.n_rows
    n_complete = sum(summary.complete)
    if n_rows == 0:
        raise IngestError(f"{label} has no rows")
    missing_counts = {
        name: column.n_missing for name, column in summary.columns.items() if column.n_missing
    }
    if missing == "keep":
        missing_counts = without_keys(missing_counts, roles.features)
    if not missing_counts:
        return
    listed = list_few(f"{name} ({count:,})" for name, count in missing_counts.items())
    if missing == "error":
        raise IngestError(
            f"{label} has missing values: {listed}. Leave out these rows with missing='drop', keep "
            "NaN with missing='keep', or leave out columns with drop=[...]"
        )
    if missing == "keep":
        raise IngestError(
            f"{label} has missing values where none can be kept: {listed}. Use missing='drop', "
            "which leaves out all rows with any missing value, or leave out only these: ingest "
            f"read_frame(...).dropna(subset={list(missing_counts)})"
        )
    if n_complete == 0:
        raise IngestError(
            f"{label} has missing values in every row: {listed}. Leave out columns with drop=[...]"
        )
    dropped = f"{n_rows - n_complete:,} of {n_rows:,}"
    message = f"{label}: {dropped} rows are left out, since values are missing: {listed}"
    logger.warning(escape_controls(message))


def _describe_columns(
    columns: Mapping[str, ColumnSummary],
    roles: ColumnRoles,
    *,
    missing: Missing,
    dtype: str,
    label: str,
) -> RawColumns:
    """Choose the categories of the encoded columns."""

    def choose_categories(name: str) -> list[Category]:
        observed = list_categories(columns[name], name)
        categories = [value for value in observed if str(value).strip()]
        keeps_nulls = missing == "keep" and columns[name].n_missing > 0
        has_blanks = keeps_nulls or len(categories) < len(observed)
        if (given := roles.categorical.get(name)) is not None:
            allowed = set(map(category_name, drop_blank(given)))
            names = list(map(category_name, categories))
            _check_categories(names, allowed, f"column {name!r} of {label}")
            categories = drop_blank(given)
            has_blanks = has_blanks or None in given
        # Blanks come first, since `summary()` takes the last category as the reference group.
        return [None, *categories] if has_blanks else categories

    described = RawColumns(
        names=roles.features,
        categorical={name: choose_categories(name) for name in roles.categorical},
        dtype=dtype,
    )
    return described.select(roles.features)  # This puts them in the order of their features.


def _choose_dtype(
    given: str | None,
    columns: Mapping[str, ColumnSummary],
    roles: ColumnRoles,
    earlier: EarlierTable | None,
) -> str:
    """Return the dtype of the features, which is "float32" by default if the numbers have it."""
    if given not in (None, "float32", "float64"):
        raise IngestError(f"dtype must be 'float32' or 'float64', found {given!r}")
    types = {columns[name].type for name in roles.features if name not in roles.categorical}
    deciding_types = types - {"bool", ""}  # Booleans and columns without values fit either dtype.
    if earlier is not None:
        return earlier.choose_feature_dtype(given, are_single=deciding_types <= {"single"})
    return given or ("float32" if deciding_types == {"single"} else "float64")


def _check_categories(observed: Sequence[str], allowed: set[str], label: str) -> None:
    unknown = [name for name in observed if name not in allowed]
    if unknown:
        raise IngestError(
            f"{label} has values that are not among its categories: {shorten_list(unknown)}. The "
            f"categories are {shorten_list(sorted(map(repr, allowed)))}. Spell the values like "
            "them, drop their rows, or make them missing and pass missing='keep'"
        )


def _choose_target(column: ColumnSummary, name: str) -> StoredTarget:
    """Choose whether the target is stored as numbers or as indices into its sorted labels."""
    if column.type == "text":
        return StoredTarget.of_labels(np.array(list_categories(column, name), dtype=object))
    if column.type == "bool":
        return StoredTarget.of_labels(np.array([False, True]))
    dtypes = {"integer": np.int64, "single": np.float32}
    return StoredTarget(np.dtype(dtypes.get(column.type, np.float64)))

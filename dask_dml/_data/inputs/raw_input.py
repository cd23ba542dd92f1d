"""Lets whatever was fitted on a store take the raw columns that were ingested."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
from sklearn.base import BaseEstimator

from dask_dml._data.collections.base_dataset import BaseDataset
from dask_dml._data.collections.raw_columns import RawColumns, drop_blank
from dask_dml._data.encoding.batch_check import is_partial, reconcile
from dask_dml._data.encoding.encoders import TableEncoder
from dask_dml._data.encoding.stored_encoding import make_check, make_encoder
from dask_dml._data.inputs.containers import container_of, is_store, open_container, table_of
from dask_dml._data.readers.read_frame import are_table_files, open_for_model
from dask_dml._data.values.dtypes import float_type
from dask_dml._data.values.notation import get_notations
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.objects import shorten_reprs
from dask_dml._utils.pipelines import list_first_steps
from dask_dml.errors import DataError, DataWarning

# With fewer rows for each, all categories of a batch may be new by chance, as ids are.
_MIN_ROWS_PER_CATEGORY = 10


def remember_raw_columns(step: BaseEstimator, dataset: BaseDataset | None) -> None:
    """Record the columns of the training data if it is a dataset that names them."""
    if dataset is None or dataset._has_default_names:
        vars(step).pop("_raw_columns", None)
    else:
        step._raw_columns = dataset._raw_columns


def get_raw_columns(step: object) -> RawColumns | None:
    """Return the columns of the store on which an estimator was fitted, if it was."""
    columns: RawColumns | None = getattr(step, "__dict__", {}).get("_raw_columns")
    return columns


def read_like_training(
    step: BaseEstimator, X: object, kind: type[TableEncoder] = TableEncoder
) -> object:
    """Return the features of raw rows or of a dataset, and any other X as it is."""
    columns = get_raw_columns(step)
    if columns is None:
        return match_dataset(step, X)
    opened = open_container(open_for_model(step, X).frame if are_table_files(X) else X)
    if opened.table is None:
        return X if opened.dataset is None else match_dataset(step, opened.dataset)
    table = opened.table.values
    labels = list(table.columns)
    has_text_labels = any(isinstance(label, str) for label in labels)
    if not has_text_labels and set(map(str, labels)).isdisjoint(columns.names):
        return table
    are_numbers = all(dtype.kind in "biuf" for dtype in table.dtypes)
    if are_numbers and labels == list(columns.feature_names):
        needs_rounding = columns.dtype == "float32" and float_type(table.dtypes) != columns.dtype
        return table.astype(np.float32) if needs_rounding else table
    encoder = make_encoder(columns, kind)
    check = make_check(columns, is_partial(step))
    table, notations = encoder.respell(table, get_notations(table))
    if notations:
        table, check = reconcile(table, notations, encoder, check)
    return table_of(table).encode(encoder, check)


def match_dataset(model: BaseEstimator, X: object) -> object:
    """Give a dataset the columns and categories of a model's training data, if it has them."""
    X = open_if_store(X)
    dataset = container_of(X).dataset
    if dataset is None:
        return X
    step = list_first_steps(model)[0]
    if hasattr(step, "_takes_raw_table") and step._takes_raw_table(dataset):
        return read_stored_table(dataset)
    fitted = get_raw_columns(model) or get_raw_columns(step)
    if (ownership := getattr(step, "_ownership", None)) is not None:
        ownership.check_presence(dataset, len(fitted.names) if fitted else step.n_features_in_)
    if dataset._table.arrays and fitted and set(fitted.names) <= set(dataset._raw_columns.names):
        X = dataset = dataset.select(fitted.names)  # As in raw rows, other columns do not matter.
    dataset._require_encoded()
    own = dataset._raw_columns
    if fitted is None:  # A model of version 0.1 has no features for blanks.
        fitted = replace(own.without_blanks(own.encoded), has_nan_blanks=bool(own.one_hot))
        features = list(getattr(step, "feature_names_in_", ()))
        if not own.encoded or sorted(features) != sorted(fitted.feature_names):
            return X
        if features != fitted.feature_names:  # Its store had the categories among the numbers.
            fitted = RawColumns.of_features(features, one_hot=fitted.encoded, categorical={})
            fitted = replace(fitted, has_nan_blanks=True, dtype=own.dtype)
    # A dataset without the raw columns may hold their features, which the model checks itself.
    may_hold_features = not (own.encoded or set(own.names).issuperset(fitted.names))
    if fitted == own or may_hold_features:
        return X
    _compare_columns(own, fitted, dataset.url, dataset.n_rows)
    return dataset._with_columns(fitted)


def open_if_store(X: object) -> object:
    """Return the dataset that X names, and any other X as it is, table files included."""
    return open_container(X).dataset if is_store(X) and not are_table_files(X) else X


def read_stored_table(dataset: BaseDataset) -> Any:
    """Return a dataset's raw columns as a Dask frame that knows its lengths and its dataset."""
    from dask_dml._utils.compat.dask import mark_features

    frame = dataset._read_table({}, keeps_codes=True)
    return mark_features(frame, dataset.grid.row_chunks, dataset)


def _compare_columns(own: RawColumns, fitted: RawColumns, url: str, n_rows: int) -> None:
    if absent := sorted(set(fitted.names).difference(own.names)):
        raise DataError(
            f"{url} lacks columns that were used in fit: {shorten_reprs(absent)}. Ingest or select "
            "them too"
        )
    if unlike := sorted(own.select(fitted.names).encoded.keys() ^ fitted.encoded.keys()):
        raise DataError(
            f"column {unlike[0]!r} holds categories in only one of {url} and the training data: "
            "ingest both with the same categorical=[...]"
        )
    for name, categories in fitted.encoded.items():
        values = drop_blank(own.encoded[name])
        if values and fitted.get_codes(name, values).max() < 0:
            message = (
                f"column {name!r} of {url} has only unseen categories, {shorten_reprs(values)}: "
                f"write them as in the training data, {shorten_reprs(drop_blank(categories))}"
            )
            if n_rows >= _MIN_ROWS_PER_CATEGORY * len(values):
                raise DataError(f"{message}, or fit without this column")
            warn_at_call_site(message, DataWarning)

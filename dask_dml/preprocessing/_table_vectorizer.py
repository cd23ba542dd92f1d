"""`TableVectorizer`, which turns raw tables into features for linear models, or for trees."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any, Literal, Self

import numpy as np
import pandas as pd
from dask.base import is_dask_collection
from numpy.typing import NDArray
from sklearn.base import BaseEstimator
from sklearn.utils.validation import (
    check_array,
    check_consistent_length,
    check_is_fitted,
    column_or_1d,
)

from dask_dml._base.persistence import WHOLE, Saved, as_json
from dask_dml._base.set_output import RowTransformer
from dask_dml._data.columns.encoders import (
    FEW_ROWS,
    Encoder,
    FrameEncoder,
    NumberEncoder,
    Pair,
    TableEncoder,
    TimeEncoder,
)
from dask_dml._data.columns.interactions import choose_pairs
from dask_dml._data.columns.parse_text import ISO
from dask_dml._data.columns.schema import (
    BatchCheck,
    ColumnSchema,
    encode_table,
    learn_schema,
    reconcile,
)
from dask_dml._data.columns.select_encoder import Choice, Rules, choose_encoders
from dask_dml._data.columns.summaries import TableSummary, summarise_frame, summarise_table
from dask_dml._data.compute import cluster_client
from dask_dml._data.dask_collections import (
    EncodedRows,
    FrameEncoding,
    column_names,
    compute_known_columns,
    is_dask_frame,
    known_lengths,
    unwrap_array,
)
from dask_dml._data.dtypes import are_named_rows, default_names
from dask_dml._data.inputs import Rows, open_rows
from dask_dml._data.io.file_schema import CsvOptions, find_files
from dask_dml._data.io.notation import get_decimals, get_notations
from dask_dml._data.io.read_frame import are_table_files, open_for, open_tables
from dask_dml._data.parse_warnings import warn_of_columns
from dask_dml._monitoring.stages import followed
from dask_dml._utils.param_validation import check_choice, with_parameters
from dask_dml.errors import DataError


@with_parameters
class TableVectorizer(RowTransformer, BaseEstimator):
    """Turn raw tables into features for linear models, or for trees.

    `fit` looks at each column once and decides what becomes of it; `describe` tells what, and why:

    - Numbers are scaled to mean 0 and deviation 1. Missing values become 0, and a feature of their
      own marks them. Very skewed numbers get their logarithm as a second feature, and the first is
      cut at five deviations. Numbers with at most ten values become categories, too.
    - Text, booleans and categories become one feature for each level. Rare levels, and new ones in
      later tables, count as "other", and missing values are a level of their own.
    - Dates and times, also as text like 2024-12-31 or 31.12.2024, become year, month, weekday,
      hour and day of the month. Extrapolating the effect of the weekday takes a week of training
      data, that of the month a year, and a trend two years. Of two correlated dates, such as order
      and delivery, one becomes the interval between them.
    - Ids, free text, and columns with only one value are left out.

    With ``for_trees=True`` the result is a DataFrame, which estimators of trees take, also those of
    scikit-learn and LightGBM. Numbers stay as they are, and missing ones are NaN. Text becomes one
    column of type category, with the same levels as above. The parts of dates are numbers.

    To decide otherwise for a column, change its type, as in ``frame.astype({"zip": "category"})``,
    or drop it.

    Parameters
    ----------
    min_frequency : int, optional
        Rows that a level needs for a feature of its own. The default grows with the square root of
        the number of rows, from 2 for 100 rows to 50.
    max_categories : int, default 1000
        Largest number of levels of a column with features of their own. Others are "other".
    text : {"drop", "hash"}, default "drop"
        Leave out free text, or make 128 features of its hashed words.
    for_trees : bool, default False
        Make features for trees.
    interactions : bool, default False
        Find up to 20 pairs of columns that act together, and make features of their combinations,
        such as "carrier=AA & hour=[17, 20)". `fit` then needs the target. It includes ``splines``.
    splines : bool, default False
        Let the effect of a number or time change along its range. Up to 10 ranges of a number, and
        32 periods of a time, get a feature of their own, such as "age=[25, 31)".
    on_mismatch : {"warn", "raise"}, default "warn"
        What `transform` does if a batch does not match the training data: values cannot be read,
        their time zone or unit is in doubt, or a column is empty or has only unseen categories.
        The last two need at least five rows, and more if such values were common in training.
        "warn" gives one warning for the batch. "raise" reads lazy data once more, to raise before
        anything is predicted. It still only warns of unreadable values if training had some too.

    Attributes
    ----------
    feature_names_in_ : ndarray of shape (p,)
        Names of the columns of the fit.
    n_features_in_ : int

    Notes
    -----
    Learning takes one pass over the data, partition by partition. Counts are exact, and so are the
    means and ranges of numbers and times. If these are text, they are those of a random sample of
    4,096 to 65,536 rows, like skewness and logarithms.

    Pairs of columns are judged by the same sample. They have to predict rows that they were not
    learnt from better than the two columns do alone [1]_. Trees find ranges and pairs themselves.

    Features are never written out as indicator columns. The result has numbers and codes, which
    estimators of this package compute with. Other estimators see an array.

    References
    ----------
    .. [1] Y. Lou, R. Caruana, J. Gehrke, G. Hooker, "Accurate Intelligible Models with Pairwise
       Interactions", KDD, 2013.

    Examples
    --------
    >>> import pandas as pd
    >>> from sklearn.pipeline import make_pipeline
    >>> from dask_dml.linear_model import LogisticRegression
    >>> from dask_dml.preprocessing import TableVectorizer
    >>> orders = pd.DataFrame({"amount": [3.5, 80, 12, 64] * 5, "country": ["NL", "DE"] * 10})
    >>> model = make_pipeline(TableVectorizer(), LogisticRegression())
    >>> model = model.fit(orders, [0, 1, 0, 1] * 5)
    >>> model[0].get_feature_names_out().tolist()
    ['amount=3.5', 'amount=12', 'amount=64', 'amount=80', 'country=DE', 'country=NL']
    """

    min_frequency: int | None = None
    max_categories: int = 1000
    text: Literal["drop", "hash"] = "drop"
    for_trees: bool = False
    interactions: bool = False
    splines: bool = False
    on_mismatch: Literal["warn", "raise"] = "warn"

    def fit(self, X: Any, y: Any = None) -> Self:
        """Learn the columns of a table.

        Parameters
        ----------
        X : DataFrame of pandas, polars or Dask, array-like of shape (n, p), or files
            Files are a path, a glob, a folder or a list of CSV or Parquet files.
        y : array-like of shape (n,), optional
            Target, which only ``interactions`` use.

        Returns
        -------
        self

        Raises
        ------
        DataError
            If the table has no rows, if no column is left, or if two columns have the same name.
        """
        self._learn(X, y)
        return self

    def fit_transform(self, X: Any, y: Any = None) -> Any:  # type: ignore[override]
        """Learn the columns of a table, and return its features; see `fit` and `transform`."""
        with followed(self) as call:
            table, lengths = self._learn(X, y)
            if not is_dask_frame(table):
                call.begin("encoding the rows")
            # `fit` has warned of what it cannot read.
            return encode_table(self._encoder, table, None, lengths)

    def transform(self, X: Any) -> Any:
        """Return the features of a table.

        Parameters
        ----------
        X : DataFrame of pandas, polars or Dask, array-like of shape (n, p), files, or dicts
            The columns may have another order, and there may be more of them. A dict is one row,
            and a list of dicts several.

        Returns
        -------
        block, dask array or DataFrame of shape (n, p)
            Rows in this process become an object that holds numbers and codes, and that NumPy and
            scikit-learn read as an array. Lazy rows become a dask array with blocks that other
            libraries see as CSR matrices. With ``for_trees=True``, the result is a DataFrame of
            pandas, or of Dask for lazy rows.

        Raises
        ------
        DataError
            If X lacks a column that was not left out, or as ``on_mismatch`` asks.
        """
        check_is_fitted(self)
        check_choice(self, "on_mismatch", "warn", "raise")
        X = open_for(self, X).frame if are_table_files(X) else X
        table = _as_rows(X)
        if not _has_names(X) and table.shape[1] != self.n_features_in_:
            raise DataError(
                f"X has {table.shape[1]} features, but TableVectorizer is expecting "
                f"{self.n_features_in_} features as input: give it the columns of the fit, in order"
            )
        if not hasattr(self, "feature_names_in_") and hasattr(table, "columns"):
            table = self._name_by_position(table)
        check = BatchCheck(self._schema, self.on_mismatch == "raise")
        if notations := get_notations(X):
            table, check = reconcile(table, notations, self._encoder, check)
        return encode_table(self._encoder, table, check, known_lengths(X))

    def _name_by_position(self, table: Any) -> Any:
        """Give unnamed columns the labels that they had in the fit: numbers, or x0, x1, ..."""
        names = [each.column for each in self._choices]
        given = [*map(str, table.columns)]
        is_default = default_names(len(names)) in (names, given)
        is_unnamed = all(name.removeprefix("x").isdigit() for name in given)
        if is_default and is_unnamed and len(given) == len(names) and {*given} != {*names}:
            return table.rename(columns=dict(zip(table.columns, names, strict=True)))
        return table

    def _csv_options(self) -> CsvOptions:
        """Return the options with which CSV files are read as in training."""
        encoders = self._encoder.encoders
        numbers = [each for each in encoders if isinstance(each, NumberEncoder)]
        return CsvOptions(
            as_text=[each.column for each in encoders if _reads_text(each)],
            known_decimals=self._decimals | {each.column: each.form.decimal for each in numbers},
            warns=False,  # `transform` does, of the columns that it uses
        )

    def get_feature_names_out(self, input_features: Any = None) -> NDArray[np.object_]:
        """Return the names of the features, such as "amount" or "country=NL".

        Parameters
        ----------
        input_features : None
            Not used; scikit-learn passes it.
        """
        check_is_fitted(self)
        return np.asarray(self._names_out, dtype=object)

    @property
    def _names_out(self) -> pd.Index[str]:
        return self._encoder.names

    def describe(self) -> pd.DataFrame:
        """Return a table that says for each column what became of it, and why.

        Returns
        -------
        DataFrame
            The index has the names of the columns. ``became`` is "number", "levels", "time",
            "words" or "left out", and ``features`` the number of features. Pairs of columns come
            last, the most useful first.
        """
        check_is_fitted(self)
        rows = []
        for each in self._choices:
            became, n_features = "left out", 0
            if each.encoder is not None:
                became = "levels" if getattr(each.encoder, "levels", ()) else each.encoder.kind
                n_features = len(type(self._encoder)([each.encoder]).names)
            rows.append((became, n_features, each.reason))
        names = [each.column for each in self._choices]
        for pair in self._encoder.pairs:
            names.append(f"{pair.first.label} & {pair.second.label}")
            rows.append(("pair", len(pair.names), "together they tell more than each alone"))
        return pd.DataFrame(rows, pd.Index(names, name="column"), ["became", "features", "reason"])

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.input_tags.allow_nan = True
        tags.input_tags.string = True
        tags.input_tags.categorical = True
        tags.transformer_tags.preserves_dtype = []
        tags.target_tags.required = self.interactions
        return tags

    def _learn(self, X: Any, y: Any) -> tuple[Any, tuple[int, ...]]:
        """Set the fitted attributes, and return the table and the rows of each partition."""
        self._check_arguments()
        with followed(self) as call:
            if are_table_files(X):
                call.begin("reading the files")
                X = open_tables(*find_files(X, None), CsvOptions(warns=False)).frame
            X, summary = (X.frame, X.stand_in) if isinstance(X, FrameEncoding) else (X, None)
            table = _as_table(X)
            names, n_columns = column_names(table), len(table.columns)
            is_remote = is_dask_frame(table) and cluster_client() is not None
            call.history.where = "on a cluster" if is_remote else "in this process"
            call.begin("learning the columns")
            summary = summary or summarise_table(table, y=self._open_target(table, y))
            call.size = summary.n_rows, n_columns, len(summary.partitions)
        if summary.n_rows < 2:
            raise DataError(
                f"X has n_samples={summary.n_rows}: TableVectorizer needs at least two rows to "
                "see what differs"
            )
        frequency = self.min_frequency or min(max(round(0.2 * summary.n_rows**0.5), 2), 50)
        has_ranges = self.splines or self.interactions
        rules = Rules(
            frequency, self.max_categories, self.text, self.for_trees, has_ranges, self.interactions
        )
        choices = choose_encoders(summary, rules)
        choices, self._schema = learn_schema(choices, summary, get_notations(X))
        self._decimals = get_decimals(X)  # including the target's, which scoring needs
        self._set_choices(choices)
        if not self._encoder.encoders:
            reasons = "; ".join(f"{each.column!r}: {each.reason}" for each in self._choices)
            raise DataError(
                f"X has 0 feature(s) (shape={(summary.n_rows, len(self._choices))}) while a "
                f"minimum of 1 is required, since all columns are left out: {reasons}"
            )
        if summary.drawn is not None:
            pairs = choose_pairs(self._encoder, summary.drawn, frequency)
            self._set_choices(self._choices, pairs)
        _warn_of_losses(self._choices)
        if _has_names(X) and names is not None:
            self.feature_names_in_ = np.asarray(names, dtype=object)
        elif hasattr(self, "feature_names_in_"):
            del self.feature_names_in_
        return table, summary.partitions

    @property
    def _needs_target(self) -> bool:
        return self.interactions

    def _summariser(self, table: FrameEncoding, later: Sequence[Any] = ()) -> Any:
        """Return the function that summarises partitions in the pass of a `ColumnTransformer`."""
        self._check_arguments()
        return partial(summarise_frame, columns=[*table.columns])

    def _with_summary(
        self, table: FrameEncoding, summary: TableSummary, later: Sequence[Any] = ()
    ) -> FrameEncoding:
        """Return a table from which `fit` learns without reading it."""
        return replace(table, stand_in=summary)

    def _open_target(self, table: Any, y: Any) -> Any:
        """Return the target as the table needs it, if there are interactions to find."""
        if not self.interactions:
            return None
        target = Rows(table, unwrap_array(y, "y")).target_and_weight(self)[0]
        if not is_dask_frame(table):
            target = column_or_1d(compute_known_columns(y=target)["y"], warn=True)
            check_consistent_length(table, target)
        return target

    def _set_choices(self, choices: list[Choice], pairs: Sequence[Pair] = ()) -> None:
        self._choices = choices
        kind = FrameEncoder if self.for_trees else TableEncoder
        encoders = [each.encoder for each in choices if each.encoder is not None]
        self._encoder = kind(encoders, pairs=pairs)
        self.n_features_in_ = len(choices)

    def _check_arguments(self) -> None:
        for name in ("min_frequency", "max_categories"):
            value = getattr(self, name)
            is_default = name == "min_frequency" and value is None
            if not is_default and not (isinstance(value, int | np.integer) and value >= 1):
                raise ValueError(
                    f"TableVectorizer({name}=...) must be an integer >= 1, got {value!r}"
                )
        check_choice(self, "text", "drop", "hash")
        check_choice(self, "on_mismatch", "warn", "raise")
        for name in ("for_trees", "interactions", "splines"):
            check_choice(self, name, True, False)
        if self.for_trees and (self.interactions or self.splines):
            raise ValueError(
                "TableVectorizer(for_trees=True) takes no interactions or splines: leave them out, "
                "since trees find both themselves"
            )

    def _saved(self) -> Saved:
        check_is_fitted(self)
        names = getattr(self, "feature_names_in_", None)
        attributes = {
            "kind": WHOLE,
            "estimator": type(self).__name__,
            "parameters": {k: as_json(k, v) for k, v in self.get_params(deep=False).items()},
            "feature_names": None if names is None else names.tolist(),
            "columns": [each.as_json() for each in self._choices],
            "pairs": [asdict(each) for each in self._encoder.pairs],
            "schema": {name: asdict(each) for name, each in self._schema.items()},
            "decimals": self._decimals,
        }
        return Saved({}, attributes)

    def _restore(self, saved: Saved) -> Self:
        """Set the fitted attributes from what `_saved` returned."""
        attributes = saved.attributes
        pairs = [Pair.from_json(each) for each in attributes.get("pairs", ())]
        self._set_choices([Choice.from_json(each) for each in attributes["columns"]], pairs)
        schema, self._decimals = attributes.get("schema", {}), dict(attributes.get("decimals", {}))
        self._schema = {
            name: ColumnSchema(**schema.get(name, {})) for name in self._encoder.columns
        }
        if attributes["feature_names"] is not None:
            self.feature_names_in_ = np.asarray(attributes["feature_names"], dtype=object)
        return self


def _has_names(X: Any) -> bool:
    """Whether columns have names, and may have another order; those of arrays have none."""
    return are_named_rows(X) or hasattr(X, "columns")


def _warn_of_losses(choices: Sequence[Choice]) -> None:
    """Say once what the fit leaves out, and what it cannot read."""
    lost = {each.column: f"left out, {each.reason}" for each in choices if not each.encoder}
    lost |= {
        each.column: each.unread + (each.encoder.expected and f"; give {each.encoder.expected}")
        for each in choices
        if each.encoder and each.unread
    }
    warn_of_columns(
        lost,
        "TableVectorizer does not use all of the table. Correct or drop these columns, or make "
        "features of them yourself. `describe` tells what became of each column.",
    )


def _reads_text(encoder: Encoder) -> bool:
    """Whether an encoder knows better than the reader of CSV files what its column's text means."""
    if isinstance(encoder, NumberEncoder):
        return bool(encoder.form.unit)
    if isinstance(encoder, TimeEncoder):
        return encoder.form != ISO or encoder.zone is not None
    return True


def _as_rows(X: Any) -> Any:
    """Return X as a DataFrame of pandas or Dask, or few rows as lists by column."""
    if type(X) is dict and not any(map(np.ndim, X.values())):
        return {str(name): [value] for name, value in X.items()}
    is_polars = type(X).__module__.startswith("polars") and hasattr(X, "to_dict")
    if is_polars and len(X) <= FEW_ROWS:  # converting them to pandas takes a millisecond
        return X.to_dict(as_series=False)
    return _as_table(X)


def _as_table(X: Any) -> Any:
    """Return X as a DataFrame of pandas or Dask."""
    rows = open_rows(X)
    if rows.dataset is not None:
        raise DataError(
            f"TableVectorizer takes a table or its files, and got {X!r}: a dataset already has "
            "numbers, which models take as they are"
        )
    X = X if is_dask_frame(X) else rows.X
    if hasattr(X, "columns") and not isinstance(X, EncodedRows):
        return X
    if is_dask_collection(X):
        import dask.dataframe as dd

        return dd.from_dask_array(X, columns=default_names(X.shape[1]))
    # Refuses complex and sparse data, and other shapes, as scikit-learn does.
    rows = check_array(X, dtype=None, ensure_all_finite=False, ensure_min_features=0)
    return pd.DataFrame(rows, columns=default_names(rows.shape[1])).infer_objects()

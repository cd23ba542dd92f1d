"""`TableVectorizer`, which turns raw tables into features for linear models, or for trees."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import astuple, replace
from functools import partial
from numbers import Real
from typing import Any, ClassVar, Literal, NamedTuple, Self

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from pandas.api.types import is_list_like
from sklearn.base import BaseEstimator, is_classifier
from sklearn.utils import Tags
from sklearn.utils.validation import (
    check_array,
    check_consistent_length,
    check_is_fitted,
    column_or_1d,
)

from dask_dml._call.fit_wrapper import FitsNearWorkers
from dask_dml._call.monitoring.stages import track_call
from dask_dml._data.collections.conversion import (
    compute_columns,
    compute_known_columns,
    open_single_target,
    unwrap_array,
)
from dask_dml._data.collections.coordinates import read_coordinates
from dask_dml._data.collections.dask_arrays import (
    known_lengths,
    refuse_extra_dimensions,
    with_whole_samples,
)
from dask_dml._data.collections.dask_frames import get_dataset, get_lengths, get_meta
from dask_dml._data.encoding.added_means import add_means, may_add_means
from dask_dml._data.encoding.batch_check import BatchCheck, is_partial, reconcile
from dask_dml._data.encoding.checked_encoding import check_partitions
from dask_dml._data.encoding.cross_fitting import (
    choose_folds,
    cross_fit,
    fold_by_time,
    guess_folds,
    list_folds,
)
from dask_dml._data.encoding.encoders import (
    FEW_ROWS,
    Encoder,
    FrameEncoder,
    NumberEncoder,
    Pair,
    TableEncoder,
    TimeEncoder,
    VectorEncoder,
)
from dask_dml._data.encoding.feature_origins import list_origins
from dask_dml._data.encoding.folds import (
    N_FOLDS,
    AtRandom,
    ByGroup,
    ByPeriod,
    ByTime,
    ByValues,
    Folds,
    count_folds,
)
from dask_dml._data.encoding.high_cardinality import TargetMeans
from dask_dml._data.encoding.interactions import choose_pairs
from dask_dml._data.encoding.schema import learn_schema
from dask_dml._data.encoding.select_encoder import (
    CATEGORY_KINDS,
    DATE_KINDS,
    KINDS,
    NUMBERED_ID,
    EncoderChoice,
    EncoderOptions,
    choose_encoders,
)
from dask_dml._data.encoding.summaries import SummaryOptions, TableSummary
from dask_dml._data.encoding.summarize import (
    Summarizer,
    has_text_columns,
    summarize_partition,
    summarize_table,
)
from dask_dml._data.inputs.containers import (
    LazyTable,
    LocalTable,
    Table,
    container_of,
    table_of,
)
from dask_dml._data.inputs.coordinates import check_coordinates, remember_coordinates
from dask_dml._data.inputs.raw_input import open_if_store, read_stored_table
from dask_dml._data.inputs.rows import Rows, open_rows
from dask_dml._data.inputs.set_output import RowTransformer
from dask_dml._data.inputs.transformer_input import LazyInput, SummarizedInput
from dask_dml._data.models.persistence import SavedWhole
from dask_dml._data.readers.file_schema import CsvOptions
from dask_dml._data.readers.listing import list_files
from dask_dml._data.readers.read_frame import are_table_files, open_for_model, open_tables
from dask_dml._data.values.dtypes import CATEGORY, kind_of
from dask_dml._data.values.names import default_names
from dask_dml._data.values.notation import get_decimals, get_notations
from dask_dml._data.values.origins import format_origins, mark_as_new
from dask_dml._data.values.parse_text import ISO
from dask_dml._data.values.parse_warnings import warn_of_columns
from dask_dml._data.values.plain_values import are_named_rows
from dask_dml._faults.client import cluster_client
from dask_dml._utils.objects import join_reprs, shorten_list
from dask_dml._utils.param_validation import (
    Count,
    check_choice,
    check_parameters,
    with_parameters,
    wrong_argument,
)
from dask_dml._utils.pipelines import list_running_steps
from dask_dml.errors import DataError, IncompatibleError

_SCALARS = (str, float, int, bool)  # For these, `is_list_like` is slow and not needed.
# For each `target_type`, up to how many whole numbers are classes.
_MAX_CLASSES = {"auto": 10, "binary": 2, "multiclass": sys.maxsize, "continuous": 0}
# The kinds that need a target, and what comes closest without one.
_KINDS_WITHOUT_TARGET = {"target": "frequency", "words": "text", NUMBERED_ID: "number"}


class _TrainingTable(NamedTuple):
    """What `fit_transform` needs to encode the training rows."""

    table: Table
    y: Any
    summary: TableSummary
    target_means: Sequence[TargetMeans]


@with_parameters
class TableVectorizer(FitsNearWorkers, SavedWhole, RowTransformer, BaseEstimator):
    """Turn raw tables into features for linear models, or for trees.

    `fit` inspects each column once and chooses an encoding; `describe` reports each choice and why:

    - Numeric columns are standardized. Missing values become 0 and get a missing-value indicator.
      Highly skewed columns are clipped at five standard deviations, and get their logarithm as a
      second feature. Columns with at most ten distinct values are also one-hot encoded.
    - String and categorical columns are one-hot encoded. Missing values are a category of their
      own, and categories below ``min_frequency`` are grouped as "other".
    - Columns with hundreds to millions of categories, such as customers or ads, become the mean
      target of each category, as in `TargetEncoder`, or its frequency if there is no target. Their
      frequent categories keep one-hot features.
    - Strings of several words that are too many for one-hot features also get the target means of
      their words, if these predict more than the whole string does. They cannot be exported.
    - Whole numbers with over ten values also get their target mean, if a value predicts more than
      its neighbors do, as an id does. Amounts with a smooth effect stay plain numbers. For linear
      models, up to 31 whole numbers are one-hot encoded too if no line fits their effect.
    - Dates and times, including text like 2024-12-31 or 31.12.2024, become year, month, weekday,
      hour and day of the month. To extrapolate to later dates, the training data must span a week
      for weekday effects, a year for month effects, and 14 months for a trend.
    - Lists of numbers of one length, such as embeddings, become that many standardized features.
      Other lists, structs and bytes are dropped.
    - Constant columns are dropped, and so are nearly unique strings whose words predict nothing.
      Row numbers are kept if they are floats.

    With ``for_trees=True`` the result is a DataFrame for tree-based estimators, including those in
    scikit-learn and LightGBM. Numeric columns are unchanged, with NaN for missing values. Each
    string column becomes one categorical column. Target means, frequencies and date parts are
    numeric.

    Parameters
    ----------
    encodings : dict, optional
        The kinds of encoding for some columns, such as ``{"zip": "category", "card": "drop"}``:

        - "number", "date", "text" (hashed words), "vector" or "drop".
        - "words" and "number+target" add the target means of words or of numbers without a test.
        - "category" is "one-hot" or ``high_cardinality``, depending on the number of categories.
        - "one-hot", "target" or "frequency". Trees get "one-hot" as one categorical column. Like
          "category", these refuse dates and durations, which each file format spells differently.
        - "calendar" is a date with all its parts, including each day of the month.
        - "trend" is a date along which a linear model extrapolates a steady trend: for as long
          again as the training period, or for a quarter of it if that is shorter than a year.
        - "interval" gives a linear model the days since the first other date column.

        Constant and empty columns are dropped whatever their kind.
    high_cardinality : {"target", "frequency", "one-hot", "drop"}, default "target"
        The kind for columns that have over 255 categories, or mostly rare ones. "one-hot" keeps the
        ``max_categories`` most frequent. Without a target, "target" falls back to frequencies.
        Only "target" lets words and whole numbers get target means by default.
    target_type : {"auto", "binary", "multiclass", "continuous"}, default "auto"
        As in `TargetEncoder`, except that "auto" takes over 10 distinct integers as continuous,
        unless its pipeline ends in a classifier.
    fold_by : str, int or None, default "auto"
        Which rows share a fold for the target means. A column of dates keeps weeks together, and
        any other column its groups. None says that all rows are independent, even identical ones.
        For "auto", see the notes. For trees, a named column also gives the feature
        "<column>.holdout", with which our boosting keeps it together in early stopping.
    groups : str, optional
        Says that predictions are for new values of this column, such as new customers. This is
        ``fold_by``, and drops the column.
    time : str, optional
        Says that predictions are for later values of this column of dates or numbers. Target means
        then come from earlier rows, though all rows decide how far they are shrunk. Our boosting
        validates on the latest rows, and our trees do not split on a running count of days.
    min_frequency : int, optional
        Minimum number of samples that a category needs to get its own feature. By default, it is 1
        in a one-hot encoded column. In one that has target means, it is 1 % of the samples, or 10 %
        for trees. To recognize ids and free text, a value counts as rare below a limit that grows
        with the square root of the number of samples, from 2 (for 100 samples) up to 50.
    max_categories : int, default 1000
        Maximum number of categories per column that get their own feature. The rest are "other".
    text : {"words", "drop", "hash"}, default "words"
        Whether free text gets the target means of its words, is dropped, or has its words hashed
        into 128 features. Without a target, "words" is like "drop".
    for_trees : bool, default False
        Whether to produce features for tree-based models instead of linear models.
    interactions : bool, default False
        Whether to detect up to 20 pairwise interactions and add features for them, such as
        "carrier=AA & hour=[17, 20)". `fit` then needs the target. This implies ``splines``.
    splines : bool, default False
        Whether to model non-linear effects by binning. Each numeric column gets up to 10 bins, and
        each datetime column up to 32 periods, with one feature each, such as "age=[25, 31)".
    on_mismatch : {"auto", "raise", "warn"}, default "auto"
        What `transform` does if a batch does not match the training data. "auto" raises an error
        if a column's time zone, unit or decimal mark is in doubt, or if the column is unusable:
        empty, with only unseen categories, or with mostly unreadable values. That takes at least
        five rows, and more if missing values or rare categories were common in training. Stray
        unreadable values count as missing, with a warning. An empty column gets only a warning too
        if most training rows lacked it.

        "raise" refuses those too, unless the column had some in training. "warn" refuses nothing.
        Of lazy data, "auto" reads the first and the last partition at once, and the others only
        if a column is unusable there. "raise" reads all.

    Attributes
    ----------
    feature_names_in_ : ndarray of shape (`n_features_in_`,)
        Names of the columns seen during `fit`.
    n_features_in_ : int
        Number of columns seen during `fit`.

    Notes
    -----
    Fitting usually takes one pass over the partitions. The means and ranges of numeric
    and datetime columns are exact. So are the counts of categories, until those of all columns take
    32 MB; the rarest are then forgotten, and `describe` says so. Skewness, log transforms and the
    statistics of numbers and datetimes stored as text are estimated from a random sample of 4,096
    to 65,536 rows.

    ``fit(X, y).transform(X)`` differs from ``fit_transform(X, y)`` if there are target means. The
    latter, which a pipeline calls, encodes each row with the targets of the other four of five
    folds, so that its own target does not leak. Each of up to 100 classes gets a feature, or only
    one of two. The means are shrunk as far as the folds disagree [2]_.

    With ``fold_by="auto"``, each column gets the first of these folds that its categories span:

    1. The weeks of a date column, or fifths of its period if these are shorter. Of several date
       columns, that with the shortest period is tried first.
    2. A hash of the row's values, so that copies share a fold. Only the columns that
       ``encodings`` drops are ignored.
    3. Random folds, with a warning. Only these depend on the partitions.

    The first pass assumes the weeks of the first datetime column, or else the hash. Any other folds
    that are tried take a further pass. Words and whole numbers never fall back to other folds.

    The means of a text's distinct words are centered, and give three features: their sum over the
    root of their number, the lowest and the highest. With several classes, each gets only the sum.
    In scripts without spaces, each character and each pair of neighboring ones is a word.

    Interactions are selected on the same sample. A pair must predict validation rows better than
    the main effects of its two columns do [1]_. Trees find bins and interactions themselves.

    One-hot features are never materialized. The result stores numeric features and category codes,
    which the estimators of this package use directly. Other estimators see an array.

    References
    ----------
    .. [1] Y. Lou, R. Caruana, J. Gehrke, G. Hooker, "Accurate Intelligible Models with Pairwise
       Interactions", KDD, 2013.
    .. [2] H. Bühlmann, A. Gisler, "A Course in Credibility Theory and its Applications", 2005.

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
    ['amount', 'amount=3.5', 'amount=12', 'amount=64', 'amount=80', 'country=DE', 'country=NL']
    """

    encodings: Mapping[Any, str] | None = None
    high_cardinality: Literal["target", "frequency", "one-hot", "drop"] = "target"
    target_type: Literal["auto", "binary", "multiclass", "continuous"] = "auto"
    fold_by: str | int | None = "auto"
    groups: str | int | None = None
    time: str | int | None = None
    min_frequency: Count | None = None
    max_categories: Count = 1000
    text: Literal["words", "drop", "hash"] = "words"
    for_trees: bool = False
    interactions: bool = False
    splines: bool = False
    on_mismatch: Literal["auto", "raise", "warn"] = "auto"

    _holdout = tuple[Any, ...]()  # the fields of `TableEncoder.holdout`
    # Target means that ignore the model's weights are nearly always a mistake.
    __metadata_request__fit: ClassVar[dict[str, bool]] = {"sample_weight": True}

    def fit(self, X: Any, y: Any = None, sample_weight: Any = None) -> Self:
        """Choose and fit an encoder for each column of a table.

        Parameters
        ----------
        X : pandas, polars or Dask DataFrame, array-like, files, or dataset
            Files are given as a path, a glob, a folder or a list of CSV or Parquet files. A dataset
            counts as the table that was ingested, and brings its target and weights along.
        y : array-like of shape (n_samples,), optional
            The target, for target means and interactions. One with several columns is not used.
        sample_weight : array-like of shape (n_samples,), optional
            How often each row counts in the target means, whose features are then named "weighted".
            All other statistics count each row once, unless its weight is 0. With scikit-learn's
            metadata routing, the weights are requested by default.

        Returns
        -------
        self

        Raises
        ------
        DataError
            If the table has no rows, if all columns are dropped, or if column names are not unique.
            Also if a column does not suit its entry in ``encodings``, or if a weight is negative.
            Also if text holds dates or amounts whose format or century is unclear.
        """
        self._learn(X, y, sample_weight)
        return self

    def fit_transform(self, X: Any, y: Any = None, sample_weight: Any = None) -> Any:  # type: ignore[override]
        """Fit to a table and return its cross-fitted features; see `fit` and `transform`."""
        with track_call(self) as call:
            table, y, summary, target_means = self._learn(X, y, sample_weight)
            if not table.is_lazy:  # A lazy result is encoded after this call.
                call.begin("encoding the rows")
            encoder = replace(self._encoder, origins=mark_as_new(self._encoder.origins))
            if target_means:
                encoder = cross_fit(encoder, target_means, table.values.columns, summary)
            dataset = table.origin
            if any(means.folds == AtRandom() for means in target_means):
                table = table.with_random_groups(y, summary.partitions)
            # No check is needed, since `_learn` has already warned about unparsable values.
            return table.encode(encoder, check=None, lengths=summary.partitions, dataset=dataset)

    def transform(self, X: Any) -> Any:
        """Return the features of a table.

        Parameters
        ----------
        X : pandas, polars or Dask DataFrame, array-like, files, dataset, or dicts
            Named columns may be in any order, and extra ones are ignored. A dict is one sample, and
            a list of dicts is several.

        Returns
        -------
        block, Dask array or DataFrame of shape (n_samples, n_features_out)
            In-memory input gives an object that stores numeric features and category codes, which
            NumPy and scikit-learn treat as an array. Lazy input gives a Dask array whose blocks
            other libraries see as CSR matrices. With ``for_trees=True``, the result is a pandas
            DataFrame, or a Dask DataFrame for lazy input.

        Raises
        ------
        DataError
            If X lacks a column that is used, or does not match the training data; see
            ``on_mismatch``.
        """
        check_is_fitted(self)
        check_choice(self, "on_mismatch", "auto", "raise", "warn")
        X = open_for_model(self, X).frame if are_table_files(X) else _open_stored(X)
        check_coordinates(self, X)
        table = _as_rows(X, self._encoder)
        if not _has_names(X) and table.shape[1] != self.n_features_in_:
            raise DataError(
                f"X has {table.shape[1]} features, but TableVectorizer is expecting "
                f"{self.n_features_in_} features as input: pass the training columns, in order"
            )
        if not hasattr(self, "feature_names_in_") and hasattr(table, "columns"):
            table = self._name_by_position(table)
        check = BatchCheck(self._schema, self.on_mismatch, is_partial(self))
        table, notations = self._encoder.respell(table, get_notations(X))
        if notations:
            # X was read from files. Correct any columns that were parsed differently in training.
            table, check = reconcile(table, notations, self._encoder, check)
        lengths = known_lengths(X) or get_lengths(X)
        return table_of(table).encode(self._encoder, check, lengths, get_dataset(X))

    def _takes_raw_table(self, dataset: object) -> bool:
        """See `match_dataset`."""
        return True

    def _check_whole_table(self, table: Table) -> None:
        """Warn or raise if a column is unusable in all rows."""
        frame: Any = table.values
        if self.on_mismatch != "warn" or not table.is_lazy:
            self.transform(frame)  # Only its check is needed, not its result.
            return
        named = frame if hasattr(self, "feature_names_in_") else self._name_by_position(frame)
        check_partitions(self._encoder, named, BatchCheck(self._schema, self.on_mismatch))

    def _name_by_position(self, table: Any) -> Any:
        """Give unnamed columns the labels that they had in `fit`: integers, or x0, x1, ...

        A table with real names, or with another number of columns, is returned unchanged.
        """
        fitted_labels = [choice.column for choice in self._choices]
        labels = [str(label) for label in table.columns]
        if len(labels) != len(fitted_labels) or set(labels) == set(fitted_labels):
            return table
        # Match by position only if one side has x0, x1, ..., the names of an array's columns.
        is_either_default = list(default_names(len(fitted_labels))) in (fitted_labels, labels)
        is_unnamed = all(label.removeprefix("x").isdigit() for label in labels)
        if is_either_default and is_unnamed:
            return table.rename(columns=dict(zip(table.columns, fitted_labels, strict=True)))
        return table

    def _csv_options(self) -> CsvOptions:
        """Return the options that parse CSV files in the same way as the training data."""
        encoders = self._encoder.columns.values()
        decimals = {
            encoder.column: encoder.form.decimal
            for encoder in encoders
            if isinstance(encoder, NumberEncoder)
        }
        return CsvOptions(
            as_text=[encoder.column for encoder in encoders if _reads_text(encoder)],
            known_decimals=self._decimals | decimals,
            warns=False,  # `transform` warns instead, and only about the columns that it uses
        )

    def get_feature_names_out(self, input_features: object = None) -> NDArray[np.object_]:
        """Return the names of the features, such as "amount" or "country=NL".

        Parameters
        ----------
        input_features : None
            Ignored; accepted for compatibility with scikit-learn.
        """
        check_is_fitted(self)
        return np.asarray(self._names_out, dtype=object)

    @property
    def _names_out(self) -> pd.Index[str]:
        return self._encoder.names

    def describe(self) -> pd.DataFrame:
        """Report how each column was encoded, and why.

        Returns
        -------
        DataFrame
            One row per column, indexed by name. ``became`` is the kind of encoding, in the words
            of ``encodings``, ``features`` is the number of output features, and ``reason`` explains
            the choice. Interactions ("pair") come last, the strongest first.
        """
        check_is_fitted(self)
        names = [choice.column for choice in self._choices]
        rows = [self._describe_choice(choice) for choice in self._choices]
        for pair in self._encoder.pairs:
            names.append(f"{pair.first.label} & {pair.second.label}")
            rows.append(("pair", len(pair.names), "more predictive together than separately"))
        return pd.DataFrame(rows, pd.Index(names, name="column"), ["became", "features", "reason"])

    def _describe_choice(self, choice: EncoderChoice) -> tuple[str, int, str]:
        """Return what a column became, its number of features, and the reason."""
        encoder = choice.encoder
        if encoder is None:
            return "drop", 0, choice.reason
        became = choice.encoding or encoder.kind.removesuffix(" mean")
        one_column_encoder = replace(
            self._encoder, encoders=_list_encoders([choice]), pairs=(), holdout=None
        )
        reason = "; ".join(part.reason for part in choice.parts)
        return became, len(one_column_encoder.names), reason

    def __sklearn_is_fitted__(self) -> bool:
        return "n_features_in_" in vars(self)

    def __sklearn_tags__(self) -> Tags:
        tags = super().__sklearn_tags__()
        tags.input_tags.allow_nan = True
        tags.input_tags.string = True
        tags.input_tags.categorical = True
        tags.transformer_tags.preserves_dtype = []
        tags.target_tags.required = self.interactions
        return tags

    def _learn(self, X: object, y: object, sample_weight: object) -> _TrainingTable:
        """Set the fitted attributes, and return what is needed to encode the training rows."""
        self._check_arguments()
        with track_call(self) as call:
            if are_table_files(X):
                call.begin("reading the files")
                X = open_tables(*list_files(X, None), CsvOptions(warns=False)).frame
            summary = None
            if isinstance(X, SummarizedInput):  # A ColumnTransformer has already made the pass.
                summary = X.summary
                X = X.frame
            X = _open_stored(X)
            table = _open_table(X)
            if (dataset := table.origin) is not None:
                y = dataset.y if y is None else y
                sample_weight = dataset.sample_weight if sample_weight is None else sample_weight
            names = table.names
            n_columns = len(table.values.columns)
            is_remote = table.is_lazy and cluster_client() is not None
            call.history.where = "on a cluster" if is_remote else "in this process"
            call.begin("learning the columns")
            y = self._open_target(table, y)
            weight = _open_weight(table, sample_weight)
            summary, choices = self._choose(table.values, y, weight, summary)
            call.size = summary.n_rows, n_columns, len(summary.partitions)

        choices, self._schema = learn_schema(choices, summary, get_notations(X))
        # Record the decimal separators of all columns read from the files. This includes the
        # target column, so that `score` can parse it in the same way.
        self._decimals = get_decimals(X)
        target_means = [means for _, means in _list_target_means(choices)]
        has_groups = self.for_trees and self._fold_by not in ("auto", None)
        self._holdout = astuple(list_folds(summary, self._fold_by, ())[0]) if has_groups else ()
        self._fit_encoder(choices, summary)

        _warn_about_unused_data(choices)
        if _has_names(X) and names is not None:
            self.feature_names_in_ = np.asarray(names, dtype=object)
        elif hasattr(self, "feature_names_in_"):
            del self.feature_names_in_
        remember_coordinates(self, read_coordinates(X))
        return _TrainingTable(table, y, summary, target_means)

    def _choose(
        self, table: Any, y: object, weight: object, known: TableSummary | None
    ) -> tuple[TableSummary, list[EncoderChoice]]:
        """Summarize the table, unless its summary is ``known``, and choose the encoders."""
        wanted = self._make_summary_options(get_meta(table))
        if y is None and (names := self._list_columns(*_KINDS_WITHOUT_TARGET)):
            kind = self._encodings[names[0]]
            raise DataError(
                f"encodings asks for {kind!r} in column {names[0]!r}, which needs a y with one "
                "column of numbers or labels: pass one to fit, or use "
                f"{_KINDS_WITHOUT_TARGET[kind]!r}"
            )

        summaries = {} if known is None else {known.options.folds: known}

        def summarize(folds: Folds) -> TableSummary:
            if folds not in summaries:
                options = replace(
                    wanted, folds=folds, n_groups=count_folds(folds), is_weighted=weight is not None
                )
                summaries[folds] = summarize_table(table, options, y, sample_weight=weight)
            return summaries[folds]

        summary = summarize(wanted.folds)
        if summary.n_rows < 2:
            counted = "" if weight is None else " whose sample_weight is not zero"
            raise DataError(
                f"X has n_samples={summary.n_rows}{counted}: TableVectorizer needs at least two "
                "rows to detect which columns vary"
            )
        options = self._make_encoder_options(summary.n_rows)
        choices = choose_encoders(summary, options)
        extensible = {
            choice.column
            for choice in choices
            if y is not None and may_add_means(choice, summary, options)
        }
        if not (extensible or _list_target_means(choices)):
            return summary, choices
        candidates = list_folds(summary, self._fold_by, self._list_columns("drop"))
        if self._time is not None:
            (time,) = (choice for choice in choices if choice.column == self._time)
            groups = None if self._fold_by in ("auto", None) else candidates[0]
            candidates = [fold_by_time(time, summary, groups)]
        safest = candidates[0]
        # Weeks cannot test anything in a log of a few days.
        is_guess_usable = wanted.folds in candidates
        for j, choice in enumerate(choices):
            if choice.target_means is not None:
                choices[j] = choose_folds(choice, candidates, summarize, options)
            if choice.column in extensible:
                extended = add_means(choices[j], summary, options)
                has_helped = extended.parts[-1].encoder is not choices[j].encoder
                if safest != wanted.folds and (has_helped or not is_guess_usable):
                    extended = add_means(choices[j], summarize(safest), options)
                choices[j] = extended
        for _, means in _list_target_means(choices):
            self._check_target_type(means.sums.labels)
        _warn_about_target_means(choices, preferred=safest)
        return summary, choices

    def _check_target_type(self, labels: NDArray[Any] | None) -> None:
        """Raise DataError if y, whose ``labels`` are None if it is continuous, has another type."""
        if labels is None:
            is_valid = self.target_type == "continuous"
            given = "fractions or more than two numbers"
        else:
            is_valid = len(labels) <= _MAX_CLASSES[self.target_type]
            given = f"{len(labels):,} classes, such as {labels.item(0)!r}"
        if not is_valid and self.target_type != "auto":
            raise DataError(
                f"TableVectorizer(target_type={self.target_type!r}) does not suit y, which has "
                f"{given}: choose another target_type"
            )

    @property
    def _encodings(self) -> dict[str, str]:
        given = {str(name): kind for name, kind in (self.encodings or {}).items()}
        return given if self.groups is None else {str(self.groups): "drop"} | given

    @property
    def _fold_by(self) -> str | None:
        column = self.fold_by if self.groups is None else self.groups
        return None if column is None else str(column)

    @property
    def _time(self) -> str | None:
        return None if self.time is None else str(self.time)

    def _list_columns(self, *kinds: str) -> list[str]:
        return [name for name, kind in self._encodings.items() if kind in kinds]

    def _make_encoder_options(self, n_rows: int) -> EncoderOptions:
        return EncoderOptions(
            min_frequency=int(self.min_frequency or _choose_min_frequency(n_rows)),
            max_categories=int(self.max_categories),
            text=self.text,
            for_trees=self.for_trees,
            splines=self.splines or self.interactions,
            interactions=self.interactions,
            adapts_frequency=self.min_frequency is None,
            encodings=self._encodings,
            high_cardinality=self.high_cardinality,
            time=self._time,
        )

    def _fit_encoder(self, choices: Sequence[EncoderChoice], summary: TableSummary) -> None:
        """Combine the columns' encoders, and add interactions if rows were sampled for them."""
        self._set_choices([choice.for_model() for choice in choices])
        if not self._encoder.encoders:
            reasons = "; ".join(f"{choice.column!r}: {choice.reason}" for choice in choices)
            raise DataError(
                f"X has 0 feature(s) (shape={(summary.n_rows, len(choices))}) while a "
                f"minimum of 1 is required, since all columns are left out: {reasons}"
            )
        if summary.sampled_rows is not None:
            min_frequency = self._make_encoder_options(summary.n_rows).min_frequency
            y = summary.sampled_rows.index
            pairs = choose_pairs(self._encoder, summary.sampled_rows, y, min_frequency)
            self._set_choices(self._choices, pairs)

    @property
    def _needs_target(self) -> bool:
        return self.interactions

    def _uses_target(self, source: pd.DataFrame) -> bool:
        """Whether a target is of use for a table with these dtypes, even if none is needed."""
        has_numbers = any(dtype.kind in "iuf" for dtype in source.dtypes)
        may_have_ids = has_numbers and self.high_cardinality == "target"
        is_requested = bool(self._list_columns("category", *_KINDS_WITHOUT_TARGET))
        return has_text_columns(source) or may_have_ids or is_requested

    def _make_summary_options(self, source: pd.DataFrame) -> SummaryOptions:
        """Check the columns that the parameters name, and say what the first pass must collect."""
        labels = {str(label): label for label in source.columns}
        for argument in ("groups", "time"):
            if (column := getattr(self, argument)) is not None:
                _check_columns(argument, [str(column)], labels)
        _check_columns("encodings", self._encodings, labels)
        if self._fold_by not in ("auto", None):
            _check_columns("fold_by", [str(self._fold_by)], labels)
        # Text and categoricals are counted anyway. Objects may turn out to be numbers.
        requested = (
            source[labels[name]] for name in self._list_columns(*CATEGORY_KINDS, NUMBERED_ID)
        )
        undecided = labels.keys() - self._encodings if self.high_cardinality == "target" else set()
        return SummaryOptions(
            counted=[
                str(column.name)
                for column in requested
                if kind_of(column) != CATEGORY or column.dtype == object
            ],
            parsed=[
                *self._list_columns("number", NUMBERED_ID, *DATE_KINDS),
                *filter(None, [self._time]),
            ],
            min_categories=max(2 * int(self.max_categories), SummaryOptions.min_categories),
            n_groups=N_FOLDS,
            folds=guess_folds(source, self._fold_by, self._list_columns("drop")),
            max_classes=self._choose_max_classes(),
            samples_rows=self.interactions,
            texts=self._list_columns("words"),
            possible_texts=frozenset(undecided if self.text == "words" else ()),
            possible_ids=frozenset(undecided),
        )

    def _choose_max_classes(self) -> int:
        """Return up to how many whole numbers in y are classes."""
        feeds_classifier = any(map(is_classifier, list_running_steps()[-1:]))
        if self.target_type == "auto" and feeds_classifier:
            return _MAX_CLASSES["multiclass"]
        return _MAX_CLASSES[self.target_type]

    def _summarizer(self, table: LazyInput) -> Summarizer:
        """Return the function that summarizes one partition.

        `ColumnTransformer` calls it during the single pass that fits all of its transformers.
        """
        self._check_arguments()
        return partial(
            summarize_partition,
            options=self._make_summary_options(table.source),
            columns=table.source.columns,
        )

    def _open_target(self, table: Table, y: object) -> Any:
        """Return the validated target if it is of use, and otherwise None."""
        if not self.interactions:
            return self._open_optional_target(table, y)
        # Interactions require a target, whereas target means can do without one.
        target, _ = Rows(table.values, unwrap_array(y, "y")).target_and_weight(self)
        if not table.is_lazy:  # A lazy target is checked as it is read.
            target = column_or_1d(compute_known_columns(y=target)["y"], warn=True)
            check_consistent_length(table.values, target)
        return target

    def _open_optional_target(self, table: Table, y: object) -> Any:
        if not self._uses_target(get_meta(table.values)):
            return None
        target = open_single_target(y)
        if target is not None and not table.is_lazy:
            target = compute_columns(y=target)["y"]
            check_consistent_length(table.values, target)
        return target

    def _set_choices(self, choices: list[EncoderChoice], pairs: Sequence[Pair] = ()) -> None:
        self._choices = choices
        encoder_class = FrameEncoder if self.for_trees else TableEncoder
        encoder = encoder_class(_list_encoders(choices), pairs=pairs)
        if self._holdout:
            groups = ByGroup if len(self._holdout) == 1 else ByPeriod
            encoder = replace(encoder, holdout=groups(*self._holdout))
        self._encoder = replace(encoder, origins=format_origins(list_origins(encoder, self._time)))
        self.n_features_in_ = len(choices)

    def _check_arguments(self) -> None:
        check_parameters(self)
        self._check_encodings()
        for argument in ("groups", "time"):
            if is_list_like(getattr(self, argument)):
                raise wrong_argument(self, argument, "the name of one column of X", TypeError)
        if self.groups is not None:
            is_dropped = self._encodings[str(self.groups)] == "drop"
            if not is_dropped or self.fold_by not in ("auto", self.groups):
                raise IncompatibleError(
                    f"groups={self.groups!r} drops that column and makes the folds: leave it out "
                    "of encodings, and fold_by at 'auto'. To keep the column, pass only fold_by"
                )
        time_kind = self._encodings.get(self._time or "", "date")
        if time_kind not in ("number", *DATE_KINDS) or (self._time or "") == self._fold_by:
            raise IncompatibleError(
                f"time={self.time!r} is read as dates or numbers: leave it out of encodings, "
                "groups and fold_by"
            )
        if self.for_trees and (self.interactions or self.splines):
            raise ValueError(
                "TableVectorizer(for_trees=True) does not support interactions or splines: omit "
                "them, since trees find both themselves"
            )

    def _check_encodings(self) -> None:
        if not isinstance(self.encodings, Mapping | None):
            raise wrong_argument(self, "encodings", "a dict from columns to kinds", TypeError)
        for name, kind in self._encodings.items():
            if kind not in KINDS:
                raise IncompatibleError(
                    f"encodings has the unknown kind {kind!r} for column {name!r}: use one of "
                    f"{join_reprs(KINDS)}"
                )
            if self.for_trees and kind in ("trend", "interval"):
                raise IncompatibleError(
                    f"encodings asks for {kind!r} in column {name!r}, which is for linear models: "
                    "with for_trees=True, use 'calendar', or add the difference of two dates to X"
                )

    def _state(self) -> dict[str, Any]:
        state = super()._state()
        if "_encoder" in state:
            # `_encoder` is not saved, since loading rebuilds it from `_choices` and `_pairs`.
            state["_pairs"] = state.pop("_encoder").pairs
        return state

    def _restore(self, state: dict[str, Any]) -> None:
        pairs = state.pop("_pairs", None)
        super()._restore(state)
        if pairs is not None:
            self._set_choices([choice.without_quotes() for choice in self._choices], pairs)


def _check_columns(argument: str, names: Iterable[str], columns: Collection[str]) -> None:
    for name in names:
        if name not in columns:
            raise DataError(
                f"TableVectorizer({argument}=...) names the column {name!r:.80}, which X does not "
                f"have: use one of {shorten_list(list(columns))}"
            )


def _open_weight(table: Table, sample_weight: object) -> Any:
    """Return the weights in the shape (n,), in memory if the table is. Equal ones may be None."""
    if sample_weight is None or (isinstance(sample_weight, Real) and float(sample_weight) > 0):
        return None
    weight = open_single_target(sample_weight)
    if weight is None:
        raise DataError("sample_weight must have one number for each row of X, in one dimension")
    return weight if table.is_lazy else compute_columns(weight=weight)["weight"]


def _choose_min_frequency(n_rows: int) -> int:
    """Return the default ``min_frequency``, as the docstring of `TableVectorizer` describes it."""
    return int(np.clip(round(0.2 * n_rows**0.5), 2, 50))


def _list_target_means(choices: Sequence[EncoderChoice]) -> list[tuple[str, TargetMeans]]:
    parts = (part for choice in choices for part in choice.parts)
    return [(part.column, part.target_means) for part in parts if part.target_means]


def _list_encoders(choices: Sequence[EncoderChoice]) -> list[Encoder]:
    return [part.encoder for choice in choices for part in choice.parts if part.encoder]


def _has_names(X: object) -> bool:
    """Whether X has column names, so that columns are matched by name instead of by position."""
    return are_named_rows(X) or hasattr(X, "columns")


def _warn_about_unused_data(choices: Sequence[EncoderChoice]) -> None:
    """Issue a single warning about all dropped columns and unparsable values."""
    dropped = {}
    partly_read = {}
    for choice in choices:
        if choice.encoding == "drop":
            continue
        if choice.encoder is None:
            dropped[choice.column] = f"left out, {choice.reason}"
        elif choice.unread:
            expected = choice.encoder.expected
            advice = f"; give {expected}" if expected else ""
            partly_read[choice.column] = choice.unread + advice
    warn_of_columns(
        dropped | partly_read,
        "TableVectorizer does not use all of the table; see describe(). Drop or correct these "
        "columns, or set encodings=...",
    )


def _warn_about_target_means(choices: Sequence[EncoderChoice], preferred: Folds) -> None:
    problems = {}
    for name, means in _list_target_means(choices):
        if means.caveat:
            problems[name] = means.caveat
        elif means.is_confined and not isinstance(means.folds, ByTime):
            problems[name] = (
                f"its categories hardly recur in other {means.folds}. Drop it, give fold_by a "
                "column with more groups, or pass fold_by=None if all rows are independent"
            )
        elif means.folds == AtRandom() != preferred:
            problems[name] = (
                "many rows of a category are identical. Copies leak their target: mark them with "
                "fold_by, or encode it as 'one-hot'. If they are not copies, pass fold_by=None"
            )
        elif means.do_rows_agree:
            problems[name] = (
                "nearly all rows of a category have the same target, so the model will rely on it. "
                "Drop it if new rows will have new categories, as with the id of an order"
            )
        elif (
            isinstance(preferred, ByPeriod)
            and type(means.folds) is ByValues
            and means.is_significant
        ):
            problems[name] = (
                f"its categories do not recur in other periods of {preferred.column!r}. Drop it if "
                "new rows will have new ones, or pass fold_by=None if all rows are independent"
            )
    warn_of_columns(problems, "TableVectorizer's target means may mislead the model.")


def _reads_text(encoder: Encoder) -> bool:
    """Whether the CSV reader should leave a column as text, for its encoder to parse."""
    if isinstance(encoder, NumberEncoder):
        return bool(encoder.form.unit)
    if isinstance(encoder, TimeEncoder):
        return encoder.form != ISO or encoder.zone is not None
    return True


def _is_single_value(value: Any, encoder: Encoder) -> bool:
    """Whether an entry of a dict is the value of one row, and not a whole column."""
    if type(value) in _SCALARS or not is_list_like(value):
        return True
    return isinstance(encoder, VectorEncoder) and not any(map(is_list_like, value))


def _as_rows(X: Any, fitted: TableEncoder) -> Any:
    """Return X as a pandas or Dask DataFrame or, if it has few rows, as a dict of column lists."""
    if type(X) is pd.DataFrame:
        return X
    if type(X) is dict:
        row = {str(name): value for name, value in X.items()}
        used = (encoder for encoder in fitted.encoders if encoder.column in row)
        if all(_is_single_value(row[encoder.column], encoder) for encoder in used):
            return {name: [value] for name, value in row.items()}
    is_polars = type(X).__module__.startswith("polars") and hasattr(X, "to_dict")
    if is_polars and len(X) <= FEW_ROWS:  # converting to pandas would add a millisecond
        return X.to_dict(as_series=False)
    return _open_table(X).values


def _open_stored(X: object) -> Any:
    """Return the table of a dataset or of the path of one, and any other X as it is."""
    dataset = container_of(open_if_store(X)).dataset
    return X if dataset is None else read_stored_table(dataset)


def _open_table(X: Any) -> Table:
    """Open X as a pandas or Dask DataFrame."""
    rows = open_rows(X)
    refuse_extra_dimensions(rows.X)
    X = rows.X
    if table := rows.container.table:
        return table
    if rows.is_lazy:
        from dask_dml._utils.compat.dask import frame_of_array

        if not isinstance(X._meta, np.ndarray):
            raise DataError(
                f"TableVectorizer takes a table, but the blocks of X are {type(X._meta).__name__}: "
                "these are features already, so pass them to the model directly"
            )
        names = list(default_names(X.shape[1]))
        return LazyTable(frame_of_array(with_whole_samples(X), names))
    # `check_array` rejects complex, sparse and non-2D input with scikit-learn's own messages.
    array = check_array(X, dtype=None, ensure_all_finite=False, ensure_min_features=0)
    frame = pd.DataFrame(array, columns=list(default_names(array.shape[1])))
    return LocalTable(frame.infer_objects())

"""Profiles of tables and datasets, and detection of outlier blocks."""

from __future__ import annotations

import operator
import reprlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial, reduce
from os import PathLike
from typing import TYPE_CHECKING, Any, TypeVar, cast

import numpy as np
import pandas as pd
import scipy.sparse
from numpy.typing import ArrayLike, NDArray

from dask_dml._call.monitoring.stages import with_progress
from dask_dml._call.runtime.party_sums import SelectMatrix, describe_columns, open_party_sums
from dask_dml._call.runtime.study import get_site
from dask_dml._data.block_statistics import (
    RANKS,
    SHOWN_RANKS,
    Columns,
    StatisticsTable,
    count_classes,
    count_in_block,
    count_sample_rows,
    summarize,
    summarize_sample,
)
from dask_dml._data.collections.base_dataset import BaseDataset
from dask_dml._data.collections.integer_features import widen_integers
from dask_dml._data.collections.raw_columns import RawColumns, name_categories
from dask_dml._data.encoding.summaries import count_drawn_rows
from dask_dml._data.inputs.rows import Rows, open_rows
from dask_dml._data.parties.federated_dataset import JoinedRows
from dask_dml._data.zarr.dataset import open_single_dataset
from dask_dml._data.zarr.write_dataset import read_rows
from dask_dml._engine.query import Block
from dask_dml._math.matrix.operations import BlockMatrix, as_csr, as_dense
from dask_dml._math.matrix.statistics import ColumnStatistics, indicator_statistics
from dask_dml._utils.html.formats import format_count, format_percent, format_shape
from dask_dml._utils.html.printed import Printed
from dask_dml._utils.html.rendering import render, wrap_for_notebook
from dask_dml._utils.objects import join_reprs, shorten_reprs
from dask_dml._utils.paths import without_secrets
from dask_dml.errors import DataError
from dask_dml.inspection._column_plots import plot_columns
from dask_dml.inspection._effects import (
    COHEN,
    Effect,
    mean_difference,
    proportion_difference,
)
from dask_dml.inspection._evaluation_pass import get_column_names
from dask_dml.inspection._overview import (
    ColumnData,
    ColumnOverview,
    Target,
    describe_column,
    list_hints,
)
from dask_dml.inspection._raw_columns import RawColumn, TableContents, read_raw_table

if TYPE_CHECKING:
    from matplotlib.figure import Figure

T = TypeVar("T")

_N_CATEGORIES = 10
_N_PLOTTED = 12
_N_SHOWN_STATISTICS = 15  # of the target, or its classes
_MAX_DESCRIBED = 2_000  # columns
_NUMBER = RawColumn("number")
_QUANTILES = [f"{100 * rank:g}%" for rank in RANKS[SHOWN_RANKS]]


class Profile(Printed):
    """Summary statistics of a table or dataset, as returned by `profile`.

    Attributes
    ----------
    source : str
        Location of the data.
    n_rows : int
    overview : DataFrame
        One row for each of the first 2,000 raw columns: its ``kind``, the number of ``missing``
        values, that of ``distinct`` ones as text (with a "+" if there may be more), and a summary
        of its ``values``. With a target, ``explains`` is how much of it the column predicts alone,
        from 0 to 1; see Notes.
    hints : list of str
        Sentences that name constant columns, ids, and columns that alone nearly give the target.
    columns : DataFrame
        One row per column of X. ``count``, ``missing`` and ``infinite`` are the numbers of
        non-missing, NaN and infinite values. ``mean``, ``variance``, ``std``, ``min`` and ``max``
        describe the finite values, and the quantiles ``1%`` to ``99%`` the non-missing values.
        For a table that has more than floats, ``kind`` is "number", "category", "time", "id" (a
        sequential identifier), "text" (hardly any repeated values) or "empty".
    categories : DataFrame or None
        The ``count`` and ``fraction`` of the ten most frequent values of each categorical column,
        indexed by (column name, category).
    times : DataFrame or None
        The ``first``, ``mean`` and ``last`` time of each column of times, in its own time zone.
    blocks : DataFrame
        The statistics of ``columns`` for each row block, indexed by (block number, column name).
    class_counts : DataFrame or None
        Number of samples of each class, with one row per row block and one column per class. It is
        None unless y holds labels or at most 1,000 distinct integers.
    class_fractions : DataFrame or None
        Proportion of each class, overall (``"all"``) and in each row block.
    target : DataFrame or None
        Statistics of a numeric y, overall (``"all"``) and in each row block.
    outliers : DataFrame
        One row per difference between a row block and the rest of the data, largest effect first.
        It has these columns:

        - ``block``: the block number.
        - ``what``: the statistic that differs, which is "mean", "missing" or "class".
        - ``name``: the name of the column or class.
        - ``value``, ``rest``: the statistic in the block, and in the rest of the data.
        - ``effect``, ``p_value``: see Notes.
        - ``words``: the difference, described in a sentence.
    omissions : list of str
        In a study, sentences that say what the sites have not allowed.
    features : Columns
        Statistics of X, for use by `compare`.
    response : Columns or None
        Statistics of a numeric y, for use by `compare`.

    Notes
    -----
    ``explains`` is a leave-one-out R2 on a sample of 4,096 to 65,536 rows: each row is predicted by
    the other rows of its category or its small range of values. A numeric target counts by its
    ranks. Classes count equally, and the ten most frequent are predicted.
    A column gets a hint from 0.75.

    ``outliers`` lists a difference if its effect size is at least 0.2 ("small" in Cohen 1988) and
    it is significant at the 1 % level after Bonferroni correction. For a mean, the effect size is
    the block's mean minus the mean of the rest, divided by the square root of the average of their
    variances. For a proportion, it is Cohen's h. "The rest" means all blocks that are not outliers
    in that statistic. At most half of the blocks can be outliers. The p-values are upper bounds
    from Bernstein's inequality, which holds for any distribution.

    Quantiles are estimated from a random sample if the data has at least 65,536 rows. The same goes
    for the quantiles of a block with at least 8,192 rows. The sample does not depend on the
    chunking. With 99 % probability, the rank error is below 0.6 % in the ``columns`` table, or
    1.5 % if the data has thousands of columns. In the ``blocks`` table it is below 1.5 %.

    Examples
    --------
    >>> import numpy as np
    >>> import dask_dml as dml
    >>> result = dml.profile(np.array([[1.0, 5.0], [2.0, np.nan], [6.0, 7.0]]))
    >>> result.n_rows
    3
    >>> result.columns["missing"].tolist()
    [0, 1]
    """

    def __init__(
        self,
        source: str,
        features: Columns,
        response: Columns | None = None,
        class_counts: pd.DataFrame | None = None,
        raw_columns: Mapping[str, RawColumn] | None = None,
        parties: Sequence[str] = (),
        omissions: Sequence[str] = (),
        shown_columns: Sequence[ColumnData] = (),
        target: Target | None = None,
    ) -> None:
        # A profile keeps no rows, since people store it and pass it on.
        features = replace(features, sample=None)
        response = response and replace(response, sample=None)
        self._rows = [describe_column(column, target) for column in shown_columns]
        self._target = None if target is None else target.label
        self.hints = list_hints(self._rows, self._target)
        self.overview = _tabulate_overview(self._rows, has_target=target is not None)
        self.omissions = list(omissions)
        self._raw_columns = raw_columns or {}
        self.source = source
        self.features = features
        self.response = response
        self.n_rows = int((features.statistics.count + features.statistics.missing)[0])
        labels: list[str | int] = [*(parties or range(len(features.blocks)))]
        block_index = pd.Index(["all", *labels], name="block", dtype=object)
        block_column_index = pd.MultiIndex.from_product(
            [labels, features.names], names=["block", "column"]
        )
        self.columns = _table([features.summary], pd.Index(features.names, name="column"))
        self.blocks = _table(features.blocks, block_column_index)
        self.target: pd.DataFrame | None = None
        if response is not None:
            self.target = _table([response.summary, *response.blocks], block_index)
        self.class_counts = class_counts
        self.class_fractions = None
        if class_counts is not None:
            counts = np.vstack([class_counts.sum(), class_counts])
            fractions = counts / np.maximum(counts.sum(axis=1, keepdims=True), 1)
            self.class_fractions = pd.DataFrame(fractions, block_index, class_counts.columns)
        self.outliers = _detect_outliers(features, response, class_counts, labels)
        described = raw_columns or {column.name: column.raw for column in shown_columns}
        categorical = {
            name: each.counts for name, each in described.items() if each.kind == "category"
        }
        self.categories = _tabulate_categories(categorical, self.n_rows)
        self.times = self._list_times()
        if raw_columns:
            self._blank_non_numeric_statistics()
            self.columns.insert(0, "kind", [column.kind for column in raw_columns.values()])

    def get_raw_column(self, name: str) -> RawColumn:
        """Return the kind, categories or times of a column, for use by `compare`."""
        return self._raw_columns.get(name) or _NUMBER

    def _blank_non_numeric_statistics(self) -> None:
        """Keep only the counts of categories and times, which were summarized as zeros."""
        non_numeric = [
            name for name, column in self._raw_columns.items() if column.family != "number"
        ]
        for table in (self.columns, self.blocks):
            is_non_numeric = table.index.get_level_values("column").isin(non_numeric)
            table.loc[is_non_numeric, "mean":] = np.nan

    def _list_times(self) -> pd.DataFrame | None:
        days = {
            name: (column.days.minimum, column.days.mean, column.days.maximum)
            for name, column in self._raw_columns.items()
            if column.kind == "time"
        }
        if not days:
            return None
        seconds = 86_400 * np.array(list(days.values()))
        return pd.DataFrame(
            seconds.round().astype("M8[s]"),
            index=pd.Index(list(days), name="column"),
            columns=["first", "mean", "last"],
        )

    def plot(self, columns: Sequence[str] | None = None) -> Figure:
        """Draw the distribution of some columns, by default of the first twelve.

        Numbers are drawn from their 1st to their 99th percentile.

        Raises
        ------
        ModuleNotFoundError
            If matplotlib is not installed.
        """
        names = self.features.names[:_N_PLOTTED] if columns is None else columns
        return plot_columns({"": self}, {name: name for name in names})

    @property
    def _title(self) -> str:
        n_columns = len(self._rows) if len(self._rows) < _MAX_DESCRIBED else len(self.columns)
        blocks = format_count(len(self.features.blocks), "row block")
        return f"{self.source}: {format_shape(self.n_rows, n_columns)} in {blocks}"

    def _parts(self) -> list[str | pd.DataFrame]:
        overview = self.overview.iloc[self._order_rows()]
        if self._target is not None:
            explains = overview["explains"].dropna().map(lambda each: format_percent(each, 2))
            overview = overview.assign(explains=explains.astype(object)).fillna({"explains": ""})
        return [self._title, *self.hints, *self.omissions, overview, *self._list_details()]

    def _order_rows(self) -> list[int]:
        """If not all rows are shown, put the target first, and then those that explain most."""
        if self._target is None or len(self._rows) <= (self._max_rows or 0):
            return list(range(len(self._rows)))
        is_target = self.overview.index == self._target.name
        strengths = np.where(is_target, np.inf, self.overview["explains"].fillna(0.0))
        return list(np.argsort(-strengths, kind="stable"))

    def _list_details(self) -> list[str | pd.DataFrame]:
        # If a study does not compare its sites, their only block would repeat the first row.
        n_shown = 1 if self.omissions and len(self.features.blocks) == 1 else None
        targets = (
            each.iloc[:n_shown, :_N_SHOWN_STATISTICS]
            for each in (self.class_fractions, self.target)
            if each is not None
        )
        sentences = self.outliers["words"][: self._max_rows].tolist()
        if len(sentences) < len(self.outliers):
            sentences.append(f"... and {len(self.outliers) - len(sentences):,} more in .outliers")
        if not (sentences or self.omissions):
            sentences.append("No block differs from the rest.")
        tables = [table.dropna(axis=1, how="all") for table in targets]
        return [*tables, "\n".join(sentences)] if sentences else [*tables]

    def _repr_html_(self) -> str:
        rows = [self._rows[position] for position in self._order_rows()]
        page = render(
            "profile.html",
            title=self._title,
            hints=[*self.hints, *self.omissions],
            n_rows=self.n_rows,
            shown=rows[: self._max_rows],
            n_hidden=len(rows[self._max_rows :]),
            target=self._target,
            details="".join(map(self._as_html, self._list_details())),
        )
        return wrap_for_notebook(page)


def _tabulate_overview(rows: Sequence[ColumnOverview], has_target: bool) -> pd.DataFrame:
    table = pd.DataFrame(
        [(row.kind, row.n_missing, row.distinct, row.summary, row.strength) for row in rows],
        index=pd.Index([row.name for row in rows], name="column"),
        columns=["kind", "missing", "distinct", "values", "explains"],
    )
    return table if has_target else table.drop(columns="explains")


@with_progress("reading the rows")
def profile(data: Any, target: str | None = None) -> Profile:
    """Show what is in each column of a table or dataset, and how it bears on the target.

    In a notebook, each column has a row with a histogram or its commonest values. Hints name
    constant columns, ids, and columns that alone nearly give the target.

    Parameters
    ----------
    data : DataFrame, files, Dataset, path, URL, zarr store, ndarray, sparse matrix or dask array
        A raw table, as a pandas, polars or Dask DataFrame or as CSV or Parquet files; a dataset in
        any layout, or its location; or an array of features. Values may be missing or infinite.
        A table's columns are read as `TableVectorizer` reads them. Sample weights are ignored.
    target : str, optional
        The name of the target's column. The default for a dataset is its own target.

    Returns
    -------
    Profile

    Raises
    ------
    DataError
        If the data is not 2-D, is empty or has duplicate column names, an array is not numeric,
        or `target` is not a column or is given for a table of more than 2,000.
    IncompatibleError
        If parties hold different columns of the dataset, and it was opened with ``owners=``; or if
        `target` is given for rows that stay with parties.
    StoreError
        If there is no dataset at the given location.

    Notes
    -----
    Each block is read once, by the workers of the current client or, without one, by threads.
    In-memory data is always processed by threads in this process. Blocks are never concatenated. A
    dask DataFrame, files, and a dask array with unknown chunk sizes are read twice.

    If parties hold the rows, each party counts as one block, which has its name and no quantiles.
    The quantiles of the whole table come from counts on a grid; see the guide to federated
    learning.

    The statistics of one-hot encoded columns are computed directly from the category codes. A row
    with a missing category counts as missing in all the one-hot columns of that feature.

    Examples
    --------
    >>> import numpy as np
    >>> import dask_dml as dml
    >>> result = dml.profile(np.array([[1.0, 5.0], [2.0, np.nan], [6.0, 7.0]]))
    >>> result.columns[["count", "missing", "mean"]]
            count  missing  mean
    column
    x0          3        0   3.0
    x1          2        1   6.0
    """
    rows = open_rows(data, argument="data", reads_files=True)
    dataset = rows.dataset
    if dataset is None and np.ndim(cast(ArrayLike, rows.X)) == 0:
        dataset = open_single_dataset(data)  # raises an error that lists the supported inputs
    if dataset is None:
        source = without_secrets(data) if isinstance(data, str | PathLike) else type(data).__name__
        return _profile_table(source, rows, target)
    own_target = None if dataset.y is None else dataset.target or "y"
    if target is not None:
        rows.require_poolable("profile(target=...)")
    if dataset.unencoded_columns or target not in (None, own_target):
        return _profile_table(dataset.url, open_rows(dataset.to_frame()), target or own_target)
    stored = dataset._raw_columns
    if (without_blanks := stored.without_blanks(stored.categorical)) != stored:
        dataset = dataset._with_columns(without_blanks)  # They are to count as missing.
        rows = open_rows(dataset)
    if rows.pinned_rows is not None:
        return _profile_at_parties(rows.pinned_rows)
    rows.require_poolable("profile")
    return _profile_dataset(dataset)


def _profile_table(source: str, rows: Rows, target: str | None) -> Profile:
    """Profile a raw table or an array, whose target is one of its columns."""
    table = rows.container.table
    if target is not None:
        names = get_column_names(rows)
        if not (np.isscalar(target) and target in names):
            raise DataError(
                f"target must name a column of data, such as {shorten_reprs(names)}, found "
                f"{reprlib.repr(target)}"
            )
        if len(names) > _MAX_DESCRIBED:
            raise DataError(
                f"with a target, data may have at most {_MAX_DESCRIBED:,} columns, found "
                f"{len(names):,}: select some of them, or leave out target"
            )
    contents = TableContents(rows.X)
    if table is not None:
        contents = read_raw_table(table, samples_rows=target is not None)
    given = read_rows(contents.numbers, "data", feature_names=rows.coordinates)
    features = summarize(given.X, given.names, given.is_local, _count_kept_rows(len(given.names)))
    shown = _list_columns(features, RawColumns(given.names), contents)
    sampled_target = None
    for column in shown:
        if target is not None and column.name == str(target):
            sampled_target = Target.of(column.name, column.sample, column.raw.family)
    return Profile(
        source, features, raw_columns=contents.columns, shown_columns=shown, target=sampled_target
    )


def _profile_dataset(dataset: BaseDataset) -> Profile:
    n_kept = _count_kept_rows(len(dataset._raw_columns.names))
    features = summarize(widen_integers(dataset.X), dataset.feature_names, n_kept=n_kept)
    response = None
    counts = None
    sampled_y = np.empty(0)
    y = dataset.y
    name = dataset.target or "y"
    classes = dataset.classes
    if y is not None and classes is not None:
        positions = np.arange(0) if features.sample is None else features.sample.positions
        by_block, sampled_y = count_classes(y, classes.tolist(), positions)
        counts = _tabulate_classes(by_block, classes)
    elif y is not None:
        response = summarize(y[:, None], [name], n_kept=n_kept)
        if response.sample is not None:
            sampled_y = np.ravel(as_dense(response.sample.parts[0]))
    return Profile(
        dataset.url,
        features,
        response,
        counts,
        shown_columns=_list_columns(features, dataset._raw_columns),
        target=Target.of(
            name, pd.Series(sampled_y), "number" if sampled_y.dtype.kind in "iuf" else "category"
        ),
    )


def _count_kept_rows(n_columns: int) -> int:
    """Return the size of the sample that the overview is based on, or 0 for a very wide table."""
    return count_drawn_rows(n_columns) if n_columns <= _MAX_DESCRIBED else 0


def _list_columns(
    features: Columns, stored: RawColumns, contents: TableContents | None = None
) -> list[ColumnData]:
    """Collect what is known of each raw column. A store has a feature for each category."""
    _, described, raw_sample = contents or TableContents(None)
    matrix: Any = None
    if features.sample is not None:
        parts = features.sample.parts
        dense_parts = [part for part in parts if isinstance(part, np.ndarray)]
        if len(dense_parts) == len(parts):
            matrix = np.hstack(dense_parts)
        else:
            matrix = scipy.sparse.hstack([*map(as_csr, parts)], "csc")
    category_counts = _count_categories(features, stored)
    spans = replace(stored, names=stored.names[:_MAX_DESCRIBED]).locate_features()
    columns = []
    for name, span in spans.items():
        if span.stop == span.start:  # A column of categories has none if it is all blank.
            continue
        raw = _NUMBER if described is None else described[name]
        sample = pd.Series(dtype=float)
        if name in category_counts:
            counts = category_counts[name]
            raw = RawColumn("category", counts=counts[counts > 0])
            if matrix is not None:
                codes = np.nan_to_num(matrix[:, span] @ np.arange(1.0, len(counts) + 1)).astype(int)
                sample = pd.Series(np.array([None, *counts.index], object)[codes], dtype=object)
        elif raw_sample is not None:
            sample = raw_sample[name]
        elif matrix is not None and raw.family == "number":
            sample = pd.Series(as_dense(matrix[:, span]).ravel(), dtype=float)
        (statistics,) = features.statistics.take(np.array([span.start])).split()
        quantiles = features.quantiles.values[2:-2, span.start]  # from 1 % to 99 %
        columns.append(ColumnData(name, raw, statistics, quantiles, sample))
    return columns


def _tabulate_classes(counts: Sequence[Sequence[int]], classes: NDArray[Any]) -> pd.DataFrame:
    return pd.DataFrame(counts, columns=pd.Index(classes, name="class")).rename_axis("block")


def _profile_at_parties(dataset: JoinedRows) -> Profile:
    """Profile the rows of parties. A study leaves out what its sites do not allow."""
    omissions = []
    has_bins = True
    is_by_party = True
    y = dataset.y
    if (site := get_site()) is not None:
        omissions.append("min and max are rounded outwards.")
        if refusal := site.explain_refusal("histograms"):
            omissions.append(f"Quantiles are omitted: each {refusal}.")
            has_bins = False
        if refusal := site.explain_refusal("per-party"):
            omissions.append(f"The sites are not compared: that {refusal}.")
            is_by_party = False
        with open_party_sums(Rows(dataset, y).source()) as sums:
            is_refused = site.select_refused_features(sums.executor)
        spans = dataset._raw_columns.locate_features()
        refused = [name for name, span in spans.items() if is_refused[span].any()]
        if 0 < len(refused) < len(spans):
            dataset = cast(
                JoinedRows, dataset.select([name for name in spans if name not in refused])
            )
        if is_refused[-1]:
            refused.append(dataset.target or "y")
            y = None
        if refused:
            omissions.append(
                f"Omitted, since few rows or sites stand out in them: {join_reprs(refused)}."
            )
    if has_bins:
        Rows(dataset).disclose_bins("profile")

    parties = list(dataset.party_rows) if is_by_party else ["all sites"]
    response = None
    counts = None
    with open_party_sums(Rows(dataset, y).source()) as sums:

        def add(function: Callable[[Block], T]) -> list[T]:
            return list(sums.by_party(function).values()) if is_by_party else [sums.total(function)]

        def describe(select: SelectMatrix, names: Sequence[str]) -> Columns:
            parts = add(partial(describe_columns, select))
            statistics = reduce(operator.add, parts)
            sample: BlockMatrix = np.full((1, len(names)), np.nan)
            if has_bins:
                sample = sums.make_sample(statistics, count_sample_rows(len(names)), select)
            no_quantiles = np.full((len(SHOWN_RANKS), len(names)), np.nan)
            blocks = tuple(StatisticsTable(own, no_quantiles) for own in parts)
            return Columns(tuple(names), statistics, *summarize_sample(sample), blocks)

        features = describe(operator.attrgetter("X"), dataset.feature_names)
        if y is not None and dataset.classes is not None:
            by_party = add(partial(_count_block_classes, dataset.classes))
            counts = _tabulate_classes(by_party, dataset.classes)
            counts = counts.rename(index=dict(enumerate(parties)))
        elif y is not None:
            response = describe(_select_target, [dataset.target or "y"])
    return Profile(
        dataset.url,
        features,
        response,
        counts,
        parties=parties,
        omissions=omissions,
        shown_columns=_list_columns(features, dataset._raw_columns),
    )


def _count_categories(features: Columns, stored: RawColumns) -> dict[str, pd.Series[int]]:
    """Count each category of a store's columns, given the statistics of their one-hot features."""
    spans = stored.locate_features() if stored.encoded else {}  # A matrix may have millions.
    n_ones = np.round(features.statistics.mean * features.statistics.n_finite)
    return {
        name: pd.Series(n_ones[spans[name]], name_categories(categories), np.int64)
        for name, categories in stored.encoded.items()
    }


def _tabulate_categories(counts: Mapping[str, pd.Series[int]], n_rows: int) -> pd.DataFrame | None:
    tops = {name: each.nlargest(_N_CATEGORIES) for name, each in counts.items()}
    tables = {name: pd.DataFrame({"count": n, "fraction": n / n_rows}) for name, n in tops.items()}
    return pd.concat(tables, names=["column", "category"]) if tables else None


def _count_block_classes(classes: NDArray[Any], block: Block) -> list[int]:
    return count_in_block(block.y, classes.tolist())


def _select_target(block: Block) -> NDArray[np.float64]:
    return np.asarray(block.y, np.float64)[:, None]


def _table(summaries: Sequence[StatisticsTable], index: pd.Index) -> pd.DataFrame:
    """Return a table of statistics. Each summary adds one row per data column that it describes."""
    statistics, quantiles = StatisticsTable.concatenate(summaries)
    has_finite = statistics.n_finite > 0
    return pd.DataFrame(
        {
            "count": statistics.count,
            "missing": statistics.missing,
            "infinite": statistics.infinite,
            "mean": np.where(has_finite, statistics.mean, np.nan),
            "variance": statistics.sample_variance,
            "std": np.sqrt(statistics.sample_variance),
            "min": np.where(has_finite, statistics.minimum, np.nan),
            **dict(zip(_QUANTILES, quantiles, strict=True)),
            "max": np.where(has_finite, statistics.maximum, np.nan),
        },
        index=index,
    )


def _list_block_statistics(
    features: Columns, response: Columns | None, class_counts: pd.DataFrame | None
) -> tuple[list[tuple[str, Any]], list[ColumnStatistics]]:
    """Return the quantities in which blocks may differ, and each block's statistics of them.

    A quantity is a pair such as ("mean", "age"), ("missing", "age") or ("class", "spam").
    """
    quantities: list[tuple[str, Any]] = []
    parts: list[list[ColumnStatistics]] = []  # by group of quantities, then by block
    for columns in (features, response):
        if columns is None:
            continue
        quantities += [("mean", name) for name in columns.names]
        parts.append([block.statistics for block in columns.blocks])
        quantities += [("missing", name) for name in columns.names]
        parts.append([block.statistics.missingness for block in columns.blocks])
    if class_counts is not None:
        quantities += [("class", label) for label in class_counts]
        counts = class_counts.to_numpy()
        parts.append([indicator_statistics(row, np.full(len(row), row.sum())) for row in counts])
    by_block = [ColumnStatistics.concatenate(of_block) for of_block in zip(*parts, strict=True)]
    return quantities, by_block


def _detect_outliers(
    features: Columns,
    response: Columns | None,
    class_counts: pd.DataFrame | None,
    labels: Sequence[str | int],
) -> pd.DataFrame:
    """Detect the blocks that differ from the rest of the data; see `Profile.outliers`."""
    quantities, blocks = _list_block_statistics(features, response, class_counts)
    is_mean = np.array([what == "mean" for what, _ in quantities])

    def compare_blocks_with(others: ColumnStatistics) -> Effect:
        sizes = []
        p_values = []
        for block in blocks:
            mean = mean_difference(others, block)
            proportion = proportion_difference(others, block)
            sizes.append(np.where(is_mean, mean.size, proportion.size))
            p_values.append(mean.p_value)  # Both effects have the same p-value.
        return Effect(np.array(sizes), np.array(p_values))

    # Outliers are detected against the typical blocks, and then measured against all non-outliers.
    is_typical = _select_typical_blocks(blocks)
    typical = _merge_selected(blocks, is_typical)
    severity = compare_blocks_with(typical).severities(COHEN, n_comparisons=is_typical.size)
    is_outlier = (severity > 0) & ~is_typical
    rest = _merge_selected(blocks, ~is_outlier)
    effect = compare_blocks_with(rest)

    block_numbers, quantity_indices = np.nonzero(is_outlier)
    outliers = pd.DataFrame(
        [quantities[j] for j in quantity_indices], columns=["what", "name"], dtype=object
    )
    outliers.insert(0, "block", np.array(labels)[block_numbers])
    outliers["value"] = np.array([block.mean for block in blocks])[is_outlier]
    outliers["rest"] = rest.mean[quantity_indices]
    outliers["effect"] = effect.size[is_outlier]
    outliers["p_value"] = effect.p_value[is_outlier]
    outliers["words"] = [_describe(row) for row in outliers.itertuples()]
    if class_counts is not None and class_counts.shape[1] == 2:
        # The proportions of two classes sum to 1, so only the second class is reported.
        first_class = class_counts.columns[0]
        is_first_class = (outliers["what"] == "class") & (outliers["name"] == first_class)
        outliers = outliers[~is_first_class]
    return outliers.sort_values(
        "effect", key=np.abs, ascending=False, kind="stable", ignore_index=True
    )


def _select_typical_blocks(blocks: Sequence[ColumnStatistics]) -> NDArray[np.bool_]:
    """For each column, select the half of the row blocks with the most typical means.

    These are the blocks whose means are closest to the median of all block means, and they are
    assumed not to be outliers. The result is a mask of shape (blocks, columns).
    """
    has_values = np.array([block.n_finite > 0 for block in blocks])
    means = np.where(has_values, [block.mean for block in blocks], np.nan)
    means[:, ~has_values.any(axis=0)] = 0.0  # `nanmedian` would warn about an all-NaN column.
    distances = np.abs(means - np.nanmedian(means, axis=0))
    # Sorting the reversed array breaks ties in favor of the later block. So of two blocks equally
    # far from the median, it is the earlier one that may be flagged as an outlier.
    order = len(blocks) - 1 - np.argsort(distances[::-1], axis=0, kind="stable")
    ranks = np.argsort(order, axis=0)
    n_typical = (has_values.sum(axis=0) + 1) // 2
    return np.asarray(ranks < n_typical)


def _merge_selected(
    blocks: Sequence[ColumnStatistics], is_chosen: NDArray[np.bool_]
) -> ColumnStatistics:
    """Merge the statistics of the blocks that ``is_chosen`` selects for each column."""
    selected = (block.without(~mask) for block, mask in zip(blocks, is_chosen, strict=True))
    return reduce(operator.add, selected)


def _describe(row: Any) -> str:
    """Describe one outlier in a sentence."""
    value = format_percent(row.value)
    rest = format_percent(row.rest)
    if row.what == "missing":
        description = f"{value} of {row.name} is missing, versus {rest} in the rest"
    elif row.what == "class":
        description = f"{value} of the rows are {row.name}, versus {rest} in the rest"
    else:
        side = "above" if row.effect > 0.0 else "below"
        description = (
            f"the mean of {row.name} is {row.value:.4g}, {abs(row.effect):.2g} standard deviations "
            f"{side} the {row.rest:.4g} of the rest"
        )
    unit = "party" if isinstance(row.block, str) else "block"
    return f"{unit} {row.block}: {description}"

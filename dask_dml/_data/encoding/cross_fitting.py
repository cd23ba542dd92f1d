"""Chooses the folds for each column's target means, and gives the training rows their folds.

The folds must be those that the rows had when they were summarized.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from dask_dml._data.collections.conversion import partition_alike
from dask_dml._data.encoding.encoders import (
    GROUP_COLUMN,
    CrossFitted,
    NumberEncoder,
    TableEncoder,
    TimeEncoder,
)
from dask_dml._data.encoding.folds import (
    N_FOLDS,
    WEEK_DAYS,
    AtRandom,
    ByGroup,
    ByPeriod,
    ByTime,
    ByValues,
    Folds,
    count_folds,
)
from dask_dml._data.encoding.frame_reader import FrameReader
from dask_dml._data.encoding.high_cardinality import TargetMeans
from dask_dml._data.encoding.select_encoder import (
    EncoderChoice,
    EncoderOptions,
    choose_encoder,
    detect_times,
)
from dask_dml._data.encoding.summaries import TableSummary
from dask_dml._data.encoding.target_sums import group_rows
from dask_dml._data.values.factorized import FactorizedColumn
from dask_dml.errors import DataError

if TYPE_CHECKING:
    import dask.dataframe as dd


def guess_folds(source: pd.DataFrame, fold_by: str | None, dropped: Sequence[str]) -> Folds:
    """Predict the first of `list_folds` from the dtypes, so that one pass is usually enough."""
    dates = [str(name) for name, dtype in source.dtypes.items() if dtype.kind == "M"]
    if fold_by is None:
        return AtRandom()
    if fold_by == "auto":
        return ByPeriod(dates[0]) if dates else ByValues(tuple(dropped))
    return ByPeriod(fold_by) if fold_by in dates else ByGroup(fold_by)


def list_folds(table: TableSummary, fold_by: str | None, dropped: Sequence[str]) -> list[Folds]:
    """List the folds that ``fold_by`` allows, starting with those that keep most rows together."""
    if fold_by is None:
        return [AtRandom()]
    dates = []
    for name in table.names if fold_by == "auto" else [fold_by]:
        if (detected := detect_times(name, table)) is None:
            continue
        form, times = detected
        span_days = times.days.maximum - times.days.minimum
        covers_most_rows = 2 * times.days.n_finite > table.n_rows
        if span_days > 0.0 and (covers_most_rows or name == fold_by):
            dates.append((span_days, name, form))
    # The dates of events have a shorter span than those of births or contracts.
    periods: list[Folds] = [
        ByPeriod(name, form, period_days=min(WEEK_DAYS, span_days / N_FOLDS))
        for span_days, name, form in sorted(dates)
    ]
    if fold_by == "auto":
        return [*periods, ByValues(tuple(dropped)), AtRandom()]
    return periods or [ByGroup(fold_by)]


def fold_by_time(time: EncoderChoice, table: TableSummary, groups: Folds | None) -> ByTime:
    """Return folds of about equally many rows along a column, which may also keep groups whole."""
    encoder = time.encoder
    assert isinstance(encoder, TimeEncoder | NumberEncoder)
    assert isinstance(groups, ByGroup | ByPeriod | None)
    if isinstance(encoder, TimeEncoder):
        sample = table.sampled_days(time.column, encoder.form)
    else:
        sample = table.sampled(time.column, encoder.form)
    edges = np.nanquantile(sample, np.arange(1, N_FOLDS) / N_FOLDS, method="lower")
    return ByTime(time.column, encoder.form, tuple(edges.tolist()), groups)


def choose_folds(
    choice: EncoderChoice,
    candidates: Sequence[Folds],
    summarize: Callable[[Folds], TableSummary],
    options: EncoderOptions,
) -> EncoderChoice:
    """Fit a column's target means with the first of the folds that its categories span."""
    for folds in candidates:
        table = summarize(folds)
        if choice.target_means and choice.target_means.folds != folds:
            choice = choose_encoder(choice.column, table, options)
        means = choice.target_means
        if means is None or not means.is_confined:
            break
        # Identical rows that also agree in their target are copies, unless the id is all they have.
        compares_rows = isinstance(folds, ByValues) and len(table.names) - len(folds.dropped) > 1
        are_copies = compares_rows and means.do_rows_agree
        if are_copies:  # The random folds that come next would leak their target.
            break
    return choice


def cross_fit(
    fitted: TableEncoder,
    target_means: Sequence[TargetMeans],
    columns: pd.Index[Any],
    summary: TableSummary,
) -> TableEncoder:
    """Return an encoder that hides the targets of a row's own fold.

    If any folds are `AtRandom`, the table needs a further column, from `add_random_groups`.
    """
    read_folds = partial(_read_folds, columns, sorted(summary.checksums))
    readers = {means.folds: partial(read_folds, means.folds) for means in target_means}

    by_table = {means.features[0]: means for means in target_means}
    encoders = []
    for encoder in fitted.encoders:
        if isinstance(encoder, CrossFitted) and encoder.table.name in by_table:
            means = by_table[encoder.table.name]
            encoder = replace(encoder, table=means.tabulate(range(count_folds(means.folds))))
        encoders.append(encoder)
    fold_columns = {name: readers[means.folds] for name, means in by_table.items()}
    return replace(fitted, encoders=encoders, fold_columns=fold_columns)


def _read_folds(
    columns: pd.Index[Any],
    checksums: Sequence[tuple[int, int]],
    folds: Folds,
    part: pd.DataFrame,
    factorized: dict[str, FactorizedColumn],
) -> NDArray[np.int64]:
    """Return each row's fold, and leave the columns that this took in ``factorized``.

    ``checksums`` has a pair for each partition as it was first read: of its categories, and of all
    its values. Raises DataError if only the first of a pair still matches.
    """
    if isinstance(folds, AtRandom):
        return part[GROUP_COLUMN].to_numpy() % N_FOLDS
    reader = FrameReader(part[columns], factorized)  # The summary has not seen any further columns.
    hashes = reader.hash_rows()
    # The partition may hold other rows than it did, as after random sampling, which does no harm.
    # But if the same rows have other values now, they would land in other folds.
    category_checksum, value_checksum = hashes.checksum()
    earlier_value_checksums = [
        of_values for of_categories, of_values in checksums if of_categories == category_checksum
    ]
    if earlier_value_checksums and value_checksum not in earlier_value_checksums:
        raise DataError(
            "a partition of X has the same categories as when it was first read, but other numbers "
            "or times, so its target means would leak the target: seed any random columns, or "
            "persist X or write it to files before fitting"
        )
    return folds.assign(reader, hashes.of_values)


def with_random_groups(frame: dd.DataFrame, y: object, lengths: tuple[int, ...]) -> dd.DataFrame:
    """Lazily `add_random_groups` to each partition, whose numbers of rows are ``lengths``."""
    from dask_dml._utils.compat.dask import per_partition

    # The groups depend on the partitions, so these are fixed, and y gets the same ones.
    frame, y = partition_alike(frame, y, lengths)
    partition_numbers = per_partition(range(len(lengths)))  # They seed the random choice.
    meta = _append_groups(frame._meta, 0)
    grouped: dd.DataFrame = frame.map_partitions(
        add_random_groups, y, partition_numbers, meta=meta, enforce_metadata=False
    )
    return grouped


def add_random_groups(part: pd.DataFrame, y: object, number: int) -> pd.DataFrame:
    """Append a column with each row's random group for cross fitting, stratified by y."""
    return _append_groups(part, group_rows(part, y, number))


def _append_groups(part: pd.DataFrame, groups: NDArray[np.int64] | int) -> pd.DataFrame:
    # `assign` would warn that a frame with many columns is fragmented.
    return pd.concat([part, pd.Series(groups, part.index, name=GROUP_COLUMN)], axis=1)

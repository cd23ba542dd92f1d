"""`TimeSeriesSplit`, which backtests by the position of rows or by a column of times."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from numbers import Real
from typing import Any

import numpy as np
import pandas as pd
import sklearn.model_selection
from numpy.typing import NDArray

from dask_dml._data.collections.indexing import measure_row_chunks, open_column
from dask_dml._data.collections.selection import Cells, Selection, Split
from dask_dml._data.inputs.rows import get_column, open_rows
from dask_dml._data.values.sort_keys import SortKey
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.model_selection._thresholds import infer_time_key

Duration = str | float | pd.Timedelta | pd.offsets.BaseOffset
_DAY = pd.Timedelta(days=1)
_OF_NUMBERS = "numbers, so it must be one. Convert dates such as 20270131 with pandas.to_datetime"


class TimeSeriesSplit(sklearn.model_selection.TimeSeriesSplit):
    """Backtests: each split trains on the past, and tests on what follows.

    Without `time`, the rows must be sorted, and the splits are scikit-learn's.

    Parameters
    ----------
    n_splits : int, default 5
    time : str, optional
        A column of X with dates or numbers. The rows may then be in any order, and those of one
        time stay together. Rows without a time are in no set.
    horizon : str, Timedelta, DateOffset or number, optional
        With `time`, the length of each test period, such as "28D". The last ends at the latest
        time. By default, it is the whole period over ``n_splits + 1``.
    gap : int, str, Timedelta or DateOffset, default 0
        What is left out before each test set: rows, or with `time` a duration.
    max_train_size : int, str, Timedelta or DateOffset, optional
        The limit of a training set: rows, or with `time` a duration.
    test_size : int, optional
        The number of rows in each test set, if there is no `time`.

    Examples
    --------
    >>> import pandas as pd
    >>> from dask_dml.model_selection import TimeSeriesSplit
    >>> sales = pd.DataFrame({"date": [*pd.date_range("2027-01-01", periods=30)] * 2})
    >>> splitter = TimeSeriesSplit(2, time="date", horizon="7D", gap="1D")
    >>> [(len(train), len(test)) for train, test in splitter.split(sales)]
    [(30, 14), (44, 14)]
    """

    def __init__(
        self,
        n_splits: int = 5,
        *,
        time: str | None = None,
        horizon: Duration | None = None,
        gap: Any = 0,
        max_train_size: Any = None,
        test_size: int | None = None,
    ) -> None:
        super().__init__(n_splits, max_train_size=max_train_size, test_size=test_size, gap=gap)
        self.time = time
        self.horizon = horizon
        has_durations = not isinstance(gap, Real) or not isinstance(max_train_size, Real | None)
        if time is None and (horizon is not None or has_durations):
            raise IncompatibleError(
                "TimeSeriesSplit needs time=... for a horizon or another duration: name the column "
                "of times, or count rows with test_size and gap"
            )
        if time is not None and test_size is not None:
            raise IncompatibleError("TimeSeriesSplit with time takes a horizon, not a test_size")

    def split(
        self, X: Any, y: Any = None, groups: Any = None
    ) -> Iterator[tuple[NDArray[np.intp], NDArray[np.intp]]]:
        """Yield the row indices of each training set and test set; y and groups are not used."""
        if self.time is None:
            yield from super().split(X, y, groups)
            return
        for train, test in self._select_by_time(X):
            yield np.asarray(train), np.asarray(test)

    def _select_by_time(self, X: Any) -> list[Split]:
        """Return the splits without their row indices."""
        X = open_rows(X, reads_files=True).X
        caller = f"TimeSeriesSplit(time={self.time!r})"
        row_chunks = measure_row_chunks(X) or (len(X),)
        column = open_column(get_column(X, str(self.time), caller), row_chunks, "time")
        times = column.map(partial(_read_times, infer_time_key(column, caller), caller))
        ends = pd.Series(np.concatenate(times.summarize(_select_ends)))
        bounds = self._list_bounds(ends.min(), ends.max())
        limits = np.unique(np.array(bounds, ends.to_numpy().dtype))
        cells = Cells.of_labels(times.map(partial(_number_periods, limits)))

        def select(period: list[Any], name: str) -> Selection:
            first, last = limits.searchsorted(np.array(period, limits.dtype))
            rows = cells.select_classes((cells.classes > first) & (cells.classes <= last))
            if not len(rows):
                raise DataError(
                    f"{caller} finds no {name} rows up to {period[1]}, among times from "
                    f"{ends.min()} to {ends.max()}: change n_splits, horizon or gap"
                )
            return rows

        return [(select(each[:2], "training"), select(each[2:], "test")) for each in bounds]

    def _list_bounds(self, first: Any, last: Any) -> list[list[Any]]:
        """Return for each split after and until when it trains, and then tests."""
        read = partial(_read_duration, last=last)
        horizon = (last - first) / (self.n_splits + 1)
        if self.horizon is not None:
            horizon = read(self.horizon, "horizon")
        before_all = first - (_DAY if isinstance(first, pd.Timestamp) else 1.0)
        bounds = []
        for n_later in reversed(range(self.n_splits)):
            test_start = _go_back(last, (n_later + 1) * horizon)
            train_end = _go_back(test_start, read(self.gap, "gap"))
            train_start = before_all
            if self.max_train_size is not None:
                train_start = _go_back(train_end, read(self.max_train_size, "max_train_size"))
            test_end = _go_back(last, n_later * horizon) if n_later else last
            bounds.append([train_start, train_end, test_start, test_end])
        return bounds


def _read_times(sort_key: SortKey, caller: str, chunk: Any) -> NDArray[Any]:
    """Return numbers, or times on the local clock, on which all days are equally long."""
    column = pd.Series(chunk)
    is_zoned = isinstance(column.dtype, pd.DatetimeTZDtype)
    times = sort_key(column.dt.tz_localize(None) if is_zoned else column)
    if times.dtype.kind != "M" and column.dtype.kind not in "iuf" and column.notna().any():
        raise DataError(
            f"{caller} needs dates or numbers, found values such as {column.dropna().iloc[0]!r}: "
            "convert them with pandas.to_datetime(..., format=...)"
        )
    return times


def _go_back(time: Any, duration: Any) -> Any:
    """Subtract a duration. Months before the end of a month are ends too."""
    if type(duration) is pd.DateOffset and time.is_month_end:
        return time + _DAY - duration - _DAY
    return time - duration


def _read_duration(value: Any, argument: str, last: Any) -> Any:
    has_dates = isinstance(last, pd.Timestamp)
    is_number = isinstance(value, Real)
    if is_number == has_dates and value != 0:
        wanted = "dates, so it must be like '28D'" if has_dates else _OF_NUMBERS
        raise IncompatibleError(f"TimeSeriesSplit({argument}={value!r}): the times are {wanted}")
    # pandas would take "1MS" for a millisecond, and "28" for nanoseconds.
    is_misread = isinstance(value, str) and (value.endswith("MS") or value.isdigit())
    is_kept = isinstance(value, pd.offsets.BaseOffset) or not has_dates or is_misread
    duration = None
    with suppress(ValueError):
        duration = value if is_kept else pd.Timedelta(value)
    if duration is None or is_misread or _go_back(last, duration) > last:
        raise IncompatibleError(
            f"TimeSeriesSplit({argument}={value!r}) is no length of time: pass one such as '28D', "
            "'12h' or pandas.DateOffset(months=1)"
        )
    return duration


def _select_ends(times: NDArray[Any]) -> NDArray[Any]:
    present = times[~pd.isna(times)]
    return present[[present.argmin(), present.argmax()]] if len(present) else present


def _number_periods(limits: NDArray[Any], times: NDArray[Any]) -> NDArray[np.intp]:
    """Number the periods that end at each limit. Missing times get -1."""
    return np.where(pd.isna(times), -1, limits.searchsorted(times))

"""`TargetEncoder`, which replaces categories by the average target of their rows."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any, Self

import dask.array as da
import numpy as np
import pandas as pd
import sklearn.preprocessing
from numpy.typing import NDArray
from sklearn.model_selection import KFold, StratifiedKFold
from sklearn.utils.multiclass import type_of_target

from dask_dml._data.columns.stand_ins import ColumnValues, StandIn
from dask_dml._data.columns.target_sums import (
    GROUP_COLUMN,
    MOST_LABELS,
    N_GROUPS,
    add_moments,
    group_rows,
)
from dask_dml._data.dask_collections import (
    EncodedRows,
    FrameEncoding,
    align_row_chunks,
    as_frame,
    bind_form,
    is_dask_frame,
    lazy_arrays,
    settle_frames,
    unchanged,
)
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.preprocessing._scalers import Encoder

_OPTIONS = {"handle_unknown": "ignore", "ensure_all_finite": "allow-nan"}


class TargetEncoder(Encoder, sklearn.preprocessing.TargetEncoder):
    """Encode categories by the average target of their rows, like scikit-learn's class.

    Parameters and attributes are those of `sklearn.preprocessing.TargetEncoder`. Dask arrays and
    DataFrames, files and datasets are read once, together with their target, and transformed
    lazily.

    `fit_transform` encodes each row by the targets of other folds, so that a model cannot read a
    row's own target from its features. The folds of dask data are random, stratified by the target,
    and deterministic for a given partitioning. For dask data, ``cv`` is a number of folds up to 10,
    or a `KFold` or `StratifiedKFold` with ``shuffle=True``, of which only ``n_splits`` is used.

    The 50,000 most frequent categories of a column of dask data are encoded. Others get the mean of
    the target, as new ones do. Integers with more than 100 different values are a continuous
    target.

    Examples
    --------
    >>> import dask.dataframe as dd
    >>> import pandas as pd
    >>> from dask_dml.preprocessing import TargetEncoder
    >>> orders = pd.DataFrame({"shop": ["a", "b"] * 50, "late": [0, 1] * 50})
    >>> orders = dd.from_pandas(orders, npartitions=2)
    >>> encoder = TargetEncoder().fit(orders[["shop"]], orders["late"])
    >>> encoder.transform(pd.DataFrame({"shop": ["a", "b", "c"]}))["shop"].tolist()
    [0.0, 1.0, 0.5]
    """

    _needs_target = True

    def _fit_stand_in(self, X: StandIn) -> None:
        self._validate_params()
        self._fit(X.counted, **_OPTIONS)
        labels = X.targets[X.columns[0]]["label"]
        classes = np.unique(np.array(labels.dropna().tolist()))
        is_many = bool(labels.isna().any()) or len(classes) > MOST_LABELS
        self.target_type_ = self.target_type
        # scikit-learn warns if most rows have a class of their own.
        some = np.resize(classes, min(X.n_rows, 3 * len(classes)))
        if self.target_type == "auto":
            self.target_type_ = "continuous" if labels.isna().any() else type_of_target(some)
        is_continuous = self.target_type_ == "continuous"
        if classes.dtype.kind not in "biuf" if is_continuous else is_many:
            raise DataError(
                f"y has values such as {labels.iloc[0]!r}, and TargetEncoder(target_type="
                f"{self.target_type_!r}) needs "
                + ("numbers" if is_continuous else f"up to {MOST_LABELS} classes")
                + ": choose another target_type"
            )
        self.classes_ = None if is_continuous else classes
        self._set_encodings(X, None, 1)

    def _sums_by_category(self, X: StandIn) -> list[pd.DataFrame]:
        """Return the sums of the target for each column; ``category`` is -1 for uncounted ones.

        As in scikit-learn, values that are not among the given ``categories`` count for the first
        one, although they are not ``is_known`` and are encoded by the mean.
        """
        codes, is_known = self._transform(X.counted, **_OPTIONS)
        return [
            sums.assign(
                category=np.where(sums["level"] < 0, -1, codes[sums["level"], j]),
                is_known=is_known[sums["level"], j],
            )
            for j, sums in enumerate(X.targets[name] for name in X.columns)
        ]

    def _set_encodings(self, X: StandIn, fold: int | None, n_folds: Any) -> Self:
        """Set the encodings and the mean of the target from the rows outside of a fold."""
        found = []
        for j, sums in enumerate(self._sums_by_category(X)):
            sums = sums[sums["group"] % n_folds != fold]
            if sums.empty:
                raise DataError(
                    f"X has {X.n_rows} rows, too few for the {n_folds} folds of TargetEncoder: "
                    "give it more rows, or call fit and then transform"
                )
            at = sums["category"].to_numpy()
            outputs = [sums]
            if self.classes_ is not None:
                labels, first = sums["label"], self.classes_[0]
                is_binary = self.target_type_ == "binary"
                hits = [labels != first] if is_binary else [labels == c for c in self.classes_]
                outputs = [sums.assign(mean=hit.astype(float), scatter=0.0) for hit in hits]
            found += [self._shrink(each, at, len(self.categories_[j])) for each in outputs]
        self.encodings_ = [encoding for encoding, _ in found]
        means = np.array([mean for _, mean in found[-len(outputs) :]])
        self.target_mean_ = means if self.target_type_ == "multiclass" else means[0]
        return self

    def _shrink(
        self, sums: pd.DataFrame, at: NDArray[np.intp], n_categories: int
    ) -> tuple[NDArray[np.float64], float]:
        """Return the mean target of each category, drawn towards that of all rows, and the latter.

        ``at`` has the category of each row of the sums (Micci-Barreca, 2001).
        """
        n_rows, average, spread = (each[0] for each in add_moments(sums, np.zeros_like(at), 1))
        size = n_categories + 1  # the last one is that of the entries without a category
        n, mean, scatter = (each[:-1] for each in add_moments(sums, at % size, size))
        with np.errstate(invalid="ignore", divide="ignore"):
            if self.smooth == "auto":
                weight = spread / n_rows * n / (spread / n_rows * n + scatter / n)
            else:
                weight = n / (n + self.smooth)
            found = weight * mean + (1.0 - weight) * average
        return np.where(np.isnan(found), average, found), float(average)

    def _fit_transform_table(self, table: FrameEncoding, y: Any) -> Any:
        n_folds, y = self._count_folds(), self._find_target(table, y)
        table = self._fit_table(table, y)
        X, plain = table.stand_in, self._without_output_config()
        if self.classes_ is not None:
            sizes = X.targets[X.columns[0]].groupby("label")["n"].sum()
            if (fewest := int(sizes.min())) < n_folds <= sizes.max():
                warnings.warn(
                    f"The least populated class in y has only {fewest} members, which is less than "
                    f"n_splits={n_folds}. If y is a quantity, give target_type='continuous'.",
                    UserWarning,
                    stacklevel=3,
                )
        encoders = [copy(plain)._set_encodings(X, fold, n_folds) for fold in range(n_folds)]
        encoding = replace(
            table,
            frame=_with_groups(table, y),
            form=bind_form(partial(_cross_fit, encoders, table.columns), table.form),
            columns=self._names_out,
            dtype=np.dtype(np.float64),
            row_nbytes=8 * len(self._sources),
            stand_in=self._follow_folds(X, encoders),
            has_codes=False,
        )
        return EncodedRows.of_frame(encoding)

    def _count_folds(self) -> int:
        if self.shuffle != "deprecated" or self.random_state != "deprecated":
            warnings.warn(
                "`TargetEncoder.shuffle` and `TargetEncoder.random_state` are deprecated in "
                "scikit-learn, and have no effect on dask data: leave them out",
                FutureWarning,
                stacklevel=4,
            )
        n_folds = 5 if self.cv is None else self.cv
        if isinstance(n_folds, KFold | StratifiedKFold) and n_folds.shuffle:
            n_folds = n_folds.n_splits
        if not (isinstance(n_folds, int | np.integer) and 2 <= n_folds <= N_GROUPS):
            raise IncompatibleError(
                f"TargetEncoder(cv={self.cv!r}) is for data in this process: for dask data, give a "
                f"number of folds from 2 to {N_GROUPS}"
            )
        return int(n_folds)

    def _follow_folds(self, X: StandIn, encoders: Sequence[TargetEncoder]) -> StandIn:
        """Return the stand-in of the training rows, which have a value per category and fold."""
        by_category, columns = self._sums_by_category(X), []
        for k, j in enumerate(self._sources):
            # Rows without a category get the mean.
            means = [np.ravel(each.target_mean_) for each in encoders]
            values = np.array(
                [
                    np.append(each.encodings_[k], mean[k % len(mean)])
                    for each, mean in zip(encoders, means, strict=True)
                ]
            )
            sums, counts = by_category[j], np.zeros(values.shape)
            at = sums["group"] % len(encoders), sums["category"].where(sums["is_known"], -1)
            np.add.at(counts, at, sums["n"])
            columns.append(ColumnValues.of_counts(values.ravel(), counts.ravel(), X.n_drawn))
        return StandIn.of_columns(self._names_out, columns, X.n_rows)

    def _transform_rows(self, X: Any, **options: Any) -> Any:
        distinct, at = self._distinct_rows(X)
        found = np.asarray(super()._transform_rows(distinct))
        return np.take_along_axis(found, at[:, self._sources], axis=0)

    def _transform_none(self, dtype: Any) -> Any:
        return np.empty((0, len(self._sources)))

    @property
    def _sources(self) -> list[int]:
        n_outputs = len(self.encodings_) // self.n_features_in_  # one for each of many classes
        return [j for j in range(self.n_features_in_) for _ in range(n_outputs)]


def _with_groups(table: FrameEncoding, y: Any) -> Any:
    """Return the table's frame with a column of the groups that its summary assigned to rows."""
    import dask.dataframe as dd

    from dask_dml._data.partitions import per_partition, share_source

    if is_dask_frame(y) and share_source([table.frame, y]):
        frame, y = settle_frames(table.frame, y)
    else:
        (frame,) = settle_frames(table.frame)
        rows = da.empty(sum(table.lengths or ()), chunks=(table.lengths,))
        y = dd.from_dask_array(align_row_chunks(rows, **lazy_arrays(y=y))["y"])
    numbers, meta = (
        per_partition(range(len(table.lengths or ()))),
        frame._meta.assign(**{GROUP_COLUMN: 0}),
    )
    return frame.map_partitions(_add_groups, y, numbers, meta=meta, enforce_metadata=False)


def _add_groups(part: pd.DataFrame, y: Any, number: int) -> pd.DataFrame:
    return part.assign(**{GROUP_COLUMN: group_rows(part, y, number)})


def _cross_fit(
    encoders: Sequence[TargetEncoder], columns: Any, before: Callable[[Any], Any], part: Any
) -> NDArray[np.float64]:
    """Encode each row of a partition by the encoder that has not seen its fold."""
    folds, X = part[GROUP_COLUMN].to_numpy() % len(encoders), part.drop(columns=GROUP_COLUMN)
    X = X if before is unchanged else as_frame(X, before, columns)
    encoded = np.empty((len(X), len(encoders[0]._sources)))
    for fold, encoder in enumerate(encoders):
        if len(rows := np.flatnonzero(folds == fold)):
            encoded[rows] = encoder._transform_rows(X.iloc[rows])
    return encoded

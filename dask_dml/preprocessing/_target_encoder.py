"""`TargetEncoder`, which replaces each category by the mean target of its samples."""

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

from dask_dml._compat.sklearn import validate_params, with_default_output
from dask_dml._data.columns.surrogate import ColumnValues, SurrogateSample
from dask_dml._data.columns.target_sums import (
    GROUP_COLUMN,
    MAX_TARGET_CLASSES,
    N_GROUPS,
    get_moments,
    group_rows,
)
from dask_dml._data.conversion import lazy_arrays
from dask_dml._data.dask_arrays import align_row_chunks
from dask_dml._data.dask_frames import (
    EncodedRows,
    FrameEncoding,
    as_frame,
    bind_converter,
    freeze_frames,
    is_dask_frame,
    unchanged,
)
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.preprocessing._encoders import Encoder

_OPTIONS = {"handle_unknown": "ignore", "ensure_all_finite": "allow-nan"}


class TargetEncoder(Encoder, sklearn.preprocessing.TargetEncoder):
    """Encode each category by a shrunk estimate of the mean target of its samples.

    Parameters and attributes are the same as in `sklearn.preprocessing.TargetEncoder`. Dask arrays
    and DataFrames, files and datasets are fitted in one pass, together with their target, and
    transformed lazily.

    To prevent target leakage, `fit_transform` uses cross fitting: each sample is encoded with the
    targets of the other folds. For Dask data, the folds are random, stratified by the target, and
    deterministic for a given partitioning. ``cv`` must then be a number of folds up to 10, or a
    `KFold` or `StratifiedKFold` with ``shuffle=True``. Only the splitter's ``n_splits`` is used.

    For Dask data, only the 50,000 most frequent categories of a column are encoded. The others get
    the overall target mean, like unseen categories. An integer target with more than 100 distinct
    values is treated as continuous.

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

    def _fit_surrogate(self, X: SurrogateSample) -> None:
        validate_params(self)
        self._fit(X.counted, **_OPTIONS)
        labels = X.targets[X.columns[0]]["label"]
        classes = np.unique(np.array(labels.dropna().tolist()))
        is_many = bool(labels.isna().any()) or len(classes) > MAX_TARGET_CLASSES
        self.target_type_ = self.target_type
        # Build a small stand-in for y, to infer the target type. Each class is repeated, because
        # scikit-learn warns if most samples have a unique class.
        some = np.resize(classes, min(X.n_rows, 3 * len(classes)))
        if self.target_type == "auto":
            self.target_type_ = "continuous" if labels.isna().any() else type_of_target(some)
        is_continuous = self.target_type_ == "continuous"
        if classes.dtype.kind not in "biuf" if is_continuous else is_many:
            raise DataError(
                f"y has values such as {labels.iloc[0]!r}, and TargetEncoder(target_type="
                f"{self.target_type_!r}) needs "
                + ("numbers" if is_continuous else f"up to {MAX_TARGET_CLASSES} classes")
                + ": choose another target_type"
            )
        self.classes_ = None if is_continuous else classes
        self._set_encodings(X, None, 1)

    def _sums_by_category(self, X: SurrogateSample) -> list[pd.DataFrame]:
        """Return one DataFrame of per-category target statistics for each input column.

        Two columns are added to the statistics in ``X.targets``:

        - ``category``: the index into ``categories_``, or -1 if the value was too rare to count.
        - ``is_known``: False for values outside user-specified ``categories``. Their ``category``
          is -1 since scikit-learn 1.10, and 0 in earlier versions.
        """
        codes, is_known = self._transform(X.counted, **_OPTIONS)
        return [
            sums.assign(
                category=np.where(sums["level"] < 0, -1, codes[sums["level"], j]),
                is_known=is_known[sums["level"], j],
            )
            for j, sums in enumerate(X.targets[name] for name in X.columns)
        ]

    def _set_encodings(self, X: SurrogateSample, fold: int | None, n_folds: Any) -> Self:
        """Compute the encodings and the target mean from all samples outside ``fold``."""
        results = []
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
            results += [self._shrink(each, at, len(self.categories_[j])) for each in outputs]
        self.encodings_ = [encoding for encoding, _ in results]
        means = np.array([mean for _, mean in results[-len(outputs) :]])
        self.target_mean_ = means if self.target_type_ == "multiclass" else means[0]
        return self

    def _shrink(
        self, sums: pd.DataFrame, at: NDArray[np.intp], n_categories: int
    ) -> tuple[NDArray[np.float64], float]:
        """Return ``(encodings, global_mean)``; each category's mean is shrunk to the global one.

        ``at`` holds the category of each row of ``sums``. See Micci-Barreca (2001).
        """
        moments, size = get_moments(sums), n_categories + 1
        overall = moments.pool(np.zeros_like(at), 1)
        # `at % size` sends categories that were too rare to count (-1) to an extra last entry.
        pooled = moments.pool(at % size, size)
        n, average = pooled.weight, float(overall.mean[0])
        with np.errstate(invalid="ignore", divide="ignore"):
            if self.smooth == "auto":
                weight = overall.variance * n / (overall.variance * n + pooled.variance)
            else:
                weight = n / (n + self.smooth)
            shrunk = (weight * pooled.mean + (1.0 - weight) * average)[:-1]
        return np.where(np.isnan(shrunk), average, shrunk), average

    def _fit_transform_table(self, table: FrameEncoding, y: Any) -> Any:
        n_folds, y = self._count_folds(), self._get_target(table, y)
        table = self._fit_table(table, y)
        X, plain = table.surrogate, with_default_output(self)
        if self.classes_ is not None:
            sizes = X.targets[X.columns[0]].groupby("label")["n"].sum()
            if (fewest := int(sizes.min())) < n_folds <= sizes.max():
                warnings.warn(
                    f"The least populated class in y has only {fewest} members, which is less than "
                    f"n_splits={n_folds}. If y is continuous, pass target_type='continuous'.",
                    UserWarning,
                    stacklevel=3,
                )
        encoders = [copy(plain)._set_encodings(X, fold, n_folds) for fold in range(n_folds)]
        encoding = replace(
            table,
            frame=_with_groups(table, y),
            converter=bind_converter(partial(_cross_fit, encoders, table.columns), table.converter),
            columns=self._names_out,
            dtype=np.dtype(np.float64),
            row_nbytes=8 * len(self._sources),
            surrogate=self._cross_fit_surrogate(X, encoders),
            has_codes=False,
        )
        return EncodedRows.of_frame(encoding)

    def _count_folds(self) -> int:
        if self.shuffle != "deprecated" or self.random_state != "deprecated":
            warnings.warn(
                "`TargetEncoder.shuffle` and `TargetEncoder.random_state` are deprecated in "
                "scikit-learn, and have no effect on Dask data: omit them",
                FutureWarning,
                stacklevel=4,
            )
        n_folds = 5 if self.cv is None else self.cv
        if isinstance(n_folds, KFold | StratifiedKFold) and n_folds.shuffle:
            n_folds = n_folds.n_splits
        if not (isinstance(n_folds, int | np.integer) and 2 <= n_folds <= N_GROUPS):
            raise IncompatibleError(
                f"TargetEncoder(cv={self.cv!r}) is only supported for in-memory data: for Dask "
                f"data, pass a number of folds from 2 to {N_GROUPS}"
            )
        return int(n_folds)

    def _cross_fit_surrogate(
        self, X: SurrogateSample, encoders: Sequence[TargetEncoder]
    ) -> SurrogateSample:
        """Return the column statistics of `fit_transform`'s output, for the next pipeline step.

        Each fold has its own encoder, so an output column has one value per category and fold.
        """
        by_category, columns = self._sums_by_category(X), []
        for k, j in enumerate(self._sources):
            # Samples with an unknown category are encoded as the target mean.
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
            columns.append(ColumnValues.of_counts(values.ravel(), counts.ravel(), X.n_sampled))
        return SurrogateSample.of_columns(self._names_out, columns, X.n_rows)

    def _transform_rows(self, X: Any, **options: Any) -> Any:
        distinct, at = self._distinct_rows(X)
        encoded = np.asarray(super()._transform_rows(distinct))
        return np.take_along_axis(encoded, at[:, self._sources], axis=0)

    def _empty_output(self, dtype: Any) -> Any:
        return np.empty((0, len(self._sources)))

    @property
    def _sources(self) -> list[int]:
        n_outputs = len(self.encodings_) // self.n_features_in_  # one per class if multiclass
        return [j for j in range(self.n_features_in_) for _ in range(n_outputs)]


def _with_groups(table: FrameEncoding, y: Any) -> Any:
    """Return ``table.frame`` plus the column `GROUP_COLUMN`, which determines each row's fold.

    The column holds a random number below `N_GROUPS`, and the fold is that number modulo the number
    of folds. `group_rows` is deterministic, so each row gets the same number as during fitting.
    """
    import dask.dataframe as dd

    from dask_dml._compat.dask import per_partition, share_source

    if is_dask_frame(y) and share_source([table.frame, y]):
        frame, y = freeze_frames(table.frame, y)
    else:
        (frame,) = freeze_frames(table.frame)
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
    """Encode each row of a partition with the encoder that was fitted without the row's fold."""
    folds, X = part[GROUP_COLUMN].to_numpy() % len(encoders), part.drop(columns=GROUP_COLUMN)
    X = X if before is unchanged else as_frame(X, before, columns)
    encoded = np.empty((len(X), len(encoders[0]._sources)))
    for fold, encoder in enumerate(encoders):
        if len(rows := np.flatnonzero(folds == fold)):
            encoded[rows] = encoder._transform_rows(X.iloc[rows])
    return encoded

"""`TargetEncoder`, which replaces each category by the mean target of its samples."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any, Self

import numpy as np
import sklearn.preprocessing
from numpy.typing import NDArray
from sklearn.model_selection import KFold, StratifiedKFold
from sklearn.utils.multiclass import type_of_target

from dask_dml._compat.sklearn import validate_params, with_default_output
from dask_dml._data.columns.cross_fitting import with_random_groups
from dask_dml._data.columns.encoders import GROUP_COLUMN
from dask_dml._data.columns.surrogate import ColumnValues, SurrogateSample
from dask_dml._data.columns.target_sums import (
    MAX_TARGET_CLASSES,
    N_GROUPS,
    TargetSums,
    select_training_groups,
    shrink_means,
)
from dask_dml._data.dask_frames import (
    EncodedRows,
    FrameEncoding,
    as_frame,
    bind_converter,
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
        labels = X.targets[X.columns[0]].labels
        classes = np.array([] if labels is None else labels.tolist())
        is_many = labels is None or len(classes) > MAX_TARGET_CLASSES
        self.target_type_ = self.target_type
        # Build a small stand-in for y, to infer the target type. Each class is repeated, because
        # scikit-learn warns if most samples have a unique class.
        some = np.resize(classes, min(X.n_rows, 3 * len(classes)))
        if self.target_type == "auto":
            self.target_type_ = "continuous" if labels is None else type_of_target(some)
        is_continuous = self.target_type_ == "continuous"
        if classes.dtype.kind not in "biuf" if is_continuous else is_many:
            given = "continuous values" if labels is None else f"values such as {classes.item(0)!r}"
            raise DataError(
                f"y has {given}, and TargetEncoder(target_type="
                f"{self.target_type_!r}) needs "
                + ("numbers" if is_continuous else f"up to {MAX_TARGET_CLASSES} classes")
                + ": choose another target_type"
            )
        self.classes_ = None if is_continuous else classes
        self._set_encodings(self._sum_by_category(X), None, 1)

    def _sum_by_category(self, X: SurrogateSample) -> list[TargetSums]:
        """Return each column's target sums for its ``categories_``, and then for all other values.

        scikit-learn before 1.10 counts values outside user-specified ``categories`` as the first.
        """
        return self._pool_targets(X, self._transform(X.counted, **_OPTIONS)[0])

    def _pool_targets(self, X: SurrogateSample, codes: NDArray[np.intp]) -> list[TargetSums]:
        """Pool the target sums by the code of each counted value; the code -1 comes last."""
        sizes = [len(categories) + 1 for categories in self.categories_]
        return [
            X.targets[name].pool(np.append(own, -1) % size, size)
            for name, own, size in zip(X.columns, codes.T, sizes, strict=True)
        ]

    @property
    def _encoded_labels(self) -> list[Any]:
        """The class of each feature that a column becomes, or None for a continuous target."""
        if self.classes_ is None:
            return [None]
        if self.target_type_ != "binary":
            return [*self.classes_]
        return [self.classes_[-1] if len(self.classes_) > 1 else np.nan]  # No label equals NaN.

    def _set_encodings(self, sums: Sequence[TargetSums], fold: int | None, n_folds: int) -> Self:
        """Compute the encodings and the target mean from all samples outside ``fold``."""
        groups = select_training_groups(fold, n_folds)
        labels = self._encoded_labels
        if not sums[0].compute_moments(labels[0], groups).weight.any():
            n_rows = int(sums[0].compute_moments(labels[0]).weight.sum())
            raise DataError(
                f"X has {n_rows} rows, too few for the {n_folds} folds of TargetEncoder: "
                "give it more rows, or call fit and then transform"
            )
        results = [
            shrink_means(own.compute_moments(label, groups), self.smooth)
            for own in sums
            for label in labels
        ]
        self.encodings_ = [encoding[:-1] for encoding, _ in results]
        means = np.array([mean for _, mean in results[: len(labels)]])
        self.target_mean_ = means if self.target_type_ == "multiclass" else means[0]
        return self

    def _fit_transform_table(self, table: FrameEncoding, y: Any) -> Any:
        n_folds, y = self._count_folds(), self._get_target(table, y)
        table = self._fit_table(table, y)
        X, plain = table.surrogate, with_default_output(self)
        if self.classes_ is not None:
            sizes = X.targets[X.columns[0]].count_labels()
            if (fewest := int(sizes.min())) < n_folds <= sizes.max():
                warnings.warn(
                    f"The least populated class in y has only {fewest} members, which is less than "
                    f"n_splits={n_folds}. If y is continuous, pass target_type='continuous'.",
                    UserWarning,
                    stacklevel=3,
                )
        sums = self._sum_by_category(X)
        encoders = [copy(plain)._set_encodings(sums, fold, n_folds) for fold in range(n_folds)]
        encoding = replace(
            table,
            frame=with_random_groups(table.frame, y, table.lengths or ()),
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
        codes, is_known = self._transform(X.counted, **_OPTIONS)
        by_category = self._pool_targets(X, np.where(is_known, codes, -1))
        folds = [~select_training_groups(fold, len(encoders)) for fold in range(len(encoders))]
        label = self._encoded_labels[0]
        columns = []
        for k, j in enumerate(self._sources):
            # Samples with an unknown category are encoded as the target mean.
            means = [np.ravel(each.target_mean_) for each in encoders]
            values = np.array(
                [
                    np.append(each.encodings_[k], mean[k % len(mean)])
                    for each, mean in zip(encoders, means, strict=True)
                ]
            )
            counts = np.array([by_category[j].compute_moments(label, own).weight for own in folds])
            columns.append(ColumnValues.of_counts(k, values.ravel(), counts.ravel(), X.n_sampled))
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

"""`TargetEncoder`, which replaces categories by the average target of their rows."""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from typing import Any, Self

import numpy as np
import pandas as pd
import sklearn.preprocessing
from numpy.typing import NDArray
from sklearn.utils.multiclass import type_of_target

from dask_dml.data.columns.summaries import StandIn
from dask_dml.data.columns.targets import MOST_LABELS, N_GROUPS, add_moments, group_rows
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.preprocessing.transformers import Encoder

_OPTIONS = {"handle_unknown": "ignore", "ensure_all_finite": "allow-nan"}


class TargetEncoder(Encoder, sklearn.preprocessing.TargetEncoder):
    """Encode categories by the average target of their rows, like scikit-learn's class.

    Parameters and attributes are those of `sklearn.preprocessing.TargetEncoder`. Dask arrays and
    DataFrames, files and datasets are read once, together with their target, and transformed
    lazily.

    `fit_transform` encodes each row by the targets of other folds, so that a model cannot read a
    row's own target from its features. The fold of a row of dask data follows from its index: rows
    with the same index are in one fold. There, ``cv`` is a number of folds up to 10, and
    ``shuffle`` and ``random_state`` have no effect.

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
    # Encoders for the rows of the fit, one for each fold.
    _of_folds: Sequence[TargetEncoder] = ()

    def _fit_stand_in(self, X: StandIn) -> None:
        self._fit(X.counted, **_OPTIONS)
        labels = X.targets[X.columns[0]]["label"]
        classes = np.unique(np.array(labels.dropna().tolist()))
        is_many = bool(labels.isna().any()) or len(classes) > MOST_LABELS
        self.target_type_ = self.target_type
        if self.target_type == "auto":
            self.target_type_ = "continuous" if labels.isna().any() else type_of_target(classes)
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

    def _set_encodings(self, X: StandIn, fold: int | None, n_folds: Any) -> Self:
        """Set the encodings and the mean of the target from the rows outside of a fold."""
        codes = self._transform(X.counted, **_OPTIONS)[0]
        found = []
        for j, name in enumerate(X.columns):
            sums = X.targets[name]
            sums = sums[sums["group"] % n_folds != fold]
            if sums.empty:
                raise DataError(
                    "all rows have the same index, so they are in one fold: give X and y "
                    "another index, such as that of frame.reset_index(drop=True)"
                )
            level = sums["level"].to_numpy()
            at = np.where(level < 0, -1, codes[level, j])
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

    def _cross_fitted(self, X: StandIn) -> TargetEncoder:
        n_folds = 5 if self.cv is None else self.cv
        if not (isinstance(n_folds, int | np.integer) and 2 <= n_folds <= N_GROUPS):
            raise IncompatibleError(
                f"TargetEncoder(cv={self.cv!r}) is for data in this process: for dask data, give a "
                f"number of folds from 2 to {N_GROUPS}"
            )
        for name, sums in X.targets.items():
            _check_folds(name, sums)
        made = copy(self)
        made._of_folds = [copy(self)._set_encodings(X, k, n_folds) for k in range(n_folds)]
        return made

    def _transform_rows(self, X: Any, **options: Any) -> Any:
        if self._of_folds:
            found = np.empty((len(X), len(self._sources)))
            folds = group_rows(X.index) % len(self._of_folds)
            for fold, encoder in enumerate(self._of_folds):
                if len(rows := np.flatnonzero(folds == fold)):
                    found[rows] = encoder._transform_rows(X.iloc[rows])
            return found
        distinct, at = self._distinct_rows(X)
        found = np.asarray(super()._transform_rows(distinct))
        return np.take_along_axis(found, at[:, self._sources], axis=0)

    def _transform_none(self, dtype: Any) -> Any:
        return np.empty((0, len(self._sources)))

    @property
    def _sources(self) -> list[int]:
        n_outputs = len(self.encodings_) // self.n_features_in_  # one for each of many classes
        return [j for j in range(self.n_features_in_) for _ in range(n_outputs)]


def _check_folds(column: Any, sums: pd.DataFrame) -> None:
    """Refuse an index that puts all rows of a level into one fold."""
    by_level = sums.groupby("level").agg(n=("n", "sum"), n_groups=("group", "nunique"))
    is_apart = (by_level["n_groups"] == 1) & (by_level["n"] >= N_GROUPS)
    if by_level["n"][is_apart].sum() > 0.5 * by_level["n"].sum():
        raise DataError(
            f"rows with the same value of column {column!r} have the same index, so they are in "
            "one fold: give X and y another index, such as that of frame.reset_index(drop=True)"
        )

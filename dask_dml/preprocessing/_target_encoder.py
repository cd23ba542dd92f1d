"""`TargetEncoder`, which replaces each category by the mean target of its samples."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any, Self

import numpy as np
import pandas as pd
import sklearn.preprocessing
from numpy.typing import DTypeLike, NDArray
from sklearn.model_selection import KFold, StratifiedKFold
from sklearn.utils.multiclass import type_of_target

from dask_dml._data.encoding.cross_fitting import with_random_groups
from dask_dml._data.encoding.encoders import GROUP_COLUMN
from dask_dml._data.encoding.surrogate import SurrogateSample
from dask_dml._data.encoding.target_sums import (
    MAX_TARGET_CLASSES,
    N_GROUPS,
    TargetSums,
    select_training_groups,
    shrink_means,
)
from dask_dml._data.inputs.transformer_input import LazyInput, reject_options
from dask_dml._data.values.parse_warnings import warn_of_columns
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.compat.sklearn import validate_params
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError, DataWarning, IncompatibleError
from dask_dml.preprocessing._encoders import BaseEncoder, CategoryLocator

_OPTIONS = {"handle_unknown": "ignore", "ensure_all_finite": "allow-nan"}
_DEFAULT_FOLDS = 5


class TargetEncoder(BaseEncoder, sklearn.preprocessing.TargetEncoder):
    """Encode each category by a shrunk estimate of the mean target of its samples.

    Parameters and attributes are the same as in `sklearn.preprocessing.TargetEncoder`. Dask arrays
    and DataFrames, files and datasets are fitted in one pass, together with their target, and
    transformed lazily.

    To prevent target leakage, `fit_transform` uses cross fitting: each sample is encoded with the
    targets of the other folds. For Dask data, the folds are random, stratified by the target, and
    deterministic for a given partitioning. ``cv`` must then be a number of folds up to 10, or a
    `KFold` or `StratifiedKFold` with ``shuffle=True``. Only the splitter's ``n_splits`` is used.

    For Dask data, a column keeps the categories that fit in an equal share of 32 MB, but at least
    50,000. The rarest of any more get the overall target mean, like unseen ones, with a warning.
    An integer target with more than 100 distinct values is treated as continuous.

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
        self._set_classes(X.targets[X.columns[0]].labels, X.n_rows)
        self._set_encodings(self._sum_by_category(X), fold=None, n_folds=1)
        self._warn_of_uncounted(X)

    def _set_classes(self, labels: NDArray[Any] | None, n_rows: int) -> None:
        """Set ``target_type_`` and ``classes_``. ``labels`` is None if y is continuous."""
        classes = np.array([] if labels is None else labels.tolist())
        if self.target_type != "auto":
            self.target_type_ = self.target_type
        elif labels is None:
            self.target_type_ = "continuous"
        else:
            # Each class is repeated, because scikit-learn warns if most have only one sample.
            stand_in = np.resize(classes, min(n_rows, 3 * len(classes)))
            self.target_type_ = type_of_target(stand_in)

        is_continuous = self.target_type_ == "continuous"
        if is_continuous:
            is_valid = classes.dtype.kind in "biuf"
            needed = "numbers"
        else:
            is_valid = labels is not None and len(classes) <= MAX_TARGET_CLASSES
            needed = f"up to {MAX_TARGET_CLASSES} classes"
        if not is_valid:
            given = "continuous values" if labels is None else f"values such as {classes.item(0)!r}"
            raise DataError(
                f"y has {given}, and TargetEncoder(target_type={self.target_type_!r}) needs "
                f"{needed}: choose another target_type"
            )
        self.classes_ = None if is_continuous else classes

    def _warn_of_uncounted(self, X: SurrogateSample) -> None:
        problems = {
            str(name): f"only its {X.counted[name].nunique():,} most frequent values were counted"
            for name, is_counted in X.is_counted.items()
            if not is_counted
        }
        warn_of_columns(
            problems,
            "TargetEncoder gives the rarest categories the overall mean, to limit its memory. A "
            "column keeps more if it has an encoder of its own, or shorter values.",
        )

    def _sum_by_category(self, X: SurrogateSample) -> list[TargetSums]:
        """Return each column's target sums for its ``categories_``, and then for all other values.

        scikit-learn before 1.10 counts values outside user-specified ``categories`` as the first.
        """
        codes, _ = self._transform(X.counted, **_OPTIONS)
        return self._pool_targets(X, codes)

    def _pool_targets(self, X: SurrogateSample, codes: NDArray[np.intp]) -> list[TargetSums]:
        """Regroup each column's target sums from its distinct values to its fitted categories.

        ``codes[i, j]`` is the category of the i-th counted value of column j, or -1 if it has none.
        An extra, last category gets such values, and those that were too rare to be counted.
        """
        pooled = []
        for name, column_codes, categories in zip(
            X.columns, codes.T, self.categories_, strict=True
        ):
            unknown = len(categories)
            of_counted = np.where(column_codes < 0, unknown, column_codes)
            destinations = np.append(of_counted, [unknown])  # Uncounted values' sums come last.
            pooled.append(X.targets[name].pool(destinations, unknown + 1))
        return pooled

    @property
    def _encoded_labels(self) -> list[object]:
        """The classes whose rates encode a column, one per feature; [None] for a regression."""
        if self.classes_ is None:
            return [None]
        if self.target_type_ != "binary":
            return list(self.classes_)
        if len(self.classes_) > 1:
            return [self.classes_[-1]]
        return [np.nan]  # A lone class is the negative one. No label equals NaN, so the rate is 0.

    def _set_encodings(self, sums: Sequence[TargetSums], fold: int | None, n_folds: int) -> Self:
        """Compute the encodings and the target mean from all samples outside ``fold``."""
        groups = select_training_groups(fold, n_folds)
        labels = self._encoded_labels
        # Any column and label will do for counting rows.
        has_training_rows = sums[0].compute_moments(labels[0], groups).weight.any()
        if not has_training_rows:
            n_rows = int(sums[0].compute_moments(labels[0]).weight.sum())
            raise DataError(
                f"X has {n_rows} rows, too few for the {n_folds} folds of TargetEncoder: "
                "give it more rows, or call fit and then transform"
            )

        self.encodings_ = []
        target_means = []
        for column_sums in sums:
            for label in labels:
                moments = column_sums.compute_moments(label, groups)
                encoding, target_mean = shrink_means(moments, self.smooth)
                self.encodings_.append(encoding[:-1])  # The last entry is for unknown values.
                target_means.append(target_mean)
        mean_by_label = np.array(target_means[: len(labels)])  # All columns have the same.
        self.target_mean_ = mean_by_label if self.target_type_ == "multiclass" else mean_by_label[0]
        return self

    def _fit_transform_table(self, table: LazyInput, y: object, **options: object) -> Any:
        """Fit, and lazily encode each row with the target means of the other folds."""
        reject_options(self, options)
        n_folds = self._count_folds()
        y = self._get_target(table, y)
        table, surrogate = self._learn(table, y)
        self._fit_surrogate(surrogate)
        if self.classes_ is not None:
            _warn_of_small_class(surrogate, n_folds)

        sums = self._sum_by_category(surrogate)
        fold_means = _stack_encodings(
            [copy(self)._set_encodings(sums, fold, n_folds) for fold in range(n_folds)]
        )
        table = table.as_frame()
        grouped = replace(table, frame=with_random_groups(table.frame, y, table.lengths or ()))
        converter = partial(_cross_fit, CategoryLocator(self), fold_means)
        return grouped.map(converter, self._empty_output(np.float64), self._names_out)

    def _count_folds(self) -> int:
        """Return the number of folds that `cv` asks for, and refuse what lazy data cannot do."""
        # In scikit-learn, the default of both parameters is the string "deprecated".
        if self.shuffle != "deprecated" or self.random_state != "deprecated":
            warn_at_call_site(
                "`TargetEncoder.shuffle` and `TargetEncoder.random_state` are deprecated in "
                "scikit-learn, and have no effect on Dask data: omit them",
                FutureWarning,
            )
        cv = _DEFAULT_FOLDS if self.cv is None else self.cv
        n_folds = cv.n_splits if isinstance(cv, KFold | StratifiedKFold) and cv.shuffle else cv
        if not (isinstance(n_folds, int | np.integer) and 2 <= n_folds <= N_GROUPS):
            raise IncompatibleError(
                f"TargetEncoder(cv={self.cv!r}) is only supported for in-memory data: for Dask "
                f"data, pass a number of folds from 2 to {N_GROUPS}"
            )
        return int(n_folds)

    def _transform_rows(self, X: object, **options: Any) -> Any:
        """Encode each distinct value once, and then copy the results to the rows that have it."""
        distinct, inverse = self._distinct_rows(X)
        encoded = np.asarray(super()._transform_rows(distinct))
        # `_sources` has the input column of each output, of which there may be one per class.
        return np.take_along_axis(encoded, inverse[:, self._sources], axis=0)

    def _make_transform(self, dtype: DTypeLike) -> Callable[[Any], Any]:
        only_fold = 0
        return partial(_encode, CategoryLocator(self), _stack_encodings([self]), only_fold)

    def _empty_output(self, dtype: DTypeLike) -> Any:
        return np.empty((0, len(self._sources)))

    @property
    def _sources(self) -> list[int]:
        outputs_per_column = len(self.encodings_) // self.n_features_in_  # one for each label
        return [j for j in range(self.n_features_in_) for _ in range(outputs_per_column)]


def _warn_of_small_class(surrogate: SurrogateSample, n_folds: int) -> None:
    # The target sums of any column give the sizes of the classes.
    class_sizes = surrogate.targets[surrogate.columns[0]].count_labels()
    fewest = int(class_sizes.min())
    are_all_classes_small = class_sizes.max() < n_folds
    if fewest < n_folds and not are_all_classes_small:
        warn_at_call_site(
            f"The least populated class in y has only {fewest} members, which is less than "
            f"n_splits={n_folds}. If y is continuous, pass target_type='continuous'.",
            DataWarning,
        )


def _stack_encodings(encoders: Sequence[TargetEncoder]) -> list[Array]:
    """Combine the encoders of all folds into lookup tables, ``tables[output][fold, category]``.

    The last entry of each row is the fold's target mean, which unknown categories get.
    """
    target_means = np.array([np.ravel(encoder.target_mean_) for encoder in encoders])
    n_labels = target_means.shape[1]
    tables = []
    for output in range(len(encoders[0].encodings_)):
        encodings = np.stack([encoder.encodings_[output] for encoder in encoders])
        label = output % n_labels  # Each input column has one output per label.
        tables.append(np.column_stack([encodings, target_means[:, label]]))
    return tables


def _encode(
    locator: CategoryLocator, tables: Sequence[Array], folds: NDArray[np.int64] | int, X: Any
) -> Array:
    """Replace each category in X by its target mean, ``tables[output][fold, category]``.

    ``folds`` has each sample's fold, or one fold for all. An unknown category has the position -1,
    which selects the fold's overall mean.
    """
    positions = locator.locate(X)
    outputs_per_column = len(tables) // len(positions)
    encoded = np.empty((len(X), len(tables)))
    for output, table in enumerate(tables):
        input_column = output // outputs_per_column
        encoded[:, output] = table[folds, positions[input_column]]
    return encoded


def _cross_fit(locator: CategoryLocator, tables: Sequence[Array], part: pd.DataFrame) -> Array:
    """Encode each row of a partition with the encodings that were fitted without its fold."""
    n_folds = len(tables[0])
    folds = part[GROUP_COLUMN].to_numpy() % n_folds  # as in `select_training_groups`
    return _encode(locator, tables, folds, part.drop(columns=GROUP_COLUMN))

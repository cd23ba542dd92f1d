"""Checks of what `TableVectorizer` could not know about the model behind it.

They go by the names of the features, which our scalers and imputer pass on. A step that drops the
names, such as PCA or a scaler of scikit-learn, switches them off, except for `summary()`.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from numbers import Real
from typing import NamedTuple

from sklearn.exceptions import NotFittedError

from dask_dml._partitions.values.parse_warnings import warn_of_columns
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.objects import shorten_reprs
from dask_dml._utils.pipelines import list_running_steps, walk_steps
from dask_dml.errors import DataError, PerformanceWarning

# Such as "ad: target mean" for linear models, and "ad.weighted_share_of_late" for trees.
_TARGET_MEAN = re.compile(
    r"(?P<column>.+?)(: |\.)(?P<weighted>weighted[ _])?"
    r"((?P<mean>target[ _]mean)([ _]of[ _]words)?|share[ _]of[ _].+)"
)
_ONE_HOT = re.compile(r"([^=]*[^<>!=])=[^=]")


class TargetMeanFeature(NamedTuple):
    column: str
    is_weighted: bool
    is_share: bool  # of one among several classes


def list_target_means(names: Iterable[str]) -> list[TargetMeanFeature]:
    """Describe those of the features that are target means."""
    # The pattern alone would take seconds for a large vocabulary.
    candidates = (name for name in names if "target" in name or "share" in name)
    counts = Counter(
        TargetMeanFeature(match["column"], bool(match["weighted"]), is_share=not match["mean"])
        for match in filter(None, map(_TARGET_MEAN.fullmatch, candidates))
    )
    # A lone "customer.share_of_wallet" is not ours, since two classes have a target mean instead.
    return [feature for feature, count in counts.items() if count > 2 or not feature.is_share]


def list_hidden_target_means(has_names: bool) -> list[str]:
    """List the columns with target means in the running pipeline that a model's names do not show.

    `TargetEncoder` keeps the names of its columns, and other steps may drop all names.
    """
    columns: list[str] = []
    for outer_step in list_running_steps()[:-1]:
        for step in walk_steps(outer_step):
            if hasattr(step, "target_mean_"):
                unnamed = (f"x{j}" for j in range(step.n_features_in_))
                columns.extend(getattr(step, "feature_names_in_", unnamed))
            elif not has_names and type(step).__name__ == "TableVectorizer":
                with suppress(NotFittedError):  # It may come after the step that fits this model.
                    features = list_target_means(step.get_feature_names_out())
                    columns.extend(feature.column for feature in features)
    return columns


def list_averaged_columns(model: object) -> list[str]:
    """List the columns whose target means a fitted model uses, which void its intervals."""
    features = list_target_means(getattr(model, "feature_names_in_", ()))
    hidden = getattr(model, "_hidden_target_means", ())
    return sorted({*hidden, *(feature.column for feature in features)})


def check_target_means(names: Sequence[str], sample_weight: object, n_classes: int) -> None:
    """Refuse target means of class numbers, and warn of those that ignore the model's weights."""
    features = list_target_means(names)
    if not isinstance(sample_weight, Real | None):
        unweighted = (feature.column for feature in features if not feature.is_weighted)
        warn_of_columns(
            dict.fromkeys(unweighted, "its target means ignore the weights"),
            "The model has a sample_weight that TableVectorizer did not get. Pass it to both, as "
            "in pipeline.fit(X, y, tablevectorizer__sample_weight=w, ...).",
        )
    averaged = [feature.column for feature in features if not feature.is_share]
    if n_classes > 2 and averaged:
        raise DataError(
            f"the target means of {shorten_reprs(averaged)} are averages of class numbers, since "
            f"TableVectorizer took the {n_classes} classes for a continuous target: use "
            "TableVectorizer(target_type='multiclass')"
        )


def check_features_for_trees(names: Sequence[str]) -> None:
    """Warn if trees get the one-hot features that are meant for linear models."""
    sizes = Counter(match[1] for match in filter(None, map(_ONE_HOT.match, names)))
    for column, size in sizes.most_common(1):
        if size > 2:
            warn_at_call_site(
                f"the trees get {size:,} one-hot features for {column!r}, which is slower and less "
                "accurate than one categorical feature: use TableVectorizer(for_trees=True)",
                PerformanceWarning,
            )

"""Checks of what `TableVectorizer` could not know about the model behind it, by the origins."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from numbers import Real

from sklearn.base import BaseEstimator

from dask_dml._data.values.origins import FeatureOrigin, get_learned_record, parse_origins
from dask_dml._data.values.parse_warnings import warn_of_columns
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.objects import shorten_reprs
from dask_dml._utils.pipelines import list_running_steps, walk_steps
from dask_dml.errors import DataError, IncompatibleError, PerformanceWarning


def list_averaged_columns(origins: Sequence[FeatureOrigin]) -> list[str]:
    """List the columns whose target means a model may be getting, which void its intervals.

    PCA and the steps of other libraries may drop the names, so the running pipeline is asked too.
    """
    columns = {origin.columns[0] for origin in origins if origin.is_target_mean}
    return sorted(columns.union(list_steps_means(list_running_steps()[:-1], bool(origins))))


def list_steps_means(steps: Iterable[BaseEstimator], has_origins: bool = False) -> Iterator[str]:
    """Yield the columns of which fitted steps make target means, unless origins have told them."""
    for step in chain.from_iterable(map(walk_steps, steps)):
        if hasattr(step, "target_mean_"):
            unnamed = (f"x{j}" for j in range(step.n_features_in_))
            yield from getattr(step, "feature_names_in_", unnamed)
        elif not has_origins:
            origins = parse_origins(get_learned_record(step)).values()
            yield from (origin.columns[0] for origin in origins if origin.is_target_mean)


def check_target_means(
    origins: Sequence[FeatureOrigin], sample_weight: object, n_classes: int
) -> None:
    """Refuse target means of class numbers, and warn of those that ignore the model's weights."""
    features = [origin for origin in origins if origin.is_target_mean]
    if not isinstance(sample_weight, Real | None):
        unweighted = (feature.columns[0] for feature in features if not feature.is_weighted)
        warn_of_columns(
            dict.fromkeys(unweighted, "its target means ignore the weights"),
            "The model has a sample_weight that TableVectorizer did not get. Pass it to both, as "
            "in pipeline.fit(X, y, tablevectorizer__sample_weight=w, ...).",
        )
    averaged = list({feature.columns[0]: None for feature in features if feature.role == "mean"})
    if n_classes > 2 and averaged:
        raise DataError(
            f"the target means of {shorten_reprs(averaged)} are averages of class numbers, since "
            f"TableVectorizer took the {n_classes} classes for a continuous target: use "
            "TableVectorizer(target_type='multiclass')"
        )


def recover_record() -> str:
    """Return the record of the running pipeline's last vectorizer, for features that lost it."""
    return next(filter(None, map(get_learned_record, list_running_steps()[-2::-1])), "")


def check_holdout_has_arrived(origins: Sequence[FeatureOrigin]) -> None:
    """Raise IncompatibleError if a step has dropped what says which rows to validate on."""
    n_arrived = sum(origin.chooses_validation for origin in origins)
    for step in filter(get_learned_record, list_running_steps()[:-1]):
        made = parse_origins(get_learned_record(step))
        needed = [name for name, origin in made.items() if origin.chooses_validation]
        if n_arrived < len(needed) and (step.groups, step.time) != (None, None):
            raise IncompatibleError(
                f"early stopping by groups or time needs the features {needed}, but a step after "
                "TableVectorizer has dropped them or their names: have it keep them, with "
                "set_output(transform='pandas'), or leave that step out"
            )


def check_features_for_trees(origins: Sequence[FeatureOrigin]) -> None:
    """Warn if trees get the one-hot features that are meant for linear models."""
    sizes = Counter(origin.columns[0] for origin in origins if origin.role == "one-hot")
    for column, size in sizes.most_common(1):
        if size > 2:
            warn_at_call_site(
                f"the trees get {size:,} one-hot features for {column!r}, which is slower and less "
                "accurate than one categorical feature: use TableVectorizer(for_trees=True)",
                PerformanceWarning,
            )

"""The record of where each feature comes from, which travels with a transformer's output.

It is JSON, since pandas copies ``attrs`` in most operations, and writes them to Parquet. Containers
other than DataFrames have it as an attribute. Steps of other libraries may drop it.

A pipeline hands on only the features, but trees must know the validation rows, the features that
would evade a constraint, and whether a warm start is safe. If the record is lost,
`encoded_features` asks the running pipeline.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Literal, NamedTuple

ATTRIBUTE = "dask_dml.origins"

Role = Literal["value", "one-hot", "mean", "share", "time", "holdout"]


class FeatureOrigin(NamedTuple):
    """What a model must know about a feature, and cannot tell from its values.

    - ``columns``: the raw columns that it is computed from.
    - ``role``: "mean" is a target mean, and "share" that of one among several classes. "time" puts
      the rows in the order of time. "holdout" only chooses the validation rows, by their groups.
    - ``is_weighted``: whether a target mean has respected the weights.
    - ``version``: changes with what was learned about the feature, such as the means.
    - ``is_new``: whether that was learned in the very call that made these rows.
    """

    columns: tuple[str, ...]
    role: Role = "value"
    is_weighted: bool = False
    version: int = 0
    is_new: bool = False

    @property
    def is_target_mean(self) -> bool:
        return self.role in ("mean", "share")

    @property
    def chooses_validation(self) -> bool:
        return self.role in ("time", "holdout")


def format_origins(origins: Mapping[str, FeatureOrigin]) -> str:
    """Return the record of some features, by their names."""
    return json.dumps(origins)


@lru_cache(maxsize=8)
def parse_origins(record: str) -> Mapping[str, FeatureOrigin]:
    """Reverse `format_origins`. The record may be "", or name features that have been dropped."""
    return {
        name: FeatureOrigin(tuple(columns), *others[: len(FeatureOrigin._fields) - 1])
        for name, (columns, *others) in json.loads(record or "{}").items()
    }


def mark_as_new(record: str) -> str:
    """Return a record whose origins all have ``is_new``."""
    origins = parse_origins(record).items()
    return format_origins({name: origin._replace(is_new=True) for name, origin in origins})


def get_record(features: object) -> str:
    """Return the record that some features carry, or ""."""
    return str(_get_attributes(features).get(ATTRIBUTE, ""))


def get_learned_record(step: object) -> str:
    """Return the record that a fitted `TableVectorizer` gives its features, and otherwise ""."""
    return str(getattr(getattr(step, "_encoder", None), "origins", ""))


def attach_record(features: object, record: str) -> None:
    """Let a transformer's output carry a record, unless it is a bare array."""
    if record:
        _get_attributes(features)[ATTRIBUTE] = record


def _get_attributes(features: object) -> dict[str, Any]:
    frame = getattr(features, "_meta", features) if hasattr(type(features), "expr") else features
    if hasattr(type(frame), "attrs") and hasattr(type(frame), "iloc"):
        return frame.attrs  # type: ignore[attr-defined, no-any-return]
    return getattr(features, "__dict__", {})

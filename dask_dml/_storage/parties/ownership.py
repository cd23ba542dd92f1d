"""Which party holds which features of a vertical model, and the model's per-party slices."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from dask_dml._partitions.collections.base_dataset import BaseDataset
from dask_dml._partitions.collections.raw_columns import RawColumns
from dask_dml._utils.objects import join_reprs
from dask_dml._utils.serialization import Encoded, decode
from dask_dml.errors import DataError, IncompatibleError, StoreFormatError

SLICE = "model-slice"
# When a federated model is saved per party, every party gets these entries of the model's state,
# plus its own coefficients and feature names. All other entries go only to the party that holds the
# target. That includes the hyperparameters, since `class_weight`, for example, reveals the classes.
_SHARED = ("estimator", "environment", "n_features", "ownership")


@dataclass(frozen=True)
class Ownership:
    """Records which party holds which features of a model."""

    fit: str  # unique ID of the fit
    # The half-open column range (start, stop) of each party, in column order.
    columns: Mapping[str, tuple[int, int]]
    # The party that holds the target. Only it receives the intercept, classes and hyperparameters.
    target: str
    # For each party of a further region, the party of the first that holds the same columns.
    counterparts: Mapping[str, str] = field(default_factory=dict)

    @property
    def all_columns(self) -> dict[str, tuple[int, int]]:
        """The column ranges of the parties of all regions."""
        further = {name: self.columns[first] for name, first in self.counterparts.items()}
        return {**self.columns, **further}

    def describe(self, owner: str) -> str:
        """Describe a party and its columns for an error message."""
        return f"party {owner!r}, {_describe_columns(*self.columns[owner])}"

    def check_columns(self, dataset: BaseDataset) -> None:
        """Raise DataError unless each party holds the same range of columns as during the fit.

        Default feature names would match even if the parties were in a different order. A party
        whose name the fit did not know is not checked.
        """
        for party, columns in dataset._party_columns.items():
            fitted = self.all_columns.get(party, columns)  # (start, stop)
            # Empty ranges are equal, so a party without columns may be anywhere in the list.
            if range(*fitted) != range(*columns):
                raise DataError(
                    f"party {party!r} has {_describe_columns(*columns)} of "
                    f"{dataset.url}, and had {_describe_columns(*fitted).removeprefix('columns ')} "
                    "in the fit: open the stores in the order of the fit"
                )


def _describe_columns(start: int, stop: int) -> str:
    return f"columns {start} to {stop - 1}" if stop > start else "no columns"


def slice_of(model: dict[str, Any], owner: str) -> dict[str, Any]:
    """Return the part (*slice*) of a model's saved state that one party may keep.

    A slice contains the party's coefficients and feature names. Other entries, such as the
    intercept, are None unless the party holds the target or the entry is listed in `_SHARED`.
    """
    ownership = model["ownership"]
    column_ranges = {} if ownership is None else ownership.all_columns
    if owner not in column_ranges:
        description = (
            f"columns of {join_reprs(column_ranges)}" if column_ranges else "no parties' columns"
        )
        raise IncompatibleError(
            f"{model['estimator']}.save(owner={owner!r}): the fit had {description}; name one "
            "of those parties, or leave owner out to save the whole model"
        )
    start, stop = column_ranges[owner]
    owner = ownership.counterparts.get(owner, owner)
    names = model["feature_names"]
    holds_target = owner == ownership.target
    visible = {
        key: value if holds_target or key in _SHARED else None for key, value in model.items()
    }
    if (raw := model.get("raw_columns")) is not None:
        spans = raw.locate_features().items()
        own = [name for name, span in spans if start <= span.start < stop]
        visible["raw_columns"] = raw.select(own)
    return visible | {
        "kind": SLICE,
        "owner": owner,
        "coef": np.ascontiguousarray(model["coef"][..., start:stop]),
        "feature_names": None if names is None else names[start:stop],
    }


def join_slices(
    slices: Sequence[tuple[str, Encoded]], get_class: Callable[[str], Callable[..., Any]]
) -> dict[str, Any]:
    """Reassemble a model that was saved per party, given (URL, content) pairs in any order."""
    ownership, by_party = _decode_slices(slices, get_class)
    in_order = [by_party[owner] for owner in ownership.columns]
    # Only the slice of the party with the target has the other entries, such as the intercept.
    whole = by_party[ownership.target] | {"owner": None}
    if whole["feature_names"] is not None:
        whole["feature_names"] = [name for part in in_order for name in part["feature_names"]]
    if "raw_columns" in whole:
        whole["raw_columns"] = RawColumns.side_by_side([part["raw_columns"] for part in in_order])
    return whole | {"coef": np.concatenate([part["coef"] for part in in_order], axis=-1)}


def _decode_slices(
    slices: Sequence[tuple[str, Encoded]], get_class: Callable[[str], Callable[..., Any]]
) -> tuple[Ownership, dict[str, dict[str, Any]]]:
    """Decode the slices by party, and check that there is exactly one for each party of a fit."""
    by_party: dict[str, dict[str, Any]] = {}
    urls: dict[str, str] = {}
    ownership: Ownership | None = None
    for url, encoded in slices:
        if encoded.data["kind"] != SLICE:
            raise IncompatibleError(
                f"{url} holds a whole model, and not the slice of a party: load it alone, with "
                f"load_model({url!r})"
            )
        part = decode(encoded, get_class)
        owner = part["owner"]
        if ownership is None:
            ownership = part["ownership"]
        elif part["ownership"] != ownership:
            first_url, _ = slices[0]
            raise IncompatibleError(
                f"{first_url} and {url} hold slices of different fits, {ownership.fit} and "
                f"{part['ownership'].fit}: give slices that were saved after the same fit"
            )
        if owner in by_party:
            raise IncompatibleError(
                f"{urls[owner]} and {url} both hold the slice of "
                f"{ownership.describe(owner)}: give each slice once"
            )
        start, stop = ownership.columns[owner]
        width = part["coef"].shape[-1]
        if width != stop - start:
            raise StoreFormatError(
                f"{url} has coefficients for {width} columns, but {ownership.describe(owner)}, "
                f"needs {stop - start}: the store was changed; save the model again"
            )
        by_party[owner] = part
        urls[owner] = url

    if ownership is None:
        raise IncompatibleError(
            "load_model([]) has nothing to load: give the slices of all parties"
        )
    missing = [ownership.describe(owner) for owner in ownership.columns if owner not in by_party]
    if missing:
        raise IncompatibleError(
            f"the slice of {', and that of '.join(missing)}, is missing: give load_model the "
            f"slices of {join_reprs(ownership.columns)}"
        )
    return ownership, by_party

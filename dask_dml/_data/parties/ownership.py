"""Which party holds which features of a vertical model, and the model's per-party slices."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from dask_dml._data.collections.base_dataset import BaseDataset, Lookalike
from dask_dml._data.collections.raw_columns import RawColumns
from dask_dml._utils.objects import join_reprs, shorten_reprs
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
    # For each party whose store has a `Lookalike`, the words that only its own location had.
    store_words: Mapping[str, Sequence[str]] = field(default_factory=dict)

    @property
    def all_columns(self) -> dict[str, tuple[int, int]]:
        """The column ranges of the parties of all regions."""
        further = {name: self.columns[first] for name, first in self.counterparts.items()}
        return {**self.columns, **further}

    def describe(self, owner: str) -> str:
        """Describe a party and its columns for an error message."""
        return f"party {owner!r}, {_describe_columns(*self.columns[owner])}"

    def check_presence(self, dataset: BaseDataset, n_fitted: int) -> None:
        """Raise DataError if a dataset has fewer raw columns than the fit, and lacks a party."""
        present = {self.counterparts.get(name, name) for name in dataset._party_columns}
        with_columns = [name for name, (start, stop) in self.columns.items() if stop > start]
        absent = [name for name in with_columns if name not in present]
        n_found = len(dataset._raw_columns.names)
        if absent and n_found < n_fitted:
            raise DataError(
                f"{dataset.url} has {n_found} of the {n_fitted} columns of the fit, and is not "
                f"joined with a store of {join_reprs(absent)}: join the stores of "
                f"{join_reprs(with_columns)} by id, or pass a table that has all columns"
            )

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
        for lookalikes in dataset._group_lookalikes():
            self._check_order(lookalikes, has_owners=dataset.parties is not None)

    def _check_order(self, stores: Sequence[Lookalike], has_owners: bool) -> None:
        """Refuse stores that are evidently swapped, or that nothing tells apart."""
        unrecognized = []
        for store in stores:
            parties = [
                party
                for party in self.all_columns
                if store.words & {party, *self.store_words.get(party, ())}
            ]
            if not parties and store.is_only_one_with_target and self.target in self.store_words:
                parties = [self.target]
            if len(parties) != 1 and has_owners and store.party in self.all_columns:
                parties = [store.party]
            spans = {self.all_columns[party] for party in parties}
            if len(spans) != 1:
                unrecognized.append(store.party)
            elif store.columns not in spans:
                raise DataError(
                    f"{store.url} has {_describe_columns(*store.columns)}, but seems to be a store "
                    f"of {self.describe(parties[0])}: open the stores in the order of the fit, or "
                    "write them with feature_names"
                )
        if len(unrecognized) > 1:
            raise DataError(
                f"the stores of {shorten_reprs(unrecognized, 50)} have equally many unnamed "
                "columns, so nothing shows that they are in the order of the fit, "
                f"{join_reprs(self.columns)}: put these names in their paths, or pass them as "
                "owners=[...], or write all stores with feature_names and fit again"
            )


def _describe_columns(start: int, stop: int) -> str:
    return f"columns {start} to {stop - 1}" if stop > start else "no columns"


class Slicing:
    """Divides the saved state of a linear model among parties. Other models have subclasses."""

    @staticmethod
    def select(model: dict[str, Any], owner: str) -> dict[str, Any]:
        """Return the entries of a slice that describe the party's own features."""
        start, stop = model["ownership"].columns[owner]
        names = model["feature_names"]
        own = {
            "coef": np.ascontiguousarray(model["coef"][..., start:stop]),
            "feature_names": None if names is None else names[start:stop],
        }
        if (raw := model.get("raw_columns")) is not None:
            spans = raw.locate_features().items()
            own_names = [name for name, span in spans if start <= span.start < stop]
            own["raw_columns"] = raw.select(own_names)
        return own

    @staticmethod
    def join(whole: dict[str, Any], slices: Mapping[str, dict[str, Any]]) -> dict[str, Any]:
        """Undo `select`. ``whole`` is the target's slice, and ``slices`` has all by their URLs."""
        ownership = whole["ownership"]
        for url, part in slices.items():
            start, stop = ownership.columns[part["owner"]]
            width = part["coef"].shape[-1]
            if width != stop - start:
                raise StoreFormatError(
                    f"{url} has coefficients for {width} columns, but "
                    f"{ownership.describe(part['owner'])}, needs {stop - start}: the store was "
                    "changed; save the model again"
                )
        parts = slices.values()
        joined: dict[str, Any] = {"coef": np.concatenate([part["coef"] for part in parts], axis=-1)}
        if whole["feature_names"] is not None:
            joined["feature_names"] = [name for part in parts for name in part["feature_names"]]
        if "raw_columns" in whole:
            joined["raw_columns"] = RawColumns.side_by_side([part["raw_columns"] for part in parts])
        return joined


def slice_of(model: dict[str, Any], owner: str, slicing: type[Slicing]) -> dict[str, Any]:
    """Return the part (*slice*) of a model's saved state that one party may keep.

    A slice contains what ``slicing`` selects for the party. Other entries, such as the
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
    owner = ownership.counterparts.get(owner, owner)
    holds_target = owner == ownership.target
    visible = {
        key: value if holds_target or key in _SHARED else None for key, value in model.items()
    }
    return visible | {"kind": SLICE, "owner": owner} | slicing.select(model, owner)


def join_slices(
    slices: Sequence[tuple[str, Encoded]],
    get_class: Callable[[str], Callable[..., Any]],
    get_slicing: Callable[[str], type[Slicing]],
) -> dict[str, Any]:
    """Reassemble a model that was saved per party, given (URL, content) pairs in any order.

    ``get_slicing`` takes the name of the estimator.
    """
    ownership, by_url = _decode_slices(slices, get_class)
    # Only the slice of the party with the target has the other entries, such as the intercept.
    whole = next(part for part in by_url.values() if part["owner"] == ownership.target)
    return whole | {"owner": None} | get_slicing(whole["estimator"]).join(whole, by_url)


def _decode_slices(
    slices: Sequence[tuple[str, Encoded]], get_class: Callable[[str], Callable[..., Any]]
) -> tuple[Ownership, dict[str, dict[str, Any]]]:
    """Decode exactly one slice for each party of a fit. Return them by URL, in column order."""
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
    return ownership, {urls[owner]: by_party[owner] for owner in ownership.columns}

"""Divides saved trees among the parties that hold their features."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.collections.raw_columns import RawColumns
from dask_dml._data.parties.ownership import Slicing
from dask_dml._utils.objects import without_keys
from dask_dml.ensemble._predictor import Trees
from dask_dml.errors import IncompatibleError


class TreeSlicing(Slicing):
    """A party gets its thresholds and splits. That of the target also gets the shapes and leaves.

    A slice has zeros in place of the other parties' entries, so that a sum restores each array.
    """

    @staticmethod
    def select(model: dict[str, Any], owner: str) -> dict[str, Any]:
        ownership = model["ownership"]
        if "party_features" not in model:
            raise IncompatibleError(
                f"{model['estimator']}.save(owner={owner!r}): the fit pooled the parties' columns; "
                "open the stores with owners=, or leave owner out to save the whole model"
            )
        features = model["party_features"][list(ownership.columns).index(owner)]
        bins = model["bins"]
        trees = Trees(**model["trees"])
        is_own_feature = np.isin(bins["columns"], features)
        is_own_edge = np.repeat(is_own_feature, np.diff(bins["starts"]))
        own_splits = _keep_splits(trees, is_own_feature)
        names = model["feature_names"]
        own = {
            "own_features": features,
            "feature_names": None if names is None else [names[j] for j in features],
            "categories": {j: each for j, each in model["categories"].items() if j in features},
            "own_edges": np.where(is_own_edge, bins["edges"], 0.0),
            "own_columns": own_splits.columns,
            "own_words": own_splits.words,
        }
        if (raw := model.get("raw_columns")) is not None:
            own["raw_columns"] = raw.select([raw.names[j] for j in features])
        if owner == ownership.target:
            own["bins"] = without_keys(bins, ["edges"])
            own["trees"] = without_keys(model["trees"], ["columns", "words"])
        return own

    @staticmethod
    def join(whole: dict[str, Any], slices: Mapping[str, dict[str, Any]]) -> dict[str, Any]:
        parts = slices.values()

        def add(key: str) -> Any:
            return sum(part[key] for part in parts)

        joined: dict[str, Any] = {
            "bins": whole["bins"] | {"edges": add("own_edges")},
            "trees": whole["trees"] | {"columns": add("own_columns"), "words": add("own_words")},
            "categories": dict(
                sorted(item for part in parts for item in part["categories"].items())
            ),
        }
        if whole["feature_names"] is not None:
            names = [name for part in parts for name in part["feature_names"]]
            order = np.argsort(np.concatenate(whole["party_features"]))
            joined["feature_names"] = [names[j] for j in order]
        if "raw_columns" in whole:
            columns = RawColumns.side_by_side([part["raw_columns"] for part in parts])
            joined["raw_columns"] = columns.with_codes()
        return joined


def _keep_splits(trees: Trees, is_kept_feature: NDArray[np.bool_]) -> Trees:
    """Return the trees with zeros for the column and the bitset of each split on other features."""
    is_kept_node = is_kept_feature[trees.columns]
    bitset_starts, nodes = np.unique(trees.rules.astype(np.int64), return_index=True)
    bitset_lengths = np.diff(bitset_starts, append=len(trees.words))
    is_kept_word = np.repeat(is_kept_node[nodes], bitset_lengths)
    return replace(trees, columns=trees.columns * is_kept_node, words=trees.words * is_kept_word)

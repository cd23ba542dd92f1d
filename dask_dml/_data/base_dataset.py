"""The base class of datasets, which can be imported without Zarr."""

from __future__ import annotations

from typing import NamedTuple


class Parties(NamedTuple):
    """The parties of a joined dataset, each of whose data must stay on its own workers."""

    names: tuple[str, ...]
    # For each row chunk, the party that holds its target and computes its predictions.
    by_chunk: tuple[str, ...]

    def __str__(self) -> str:
        return ", ".join(map(repr, self.names))


class BaseDataset:
    """Base class of `Dataset`, and of the subsets and joins of datasets."""

    url: str
    feature_names: list[str]
    sample_shape: tuple[int, ...]  # see `Dataset`
    owner: str | None = None  # see `Dataset`

    @property
    def parties(self) -> Parties | None:
        """The parties of a join that was opened with ``owners=``, and otherwise None."""
        return None

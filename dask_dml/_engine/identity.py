"""The identity of a fit, which tells whether saved work belongs to it.

Checkpoints, jobs and searches all use it; see `dask_dml._call.runtime.fit_identity`. A fit hashes
its blocks in the pass that summarizes them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from dask_dml._math.matrix.categorical import CategoricalBlock, codes_of
from dask_dml._utils.hashing import hash_value

_MAX_LISTED_DIFFERENCES = 5

# What determines a fit's result, in words for an error message, such as {"argument 'C'": "1.0"}.
FitIdentity = dict[str, str]


def describe_differences(identity: FitIdentity, saved: Mapping[str, str]) -> str:
    """Say which entries of a fit's identity differ in a saved one, or return ""."""
    differences = [
        f"{name} is {saved.get(name, 'absent')} there and {value} here"
        for name, value in identity.items()
        if saved.get(name) != value
    ]
    return "; ".join(differences[:_MAX_LISTED_DIFFERENCES])


@dataclass(frozen=True)
class ContentHash:
    """The hash of an array in consecutive blocks.

    It depends on the order of the rows, so the hashes of X, y and the weights tie them together.
    """

    digits: str

    @classmethod
    def of(cls, values: object) -> ContentHash:
        """Hash the array of one block."""
        block = values if isinstance(values, CategoricalBlock) else codes_of(values)
        return cls(hash_value(values if block is None else [block.numbers, block.codes]))

    def __add__(self, other: ContentHash) -> ContentHash:
        return ContentHash(hash_value([self.digits, other.digits]))

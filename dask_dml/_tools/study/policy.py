"""What a site allows beyond masked sums over all sites, and where it logs what it sends."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, get_args

Permission = Literal["histograms", "per-party", "rare-categories", "resampling"]
LOG_NAME = "study-log.jsonl"
PERMISSIONS: tuple[Permission, ...] = get_args(Permission)


@dataclass(frozen=True)
class Policy:
    """A site's options ``--allow`` and ``--min-rows``."""

    allows: frozenset[Permission] = frozenset()
    min_rows: int = 10

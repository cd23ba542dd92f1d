"""Plans a table's partitions and the labels of its rows, from its files alone."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import accumulate

from dask_dml._data.collections.file_parts import FilePartition, Part
from dask_dml._utils.batches import group_neighbors
from dask_dml._utils.storage_requests import MAX_REQUESTS

# Neighboring files are merged up to this decoded size, so that a medium table still has many tasks.
MERGED_BYTES = 4 * 2**20


def plan_partitions(
    parts: Sequence[Part], part_bytes: int | None
) -> tuple[list[FilePartition[Part]], tuple[int, ...]]:
    """Merge tiny files, and return at least one partition, and Dask's divisions of the labels.

    ``part_bytes`` limits ``decoded_bytes`` in place of `MERGED_BYTES`, if the user has chosen it.
    """
    with_rows = [part for part in parts if part.max_rows]
    if not with_rows:
        return [FilePartition(())], (0, 0)
    *first_labels, n_labels = accumulate((part.max_rows for part in with_rows), initial=0)
    labeled = [
        replace(part, first_label=label)
        for part, label in zip(with_rows, first_labels, strict=True)
    ]

    merged_bytes = part_bytes or MERGED_BYTES
    n_parts = Counter(part.file.url for part in labeled)
    min_bytes = merged_bytes / MAX_REQUESTS  # All files of a partition are requested at once.
    sizes_bytes = [
        max(part.decoded_bytes, min_bytes) if n_parts[part.file.url] == 1 else math.inf
        for part in labeled
    ]
    spans: list[slice] = list(group_neighbors(sizes_bytes, max_size=merged_bytes))
    divisions = (*(first_labels[span.start] for span in spans), n_labels - 1)
    return [FilePartition(tuple(labeled[span])) for span in spans], divisions

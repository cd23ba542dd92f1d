"""Describes the features of a table's encoders for the steps that follow; see `FeatureOrigin`."""

from __future__ import annotations

import zlib

import numpy as np

from dask_dml._data.encoding.encoders import (
    CrossFitted,
    Encoder,
    FrameEncoder,
    NumberEncoder,
    TableEncoder,
    TimeEncoder,
    VectorEncoder,
)
from dask_dml._data.values.origins import FeatureOrigin


def list_origins(table: TableEncoder, time: str | None) -> dict[str, FeatureOrigin]:
    """Return the origin of each feature by its name. ``time`` is the column that orders rows."""
    numbers = [origin for encoder in table.encoders for origin in _describe(encoder, time)]
    if table.holdout:
        numbers.append(FeatureOrigin((table.holdout.column,), "holdout"))
    code = FeatureOrigin((), "value" if isinstance(table, FrameEncoder) else "one-hot")
    origins = [*numbers, *[code] * (len(table.names) - len(numbers))]
    return {
        name: origin._replace(columns=columns or origin.columns)
        for name, origin, columns in zip(table.names, origins, table.sources, strict=True)
    }


def _describe(encoder: Encoder, time: str | None) -> list[FeatureOrigin]:
    """Describe the numeric features of an encoder, apart from their columns."""
    plain = FeatureOrigin(())
    origins = [plain._replace(version=_identify(encoder))] * len(encoder.numbers)
    if isinstance(encoder, CrossFitted) and encoder.kind != "frequency":
        statistic = encoder.table.name[len(encoder.column) :].lstrip(".: ")
        mean = origins[0]._replace(
            role="share" if len(encoder.table.features) > 1 else "mean",
            is_weighted=statistic.startswith("weighted"),
        )
        return [mean] * len(origins)
    if isinstance(encoder, TimeEncoder) and encoder.is_plain:
        origins[: len(encoder.parts)] = [plain] * len(encoder.parts)
    if encoder.column == time and getattr(encoder, "is_plain", False):
        origins[-1] = origins[-1]._replace(role="time")
    return origins


def _identify(encoder: Encoder) -> int:
    """Return a checksum of what an encoder has learned about its numbers, or 0 if nothing."""
    if isinstance(encoder, CrossFitted):
        return zlib.crc32(encoder.table.keys.tobytes() + encoder.table.values.tobytes())
    learned: object = None
    if isinstance(encoder, NumberEncoder):
        learned = encoder.offset if encoder.is_plain else [encoder.center, encoder.scale]
    elif isinstance(encoder, TimeEncoder):
        learned = [encoder.center, 1.0 if encoder.is_plain else encoder.scale]
    elif isinstance(encoder, VectorEncoder) and not encoder.is_plain:
        learned = [*encoder.centers, *encoder.scales]
    return zlib.crc32(np.array(learned, np.float64).tobytes()) if learned else 0

"""Display results as JSON."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pandas as pd


def plain_json(value: object) -> Any:
    """Convert a value to JSON-serializable types; NaN and infinity become None."""
    if isinstance(value, dict):
        return {str(name): plain_json(item) for name, item in value.items()}
    if isinstance(value, np.ndarray | np.generic):
        return plain_json(value.tolist())
    if isinstance(value, list | tuple):
        return [plain_json(item) for item in value]
    if value is pd.NaT or (isinstance(value, float) and not math.isfinite(value)):
        return None
    if isinstance(value, pd.Timestamp):
        return value.isoformat()
    return value

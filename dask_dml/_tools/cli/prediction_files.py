"""Write predictions to CSV, Parquet or NumPy files, block by block."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq

from dask_dml._data.zarr.commit import atomic_path
from dask_dml._utils.csv_text import format_csv
from dask_dml.errors import DataError


def prediction_frame(block: dict[str, Any], labels: list[str]) -> pd.DataFrame:
    """Convert the predictions for one block to a DataFrame.

    ``block`` maps column names to arrays of shape (n,). Two optional keys are special:

    - "proba": probabilities of shape (n, K), which become K columns named by ``labels``.
    - "kept": a DataFrame of the input columns chosen with --keep, which are placed first.
    """
    columns = {name: values.array for name, values in block.get("kept", {}).items()}
    columns |= {name: np.asarray(block[name]) for name in block if name not in ("kept", "proba")}
    if "proba" in block:
        columns |= dict(zip(labels, block["proba"].T, strict=True))
    return pd.DataFrame(columns)


def write_frames(path: str | Path, frames: Iterator[pd.DataFrame]) -> tuple[int, int]:
    """Write a stream of DataFrames to one file; return the numbers of rows and of escaped cells.

    The path or URL must end in .csv, .parquet or .npy. An existing file is replaced only once the
    new one is complete. A .npy file gets only the "prediction" column, with shape (n,). If there is
    no such column, it gets all columns, with shape (n, K).

    Raises DataError if text predictions are written to .npy.
    """
    lengths: list[int] = []

    def count(frame: pd.DataFrame) -> pd.DataFrame:
        lengths.append(len(frame))
        return frame

    with atomic_path(path) as temporary:
        n_escaped = WRITERS[Path(path).suffix.lower()](temporary, map(count, frames))
    return sum(lengths), n_escaped or 0


def _write_csv(path: Path, frames: Iterator[pd.DataFrame]) -> int:
    n_escaped = 0
    with path.open("w", encoding="utf-8", newline="") as file:
        for i, frame in enumerate(frames):
            text, n_formulas = format_csv(frame, header=i == 0)
            file.write(text)
            n_escaped += n_formulas
    return n_escaped


def _write_parquet(path: Path, frames: Iterator[pd.DataFrame]) -> None:
    to_table = pa.Table.from_pandas
    first = next(frames)
    # Columns with Arrow dtypes are left out of the pandas metadata in the file. pandas does not
    # need their entries, and sometimes fails to parse them.
    non_arrow = [
        name for name, dtype in first.dtypes.items() if not isinstance(dtype, pd.ArrowDtype)
    ]
    metadata = to_table(first[non_arrow], preserve_index=False).schema.metadata
    schema = to_table(first, preserve_index=False).schema.with_metadata(metadata)
    with pq.ParquetWriter(path, schema) as writer:
        for frame in chain([first], frames):
            writer.write_table(to_table(frame, schema=schema, preserve_index=False))


def _write_npy(path: Path, frames: Iterator[pd.DataFrame]) -> None:
    """Write the column "prediction" as a vector or, without it, all columns as a matrix."""
    values = np.concatenate([frame.get("prediction", frame).to_numpy() for frame in frames])
    if values.dtype.kind not in "biuf":
        raise DataError("predictions that are text cannot go to .npy: use .csv or .parquet")
    np.save(path, values)


# A format that cannot keep all text as it is returns the number of cells that it has changed.
WRITERS: dict[str, Callable[[Path, Iterator[pd.DataFrame]], int | None]] = {
    ".csv": _write_csv,
    ".parquet": _write_parquet,
    ".npy": _write_npy,
}

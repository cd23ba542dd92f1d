"""Public versions of `read_frame` and `ingest`, which report progress because they can be slow."""

from dask_dml._monitoring.stages import with_progress
from dask_dml._tables.readers.ingest import ingest
from dask_dml._tables.readers.read_frame import read_frame

__all__ = ["ingest", "read_frame"]

read_frame = with_progress(read_frame, "reading the files")
ingest = with_progress(ingest, "reading the table")

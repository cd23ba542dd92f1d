"""Public versions of `read_frame` and `ingest`, which report progress because they can be slow."""

from dask_dml._data.io import ingest as ingestion
from dask_dml._data.io import read_frame as frames
from dask_dml._monitoring.stages import with_progress

read_frame = with_progress(frames.read_frame, "reading the files")
ingest = with_progress(ingestion.ingest, "reading the table")

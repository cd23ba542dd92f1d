"""Functions that read files and frames, which may take long and so show what they do."""

from dask_dml._data.io import ingest as ingestion
from dask_dml._data.io import read_frame as frames
from dask_dml._monitoring.stages import shown

read_frame = shown(frames.read_frame, "reading the files")
ingest = shown(ingestion.ingest, "reading the table")

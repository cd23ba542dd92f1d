"""Public versions of the readers and writers, which report progress because they can be slow."""

from dask_dml._monitoring.stages import with_progress
from dask_dml._storage.zarr.write_dataset import write_dataset
from dask_dml._tables.readers.ingest import ingest
from dask_dml._tables.readers.read_frame import read_frame

__all__ = ["ingest", "read_frame", "write_dataset"]

read_frame = with_progress("reading the files")(read_frame)
ingest = with_progress("reading the table")(ingest)
write_dataset = with_progress("reading the rows")(write_dataset)

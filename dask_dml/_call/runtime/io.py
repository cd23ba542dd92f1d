"""Public versions of the readers and writers, which report progress because they can be slow."""

from dask_dml._call.monitoring.stages import with_progress
from dask_dml._data.readers.ingest import ingest
from dask_dml._data.readers.read_frame import read_frame
from dask_dml._data.zarr.write_dataset import write_dataset

__all__ = ["ingest", "read_frame", "write_dataset"]

read_frame = with_progress("reading the files")(read_frame)
ingest = with_progress("reading the table")(ingest)
write_dataset = with_progress("reading the rows")(write_dataset)

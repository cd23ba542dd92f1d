"""What a job's folder says of the process that writes to it."""

import os
from itertools import count

import psutil

from dask_dml._data.zarr.job_folder import describe_this_process, is_running


def test_a_writer_is_told_from_other_processes_with_the_same_pid():
    writer = describe_this_process()
    assert writer["pid"] == os.getpid()
    assert is_running(writer)
    assert not is_running(writer | {"began_s": psutil.Process().create_time() - 3600.0})
    unused = next(pid for pid in count(2**22 + 1) if not psutil.pid_exists(pid))
    assert not is_running(writer | {"pid": unused})
    assert is_running(writer | {"machine": "another", "pid": unused})

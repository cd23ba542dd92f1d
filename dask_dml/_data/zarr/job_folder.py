"""The layout of the folder to which a job writes; see `dask_dml._call.jobs.output`."""

from __future__ import annotations

import json
import os
import time
import uuid
from dataclasses import dataclass
from pathlib import Path
from socket import gethostname
from typing import Any

import psutil

from dask_dml._data.zarr.chunks import read_file
from dask_dml._data.zarr.locations import StoreLocation
from dask_dml._data.zarr.store import read_manifest
from dask_dml._utils.job_statuses import FINISHED, LOST, RUNNING
from dask_dml.errors import StoreFormatError

STATUS_FILE = "job.json"
LOG_FILE = "log.txt"
SCORES_FILE = "cv_results.csv"
STATE_FOLDER = "state"
MODEL_FOLDER = "model"
# A job is reported as lost if no driver has rewritten the status file for this long.
_MAX_SILENCE_S = 15.0
# Tolerance for comparing process start times, in seconds. Adjusting the system clock shifts the
# reported start time of a process.
_CLOCK_STEP_S = 600.0


@dataclass(frozen=True)
class StoredJob:
    """The content of the status file."""

    name: str
    owner: str
    status: str
    error: str
    updated_s: float  # Unix time; a driver rewrites the file every few seconds
    version: str  # of this package
    # What is fitted: see `identify_fit` and `hash_data`. The hash is "" until it is known.
    parameters: dict[str, str]
    data_hash: str
    # Who writes: a submission of the job, its n-th driver, and that driver's process.
    token: str
    attempt: int
    writer: dict[str, Any]

    @property
    def is_lost(self) -> bool:
        """Whether its scheduler has closed under it, or it has fallen silent."""
        is_silent = self.status == RUNNING and time.time() - self.updated_s > _MAX_SILENCE_S
        return self.status == LOST or is_silent


def read_stored_job(location: StoreLocation) -> StoredJob | None:
    """Return the job that writes to a location, or None if the location holds none."""
    try:
        return StoredJob(**json.loads(bytes(read_file(location.store, STATUS_FILE))))
    except (FileNotFoundError, TypeError, ValueError):
        return None


def read_log(location: StoreLocation) -> str:
    """Return the log in a job's output."""
    try:
        return bytes(read_file(location.store, LOG_FILE)).decode(errors="replace")
    except FileNotFoundError:
        return ""


def has_model(location: StoreLocation) -> bool:
    """Whether a job has written all of its model."""
    return read_manifest(location.at(MODEL_FOLDER)).get("state") == "complete"


def locate_model(location: StoreLocation) -> StoreLocation:
    """Return the model's store if a location is a job's folder, and otherwise the location.

    Raises StoreFormatError if the job is unfinished and has no model yet.
    """
    if read_manifest(location):
        return location
    job = read_stored_job(location)
    if job is None:
        return location
    if job.status != FINISHED and not has_model(location):
        when = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(job.updated_s))
        if job.is_lost:
            unless = "" if job.status == LOST else ", unless it is waiting for workers"
            raise StoreFormatError(
                f"{location.url} has no model yet: job {job.name!r} was last alive at {when}, and "
                f"is lost with its cluster{unless}. To resume it, submit it again with this output"
            )
        error = f" ({job.error})" if job.error else ""
        raise StoreFormatError(
            f"{location.url} has no model yet: at {when}, the status of job {job.name!r} was "
            f"{job.status!r}{error}. Wait for it, or submit it again to continue it"
        )
    return location.at(MODEL_FOLDER)


def describe_this_process() -> dict[str, Any]:
    """Describe this process, so that other processes can check whether it is still running."""
    return {"machine": _this_machine(), "pid": os.getpid(), "began_s": time.time()}


def _this_machine() -> str:
    """Return an identifier that is shared by all processes that can see each other's PIDs."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
        return f"{boot}-{Path('/proc/self/ns/pid').stat().st_ino}"
    except OSError:
        return f"{gethostname()}-{uuid.getnode():x}"


def is_running(writer: dict[str, Any]) -> bool:
    """Whether the process described by ``writer`` may still be running.

    ``writer`` is the dict that `describe_this_process` returned in that process. A process on
    another machine cannot be checked, and counts as running.
    """
    if writer["machine"] != _this_machine():
        return True
    try:
        process_start_s = psutil.Process(writer["pid"]).create_time()
    except psutil.NoSuchProcess:
        return False
    except psutil.AccessDenied:
        return True
    # A process that started later has merely been given the same PID.
    return process_start_s < float(writer["began_s"]) + _CLOCK_STEP_S

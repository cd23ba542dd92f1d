"""Checks that a call can run on a worker, and hands it to the job board."""

from __future__ import annotations

import getpass
import math
import os
import socket
import uuid
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import NamedTemporaryFile

import cloudpickle
from dask.typing import Key
from dask.utils import format_bytes, parse_bytes, parse_timedelta
from distributed import Client

from dask_dml._call.jobs.board import NAME, JobBoard
from dask_dml._call.jobs.call import Call, ResultParts
from dask_dml._call.jobs.handle import DisconnectedError, Job
from dask_dml._call.jobs.messages import CannotDriveError, JobSettings
from dask_dml._call.jobs.output import Output
from dask_dml._call.jobs.pickling import PickledCall, pickle_call
from dask_dml._distributed.worker_registry import WorkerRegistry
from dask_dml._engine.job_context import current_driver
from dask_dml._faults.client import SCHEDULER_ERRORS, SilentSchedulerError, import_on_scheduler
from dask_dml._faults.policy import Restriction
from dask_dml._faults.worker_demand import claim_cluster
from dask_dml._utils.compat.distributed import address_of, dumps, fetch_workers
from dask_dml._utils.config import read_setting
from dask_dml._utils.paths import as_local_path
from dask_dml._utils.version import __version__
from dask_dml.errors import ClusterError, IncompatibleError, NoWorkersError

# A job travels through the scheduler as one message, and must then fit into one worker's memory.
_MAX_CALL_BYTES = 1_000_000_000


def start_job(
    client: Client,
    call: Call,
    claim: Key,
    *,
    name: str | None = None,
    output: Output | None = None,
    max_queue_s: float = math.inf,
) -> Job:
    """Give a call to the job board, without waiting for workers; see `JobSettings`."""
    pickled = _pickle(call)
    restriction = Restriction.current()
    folders = _check_shared_folders(client, restriction, pickled.checkpoints, output)
    token = uuid.uuid4().hex
    parent = current_driver()
    settings = JobSettings(
        name=name or f"{type(call.args[0]).__name__}-{token[:8]}",
        token=token,
        owner=_name_owner(),
        parent="" if parent is None else parent.token,
        claim=claim,
        keys=pickled.keys,
        folders=folders,
        policy=call.policy,
        restriction=restriction,
        max_queue_s=max_queue_s,
        expiry_s=read_expiry_s(),
        max_state_bytes=read_setting("dml.job-state-bytes", "100 MB", parse_bytes),
        output_url="" if output is None else output.location.url,
        pickled_output=b"" if output is None else dumps(output),
    )
    job = Job(
        client,
        settings.name,
        token,
        output=None if output is None else output.location,
        call=pickled._replace(content=b""),  # The handle need not keep the large pickle.
        patience_s=call.policy.wait_for_workers_s,
    )
    _submit_to_board(client, job, pickled.content, settings)
    return job


def run_as_job(client: Client, call: Call, max_queue_s: float) -> ResultParts:
    """Run a call on a worker, and wait for its result."""
    with claim_cluster(client) as claim:
        # Creating a registry waits for workers, and checks them.
        WorkerRegistry(client, call.policy.wait_for_workers_s)
        job = start_job(client, call, claim.key, max_queue_s=max_queue_s)
        with job._withdrawn_on_error():
            result = job._collect(math.inf)
        with suppress(DisconnectedError):
            job._ask("dml_job_forget")
    assert job._call is not None  # Only a handle from `attach` lacks it.
    # The caller's generators advance, as if the call had run in this process.
    for generator, state in zip(job._call.generators, result.random_states, strict=True):
        generator.set_state(state)
    return result.shared, result.private


def _submit_to_board(client: Client, job: Job, pickled_call: bytes, settings: JobSettings) -> None:
    """Install the board and send it the job. Raise ClusterError if another job is in the way."""
    message = {"version": __version__, "call": pickled_call, "settings": dumps(settings)}
    with job._withdrawn_on_error():
        try:
            import_on_scheduler(client, JobBoard.__module__)
            while True:
                client.register_plugin(JobBoard(), name=NAME)
                conflict = job._ask("dml_job_submit", **message)
                # The board may remove itself between two requests, if its last job has just gone.
                has_reached_board = conflict is not None
                if has_reached_board:
                    break
        except (OSError, DisconnectedError, NoWorkersError, SilentSchedulerError):
            raise  # These are among the `SCHEDULER_ERRORS`, but are no refusal of jobs.
        except SCHEDULER_ERRORS as error:
            raise CannotDriveError(
                f"the scheduler at {address_of(client)} does not accept jobs ({error!r}): install "
                f"dask_dml {__version__} on it"
            ) from error
    if conflict:
        raise ClusterError(f"the cluster at {address_of(client)} {conflict}")


def read_expiry_s() -> float:
    """Return how long the cluster keeps a job that has ended."""
    return float(read_setting("dml.job-expiry", "24h", parse_timedelta))


def _name_owner() -> str:
    user = "unknown"
    with suppress(KeyError, OSError):  # A container's user may have no name.
        user = getpass.getuser()
    return f"{user}@{socket.gethostname()}"


def _pickle(call: Call) -> PickledCall:
    """Pickle a call. Raise `CannotDriveError` if that fails or the result is too large."""
    try:
        pickled = pickle_call(call, [*call.args[1:], *call.kwargs.values()])
    except IncompatibleError:
        raise  # The pickler has refused a party's data.
    except Exception as error:  # Objects that cannot be pickled raise all kinds of errors.
        culprit = _name_unpicklable_parameter(call.args[0])
        raise CannotDriveError(
            f"{culprit or 'the estimator or its data'} cannot be pickled ({error}): remove locks, "
            "open files and connections from it, and turn generators into lists"
        ) from error
    if len(pickled.content) > _MAX_CALL_BYTES:
        raise CannotDriveError(
            f"the data in this process takes {format_bytes(len(pickled.content))}, too much to "
            "send to one worker: write it to Parquet or Zarr where the workers can read it"
        )
    return pickled


def _check_shared_folders(
    client: Client, restriction: Restriction, checkpoints: Sequence[object], output: Output | None
) -> list[str]:
    """Check that the workers see the local folders of a job's checkpoints and output.

    Returns the folders that could not be checked because no worker has started yet. The driver
    checks those later.
    """
    folders = []
    for checkpoint in checkpoints:
        store = getattr(checkpoint, "store", checkpoint)  # It is a `Checkpoint` or a path.
        folders.append(_check_shared_folder(client, restriction, "checkpoint", store))
    if output is not None:
        folders.append(_check_shared_folder(client, restriction, "output", output.location.folder))
    return [folder for folder in folders if folder]


def _check_shared_folder(
    client: Client, restriction: Restriction, argument: str, store: object
) -> str:
    """Raise an error if a store is a folder of this machine that the workers do not see.

    If no worker has started, this creates the folder and returns it, for the driver to look for.
    In all other cases it returns "". ``argument`` names the store in the error message.
    """
    path = as_local_path(store) if isinstance(store, str | Path) else None
    if path is None:
        return ""
    folder = path.absolute()
    allowed_workers = [
        address
        for address, info in fetch_workers(client).items()
        if restriction.threads(address, info) > 0
    ]
    try:
        if not allowed_workers:
            folder.mkdir(parents=True, exist_ok=True)
            return str(folder)
        blind = _list_blind_workers(client, allowed_workers, folder)
    except OSError:
        return ""  # The driver will report it if it cannot write there either.
    if blind:
        raise CannotDriveError(
            f"{argument}={str(store)!r} is a folder of this machine, which worker {blind[0]} does "
            "not see: use a URL such as s3://..., or a shared file system"
        )
    return ""


def _list_blind_workers(client: Client, workers: list[str], folder: Path) -> list[str]:
    """Return the workers that do not see a new file in a folder, or its nearest existing parent."""
    existing = next(parent for parent in (folder, *folder.parents) if parent.is_dir())
    with NamedTemporaryFile(prefix=".dml-", dir=existing) as marker:
        seen = client.run(os.path.exists, marker.name, workers=workers, on_error="ignore")
    return [worker for worker, exists in seen.items() if not exists]


def _name_unpicklable_parameter(estimator: object) -> str:
    """Name the innermost parameter that cannot be pickled, or return "" if there is none."""
    parameters = estimator.get_params(deep=True) if hasattr(estimator, "get_params") else {}
    innermost_first = sorted(parameters, key=lambda name: -name.count("__"))
    for name in innermost_first:
        try:
            cloudpickle.dumps(parameters[name])
        except Exception:  # noqa: BLE001 - objects that cannot be pickled raise all kinds of errors
            return f"the estimator's {name}"
    return ""

"""Jobs that last longer than the Slurm jobs of their workers."""

from __future__ import annotations

import getpass
import os
import subprocess
import sys
from itertools import pairwise
from pathlib import Path

import pytest
from dask_jobqueue import SLURMCluster
from distributed import Client
from support import pacing
from support.clusters import wait_until
from support.daemons import list_listening_hosts, pick_free_ports, run_daemon

import dask_dml as dml

pytestmark = pytest.mark.slow

SLURM = Path(sys.prefix) / "debian" / "usr"  # where `make test-deployments` unpacks it
N_DEPARTURES = 3
QUEUE_S = 20
MAX_REPEATED_S = 30.0
PATIENCE_S = 180.0


def run(*command):
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.split()


def wait_for(condition, what):
    wait_until(condition, what, deadline_s=PATIENCE_S, interval_s=0.5)


@pytest.fixture
def slurm(tmp_path, monkeypatch):
    (plugins,) = SLURM.glob("lib/*/slurm-wlm")
    controller_port, node_port = pick_free_ports(2)
    template = Path(__file__).with_name("slurm.conf").read_text()
    settings = template.format(
        controller_port=controller_port,
        node_port=node_port,
        user=getpass.getuser(),
        plugins=plugins,
        folder=tmp_path,
    )
    (tmp_path / "slurm.conf").write_text(settings)
    monkeypatch.setenv("SLURM_CONF", str(tmp_path / "slurm.conf"))
    monkeypatch.setenv("PATH", str(SLURM / "bin"), prepend=os.pathsep)
    monkeypatch.setenv("LD_LIBRARY_PATH", f"{plugins}:{plugins.parent}", prepend=os.pathsep)
    monkeypatch.chdir(tmp_path)  # Slurm writes the output of jobs here.
    # The daemons listen on the address of the host name, which other machines may reach.
    as_localhost = {"LD_PRELOAD": "libnss_wrapper.so", "NSS_WRAPPER_HOSTNAME": "localhost"}
    controller = [SLURM / "sbin/slurmctld-wlm", "-D"]
    node = [SLURM / "sbin/slurmd-wlm", "-D", "-d", SLURM / "sbin/slurmstepd-wlm"]
    with (
        run_daemon(controller, tmp_path / "slurmctld.log", as_localhost),
        run_daemon(node, tmp_path / "slurmd.log", as_localhost),
    ):
        wait_for(lambda: run("sinfo", "--noheader", "--format=%T") == ["idle"], "Slurm is up")
        assert list_listening_hosts() == {"127.0.0.1"}
        yield
        run("scancel", "--partition=test")
        wait_for(lambda: not run("squeue", "--noheader"), "Slurm has ended its jobs")


def start_cluster(folder, walltime, worker_arguments):
    on_loopback = ["--host", "127.0.0.1", "--dashboard-address", "127.0.0.1:0"]
    return SLURMCluster(
        cores=1,
        processes=1,
        memory="2 GB",
        walltime=walltime,
        local_directory=str(folder),
        worker_extra_args=[*on_loopback, "--preload", pacing.__file__, *worker_arguments],
        scheduler_options={"host": "127.0.0.1", "dashboard_address": "127.0.0.1:0"},
    )


def list_worker_jobs(state):
    return run("squeue", "--noheader", "--name=dask-worker", f"--states={state}", "--format=%i")


def queue_other_user():
    """Queue a job that needs the whole node: later workers wait for it, and then start together."""
    run("sbatch", "--exclusive", f"--wrap=sleep {QUEUE_S}")


def outlast_generation(cluster, job):
    """Wait until two workers have come and gone, and make their successors wait in the queue."""
    wait_for(lambda: len(cluster.scheduler.workers) == 2, "two workers have started")
    queue_other_user()
    wait_for(lambda: not cluster.scheduler.workers, "the workers have left")
    assert job.status in {"queued", "running"}, job.logs()


def measure_repeated_s(earlier, later):
    """Return the time that a generation spent on rounds which the next one did again."""
    kept = [each for each in earlier if each.number < later[0].number]
    assert kept, f"all rounds from {earlier[0].number} to {earlier[-1].number} were lost"
    return earlier[-1].ended_s - kept[-1].ended_s


@pytest.mark.parametrize("has_output", [True, False], ids=["output", "no-output"])
@pytest.mark.parametrize(
    ("walltime", "worker_arguments", "faults", "final_state"),
    [
        ("00:10:00", ["--lifetime", "55s"], dml.FaultPolicy(retries=0), "COMPLETED"),
        # Slurm's SIGTERM kills the worker before its nanny can close it, so this takes retries.
        ("00:01:00", [], dml.FaultPolicy(), "TIMEOUT"),
    ],
    ids=["lifetime", "walltime"],
)
def test_boosting_outlives_three_generations_of_workers(
    slurm, boosting, pacer, tmp_path, walltime, worker_arguments, faults, final_state, has_output
):
    output = tmp_path / "output" if has_output else None
    boundaries = [0]
    with start_cluster(tmp_path, walltime, worker_arguments) as cluster, Client(cluster):
        job = boosting.submit(output, faults)
        assert job.status == "queued"
        queue_other_user()
        cluster.scale(jobs=2)
        for _ in range(N_DEPARTURES):
            outlast_generation(cluster, job)
            boundaries.append(len(pacer.read_rounds()))
        pacer.release()
        boosting.assert_undisturbed(job.result(timeout=PATIENCE_S))
        assert len(list_worker_jobs(final_state)) >= 2 * N_DEPARTURES
    if has_output:
        boosting.assert_undisturbed(dml.load_model(output))

    rounds = pacer.read_rounds()
    generations = [rounds[start:stop] for start, stop in pairwise([*boundaries, None])]
    for earlier, later in pairwise(generations):
        worked_s = earlier[-1].ended_s - earlier[0].ended_s
        waited_s = later[0].ended_s - earlier[-1].ended_s
        repeated_s = measure_repeated_s(earlier, later)
        print(f"worked {worked_s:.0f} s, waited {waited_s:.0f} s, repeated {repeated_s:.1f} s")
        assert waited_s >= QUEUE_S
        assert repeated_s <= MAX_REPEATED_S

"""Helpers for the tests of jobs."""

from __future__ import annotations

import threading
from contextlib import contextmanager, suppress

import dask
from distributed import Client, LocalCluster
from sklearn.base import BaseEstimator

import dask_dml as dml
from support.clusters import wait_until


@contextmanager
def start_threaded_cluster(n_workers):
    """Yield the client of a cluster in this process, which replaces its workers quickly."""
    options = {"processes": False, "protocol": "tcp", "host": "127.0.0.1"}
    with (
        dask.config.set({"distributed.deploy.lost-worker-timeout": "100ms"}),
        LocalCluster(n_workers=n_workers, dashboard_address=":0", **options) as cluster,
        Client(cluster) as client,
    ):
        yield client


def submit_function(function, **arguments):
    """Submit a job whose `fit` calls a function, and keeps its result as ``value_``."""

    class Caller(BaseEstimator):
        def fit(self, X, y):
            self.value_ = function()
            return self

    return dml.submit(Caller(), [[0.0]], **arguments)


def make_waiter(path):
    """Return a function that prints "waiting", and returns once a file exists."""

    def wait():
        print("waiting")
        while not path.exists():
            threading.Event().wait(0.02)

    return wait


def wait_for_line(job, text, n_times=1):
    wait_until(lambda: job.logs().count(text) >= n_times, f"the job has logged {text!r}")


def watch_until(job, condition):
    """Run a job's callbacks until a condition holds."""

    def watch():
        with suppress(TimeoutError):
            job.result(timeout=0.1)
        return condition()

    wait_until(watch, "the job has got that far")


def get_driver(client):
    """Return the worker that drives the cluster's only job."""

    def read(dask_scheduler):
        return [job.worker for job in dask_scheduler.plugins["dml-job-board"]._jobs.values()]

    (worker,) = client.run_on_scheduler(read)
    return worker


def forget_jobs(client):
    for name in dml.jobs(client)["name"]:
        dml.attach(name, client).forget()


def check_nothing_stays(client):
    """Forget all jobs, which must have ended, and wait until the cluster has no trace of them."""

    def list_remains(dask_scheduler):
        names = [*dask_scheduler.plugins, *dask_scheduler.clients]
        return [name for name in names if "dml-job" in name] + [*dask_scheduler.tasks]

    def list_threads(dask_worker):
        names = [thread.name for thread in threading.enumerate()] + [*dask_worker.extensions]
        return [name for name in names if name.startswith(("dml-driver", "dml-replicas"))]

    forget_jobs(client)
    wait_until(lambda: not client.run_on_scheduler(list_remains), "the scheduler is clean")
    wait_until(lambda: not any(client.run(list_threads).values()), "the workers are clean")

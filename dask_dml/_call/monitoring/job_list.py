"""A scheduler's jobs, as the dashboard page and Prometheus show them."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING, TypedDict, cast

from distributed import Scheduler

from dask_dml._utils.job_statuses import ENDED, STATUSES

if TYPE_CHECKING:
    from prometheus_client.core import Metric


class ShownJob(TypedDict):
    """What anyone who reaches the dashboard may see of a job. Times are None until it has run."""

    name: str
    owner: str
    status: str
    started_s: float | None
    progressed_s: float | None
    error: str


class JobList:
    """Reads the jobs from the job board, which a scheduler has only while there are any."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler

    def read(self) -> list[ShownJob]:
        """Return the jobs, oldest first."""
        list_jobs = self._scheduler.handlers.get("dml_job_list")
        if list_jobs is None:
            return []
        fields = ShownJob.__annotations__
        return [cast(ShownJob, {field: job[field] for field in fields}) for job in list_jobs()]

    def collect(self) -> Iterator[Metric]:
        """Yield the Prometheus metrics that the dashboard serves at `/metrics`."""
        from prometheus_client.core import GaugeMetricFamily

        jobs = self.read()
        counts = Counter(job["status"] for job in jobs)
        by_status = GaugeMetricFamily("dask_dml_jobs", "Number of jobs", labels=["status"])
        for status in STATUSES:
            by_status.add_metric([status], counts[status])
        yield by_status

        since_progress = GaugeMetricFamily(
            "dask_dml_job_seconds_since_progress",
            "Seconds since the last progress of a job that has started and not ended",
            labels=["name"],
        )
        for job in jobs:
            # A job that has lost its workers is queued again, and must still trigger an alert.
            if job["status"] not in ENDED and job["progressed_s"] is not None:
                since_progress.add_metric([job["name"]], time.time() - job["progressed_s"])
        yield since_progress

"""The fault monitor's record of the fits for which it watches the workers."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field, replace
from functools import reduce

import dask

from dask_dml._faults.detection.failure_detector import packaged_predictor
from dask_dml._faults.policy import FaultPolicy, Restriction
from dask_dml._transport.rendezvous import Rendezvous
from dask_dml.errors import ClusterError


@dataclass(slots=True)
class WatchedRun:
    """What a fit demands of the monitor."""

    client: str
    policy: FaultPolicy
    restriction: Restriction
    enclosing_runs: Collection[str] = ()  # the runs whose policies this one overrides
    # Maps the number of each asynchronous or peer-to-peer training phase to the `Rendezvous` that
    # keeps track of the peers taking part in it.
    rendezvous_by_phase: dict[int, Rendezvous] = field(default_factory=dict)


class WatchedRuns:
    """The running fits, by run ID. This is false while there are none."""

    def __init__(self) -> None:
        self.by_id: dict[str, WatchedRun] = {}

    def __bool__(self) -> bool:
        return bool(self.by_id)

    def require(self, run: str) -> WatchedRun:
        """Return the record of a run, or raise ClusterError if there is none."""
        if run not in self.by_id:
            watched = ", ".join(sorted(self.by_id)) or "none"
            raise ClusterError(
                f"run {run} is not watched (any more) by this scheduler, which watches: {watched}"
            )
        return self.by_id[run]

    def list_callers(self) -> set[str]:
        """Return the clients that have a run."""
        return {run.client for run in self.by_id.values()}

    def merge_policies(self) -> FaultPolicy:
        """Return the most lenient thresholds of all runs, of which there must be one."""
        runs = self.by_id
        # If one run is nested in another, only the inner one's policy counts.
        overridden = {name for run in runs.values() for name in run.enclosing_runs}
        policies = (run.policy for name, run in runs.items() if name not in overridden)
        policy = reduce(FaultPolicy.most_patient, policies)
        predictor = policy.predictor or packaged_predictor()
        is_limit_enforced = dask.config.get("distributed.worker.memory.terminate")
        return replace(policy, predictor=predictor if is_limit_enforced else None)

"""The events that a fit emits. Each function in ``callbacks`` is called with every event."""

from dask_dml._call.monitoring.progress_bar import ProgressBar
from dask_dml._engine.loop import Event, FitEnded, FitStarted, RoundEnded, RunSpec, StageStarted
from dask_dml._faults.fault_events import FaultEvent

__all__ = [
    "Event",
    "FaultEvent",
    "FitEnded",
    "FitStarted",
    "ProgressBar",
    "RoundEnded",
    "RunSpec",
    "StageStarted",
]


def __dir__() -> list[str]:
    return __all__

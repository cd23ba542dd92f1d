"""A simulated cluster on a virtual clock, which runs the package's own state machines.

`FailureDetector` judges the workers, `RoundRecovery` decides what is attempted again, and `Auditor`
finds those that miscalculate. The machines, the network, Dask and the loop of the fit are
simulated. This runs thousands of schedules of faults, and each of them again from its seed.
"""

from support.simulation.clock import Noise
from support.simulation.fit import SimulatedFit, simulate
from support.simulation.fleet import watch_fleet

__all__ = ["Noise", "SimulatedFit", "simulate", "watch_fleet"]

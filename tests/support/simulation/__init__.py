"""A simulated cluster on a virtual clock, which runs the package's own state machines.

`FailureDetector` judges the workers, and `RoundRecovery` decides what is attempted again. Only the
machines, the network and Dask itself are simulated. This runs thousands of schedules of faults, and
each of them again from its seed.
"""

from support.simulation.clock import Noise
from support.simulation.fit import SimulatedFit, simulate
from support.simulation.fleet import watch_fleet

__all__ = ["Noise", "SimulatedFit", "simulate", "watch_fleet"]

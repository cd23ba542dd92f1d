"""Times everyday calls beside the obvious other library, through each of their interfaces.

Each side runs `sweep_calls.py` in a process of its own, on one core. They take turns, and the ratio
is that of their best CPU times. The page lists only the calls in which we are behind.
"""

from __future__ import annotations

import math
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from figures import Figure, Part, format_number, say
from scipy.stats import gmean
from sweep_calls import SMALL_ROWS, list_calls

TURNS = 3
NOTICED_S = 0.02
TIE = 1.2
ONE_THREAD = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "POLARS_MAX_THREADS"), "1")


class Timing(NamedTuple):
    name: str
    peer: str
    is_large: bool
    ours_s: float
    theirs_s: float

    @property
    def ratio(self) -> float:
        return self.ours_s / self.theirs_s

    @property
    def excess_s(self) -> float:
        return self.ours_s - self.theirs_s

    def as_figure(self) -> Figure:
        detail = f"{1e3 * self.ours_s:.0f} ms; {self.peer}: {format_number(1e3 * self.theirs_s)} ms"
        return Figure(self.name, self.ratio, "x", math.inf, detail)


@contextmanager
def start_timer(python: str, side: str, scale: float) -> Iterator[Callable[[str], float]]:
    """Yield a function that has one side time a call."""
    command = [python, str(Path(__file__).with_name("sweep_calls.py")), side, str(scale)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, **pipes, text=True, env=os.environ | ONE_THREAD) as process:

        def time_call(name: str) -> float:
            process.stdin.write(f"{name}\n")
            process.stdin.flush()
            return float(process.stdout.readline())

        yield time_call


def time_calls(scale: float, python: str) -> Iterator[Timing]:
    with (
        start_timer(sys.executable, "dask_dml", scale) as ours,
        start_timer(python, "sklearn", scale) as theirs,
    ):
        for call in list_calls(scale):
            turns = [(ours(call.name), theirs(call.name)) for _ in range(TURNS)]
            best_s = map(min, zip(*turns, strict=True))
            timing = Timing(call.name, call.peer, call.n_rows > SMALL_ROWS, *best_s)
            say(f"  {timing.ratio:6.2f} x {call.name}: {timing.as_figure().detail}")
            yield timing


def bench_sweep(scale: float, python: str) -> Part:
    """Summarize all ratios, and list the calls that are behind, with the longest wait first."""
    timings = list(time_calls(scale, python))
    small = [each for each in timings if not each.is_large]
    large = [each for each in timings if each.is_large and max(each[-2:]) > NOTICED_S]
    slow_small = [each for each in small if each.ratio > 2.0 and each.excess_s > NOTICED_S]
    slow_large = [each for each in large if each.ratio > TIE]
    summary = [
        Figure(
            "large inputs, CPU time over the other library's",
            gmean([each.ratio for each in large]),
            "x",
            0.65,
            f"geometric mean of the {len(large)} calls in which either side takes over 20 ms",
        ),
        Figure(
            "large inputs, calls that take over twice as long",
            sum(each.ratio > 2.0 for each in large),
            "",
            5,
            f"{sum(each.ratio < 0.5 for each in large)} take less than half as long",
        ),
        Figure(
            "small inputs, calls that take over twice as long, and 20 ms more",
            len(slow_small),
            "",
            0,
            f"of {len(small)}",
        ),
    ]
    behind = sorted(slow_large + slow_small, key=lambda each: -each.excess_s)
    return Part(summary + [each.as_figure() for each in behind])


BESIDE = {"sweep": bench_sweep}

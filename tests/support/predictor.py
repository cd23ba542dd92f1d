"""Makes the weights of the predictor of lost workers.

``PYTHONPATH=tests python -m support.predictor dask_dml/_faults/detection/predictor.json``
takes 10 minutes.

It records processes that use memory as workers do, and kills them at 95 % of a limit, as a
nanny does. Half of them are held out to measure the predictor, and the one-line rule beside it.
"""

from __future__ import annotations

import inspect
import json
import math
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click
import numpy as np
import pandas as pd
import psutil

from dask_dml._faults.detection.failure_detector import (
    FEATURES,
    HORIZON_S,
    KILLED_FRACTION,
    MemoryGauge,
    MemoryPredictor,
    expand,
    time_left_s,
)
from dask_dml._faults.policy import FaultPolicy
from dask_dml.linear_model import LogisticRegression

N_PROCESSES = 12
MEMORY_LIMIT = 150_000_000
# Seconds between two checks of the memory, and number of checks between two heartbeats.
CHECK_S = 0.1
HEARTBEAT_CHECKS = 5
# A strong penalty, because the rows of one worker are alike.
PENALTY_C = 0.01
THRESHOLDS = (0.5, 0.7, 0.8, FaultPolicy.loss_probability, 0.95)


class GrowthRule:
    """Predicts the loss of each worker that will have no memory left in `seconds`."""

    def __init__(self, seconds: float = 5.0) -> None:
        self.seconds = seconds

    def probabilities(self, X: Any) -> Any:
        """Return 1 for each worker that will be lost, and 0 for the others."""
        return (time_left_s(X) < self.seconds).astype(float)


def live(memory_limit: int, seed: int) -> None:
    """Use memory as a worker does, in random episodes; some take more and more until the end.

    This runs in a small process of its own, with nothing but the standard library.
    """
    import random
    import time

    rng = random.Random(seed)
    held: list[bytes] = []

    def grow(to_share: float, slowest: float, fastest: float, pause_s: float = 0.1) -> None:
        """Take memory at a random rate per second, where each octave is equally likely."""
        piece = int(slowest * (fastest / slowest) ** rng.random() * pause_s * memory_limit)
        while sum(map(len, held)) < to_share * memory_limit:
            time.sleep(pause_s)
            held.append(b"x" * piece)

    while True:
        # Dask pauses a worker at 80 % of its limit, so that healthy ones stay below.
        healthy_share = rng.uniform(0.2, 0.7)
        kind = rng.choices(("load", "sawtooth", "hog", "leak", "burst"), (6, 3, 3, 3, 1))[0]
        if kind == "load":
            grow(healthy_share, 0.01, 0.5)
            time.sleep(rng.uniform(1.0, 60.0))
        elif kind == "sawtooth":
            for _ in range(rng.randint(3, 15)):
                grow(healthy_share, 0.05, 0.6)
                held.clear()
                time.sleep(rng.uniform(0.1, 1.0))
        elif kind == "hog":
            grow(2.0, 0.008, 0.3)
        elif kind == "leak":
            grow(2.0, 0.008, 0.08, pause_s=rng.uniform(0.5, 2.0))
        else:
            grow(2.0, 3.0, 5.0)
        held.clear()
        time.sleep(rng.uniform(0.0, 5.0))


def record(seconds: float) -> pd.DataFrame:
    """Record the telemetry of processes, and replace those that are killed.

    Returns
    -------
    DataFrame
        A row for each heartbeat: ``worker``, ``time_s``, `FEATURES`, and ``left_s``, the seconds
        until the process was killed, which is inf for those that lived on. Their last `HORIZON_S`
        are left out, since nobody knows what would have come next.
    """
    program = f"{inspect.getsource(live)}\nlive({MEMORY_LIMIT}, int(__import__('sys').argv[1]))"
    rows: list[tuple[Any, ...]] = []
    killed_s: dict[int, float] = {}
    living: dict[int, tuple[psutil.Popen, MemoryGauge]] = {}
    n_started = n_checks = 0
    ends_s = time.monotonic() + seconds
    while time.monotonic() < ends_s:
        while len(living) < N_PROCESSES:
            command = [sys.executable, "-S", "-c", program, str(n_started)]
            living[n_started] = psutil.Popen(command, stderr=subprocess.DEVNULL), MemoryGauge()
            n_started += 1
        time.sleep(CHECK_S)
        n_checks += 1
        for worker, (process, gauge) in list(living.items()):
            time_s = time.monotonic()
            memory = process.memory_info().rss
            if (n_checks + worker) % HEARTBEAT_CHECKS == 0:
                rows.append((worker, time_s, *gauge.read(time_s, memory, MEMORY_LIMIT)))
            if memory >= KILLED_FRACTION * MEMORY_LIMIT:
                process.kill()
                process.wait()
                killed_s[worker] = time_s
                del living[worker]
    for process, _ in living.values():
        process.kill()
        process.wait()
    frame = pd.DataFrame(rows, columns=["worker", "time_s", *FEATURES])
    frame["left_s"] = frame["worker"].map(killed_s).fillna(math.inf) - frame["time_s"]
    return frame[(frame["left_s"] < math.inf) | (frame["time_s"] < ends_s - HORIZON_S)]


def fit(rows: pd.DataFrame) -> MemoryPredictor:
    """Fit a predictor of the loss of a worker within `HORIZON_S`."""
    inputs = expand(rows[list(FEATURES)].to_numpy())
    mean = inputs.mean(axis=0)
    deviation = inputs.std(axis=0)
    model = LogisticRegression(C=PENALTY_C).fit(
        (inputs - mean) / deviation, rows["left_s"].to_numpy() <= HORIZON_S
    )
    coefficients = model.coef_.ravel() / deviation
    return MemoryPredictor(
        tuple(coefficients.tolist()), float(model.intercept_[0] - mean @ coefficients)
    )


def evaluate(
    probabilities: Callable[[Any], Any], rows: pd.DataFrame, threshold: float = 0.5
) -> dict[str, Any]:
    """Count the workers that a fit would drain, after two high probabilities in a row."""
    is_high = pd.Series(probabilities(rows[list(FEATURES)].to_numpy()) >= threshold, rows.index)
    n_lost = 0
    n_false = 0
    leads_s = []
    hours = 0.0
    for _, life in rows.assign(is_high=is_high).groupby("worker"):
        hours += float(np.ptp(life["time_s"])) / 3600.0
        n_lost += bool(life["left_s"].iloc[0] < math.inf)
        drained = life[life["is_high"] & life["is_high"].shift(fill_value=False)]
        if len(drained) and drained["left_s"].iloc[0] <= HORIZON_S:
            leads_s.append(drained["left_s"].iloc[0])
        n_false += bool(len(drained) and drained["left_s"].iloc[0] > HORIZON_S)
    return {
        "threshold": threshold,
        "worker_hours": round(hours, 2),
        "n_losses": n_lost,
        "n_drains": len(leads_s) + n_false,
        "precision": round(len(leads_s) / max(len(leads_s) + n_false, 1), 3),
        "recall": round(len(leads_s) / max(n_lost, 1), 3),
        "lead_s": np.quantile(leads_s or [0.0], [0.25, 0.5, 0.75]).round(1).tolist(),
    }


@click.command()
@click.argument("out", type=click.Path(dir_okay=False, path_type=Path))
@click.option("--seconds", type=float, default=600.0, show_default=True, help="Recorded time.")
def main(out: Path, seconds: float) -> None:
    """Record processes, and write the weights and their evaluation to the file OUT."""
    rows = record(seconds)
    held_out = rows[rows["worker"] % 2 == 0]
    predictor = fit(rows[rows["worker"] % 2 == 1])
    evaluation = {
        "held_out": [evaluate(predictor.probabilities, held_out, limit) for limit in THRESHOLDS],
        "growth_rule": evaluate(GrowthRule().probabilities, held_out),
    }
    text = json.dumps({"weights": asdict(predictor), "evaluation": evaluation}, indent=1)
    out.write_text(text + "\n", encoding="utf-8")
    click.echo(text)


if __name__ == "__main__":
    main()

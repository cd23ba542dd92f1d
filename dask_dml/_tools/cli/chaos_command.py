"""The `dask dml chaos` command."""

from __future__ import annotations

import json
import sys
from collections import Counter
from dataclasses import asdict
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
import numpy as np
from distributed import Client

from dask_dml._call.runtime.runtime import Runtime
from dask_dml._data.zarr.dataset import open_single_dataset
from dask_dml._data.zarr.write_dataset import write_dataset
from dask_dml._faults.policy import FaultPolicy
from dask_dml._tools.cli.common import cluster_options, output_options, use_cluster, wants_json
from dask_dml.chaos import DEFAULT_KINDS, KINDS, compare
from dask_dml.linear_model import LinearRegression, LogisticRegression

# Any share catches a worker that is always wrong.
_PERMANENT_FAULT_AUDIT = 0.02
# This is the format of a row of the table.
_TRIAL = "{:<6}{:<32}{:>8}{:>6}  {}"


def _parse_seeds(value: str) -> range:
    """Parse "3", or a range such as "0-19" that includes its end."""
    first, dash, last = value.partition("-")
    if not first.isdecimal() or (dash and not last.isdecimal()):
        raise click.BadParameter(f"{value!r} is not a number or a range such as 0-19")
    seeds = range(int(first), int(last or first) + 1)
    if not seeds:
        raise click.BadParameter(f"{value!r} ends before it begins")
    return seeds


def _parse_kinds(value: str) -> tuple[str, ...]:
    kinds = tuple(value.split(","))
    if unknown := [kind for kind in kinds if kind not in KINDS]:
        raise click.BadParameter(f"{', '.join(unknown)}: choose from {', '.join(KINDS)}")
    return kinds


@click.command("chaos")
@click.option(
    "--seeds",
    default="0-4",
    metavar="A-B",
    type=_parse_seeds,
    help="Seeds of the fault schedules; the same seed gives the same schedule.",
)
@click.option(
    "--kinds",
    metavar="KIND,...",
    type=_parse_kinds,
    default=",".join(DEFAULT_KINDS),
    help=f"Kinds of fault to draw from: {', '.join(KINDS)}.",
)
@click.option(
    "--corrupt-rate",
    type=click.FloatRange(0.0, 1.0, min_open=True),
    default=1.0,
    help="Fraction of a corrupt worker's answers that are wrong.",
)
@click.option(
    "--audit",
    type=click.FloatRange(0.0, 1.0),
    help=(
        "Share of the work that a second worker does again. By default none; with --kinds "
        f"corrupt, {_PERMANENT_FAULT_AUDIT}, or all if --corrupt-rate is below 1."
    ),
)
@click.option(
    "--seconds",
    type=click.FloatRange(min=0.0, min_open=True),
    default=10.0,
    help="Duration of each fault schedule.",
)
@click.option(
    "--store",
    metavar="STORE",
    help="Dataset to fit; by default, random data that only this machine can read.",
)
@cluster_options
@output_options
def chaos_command(
    seeds: range,
    kinds: tuple[str, ...],
    corrupt_rate: float,
    audit: float | None,
    seconds: float,
    store: str | None,
) -> None:
    """Fit a model while workers are killed, stopped, slowed down or corrupted.

    Faults are injected into the cluster at --scheduler, and affect everyone who uses that cluster.
    Without --scheduler, new workers are started on this machine (three by default).

    The model is first fitted without faults. Each seed then generates a schedule of faults, during
    which the model is refitted repeatedly. Prints one row per seed, or one object per line with
    --json. The exit status is 1 if a fit fails or is not bit-for-bit identical to the first fit.
    """
    if audit is None:
        audit = _choose_audit(kinds, corrupt_rate)
    client: Any = use_cluster(default_workers=3)
    with TemporaryDirectory("-dml-chaos") as folder:
        fit_model = partial(_fit, store or _write_random_dataset(folder), FaultPolicy(audit=audit))
        if not wants_json():
            click.echo(_TRIAL.format("seed", "faults", "seconds", "fits", "same"))
        are_all_same = True
        trials = compare(
            fit_model, client, seeds=seeds, length_s=seconds, kinds=kinds, corrupt_rate=corrupt_rate
        )
        for trial in trials:
            are_all_same &= trial.is_same
            counts = Counter(fault.kind for fault in trial.faults)
            fault_list = ", ".join(f"{n} {kind}" for kind, n in counts.items())
            verdict = "yes" if trial.is_same else "NO"
            row = _TRIAL.format(
                trial.seed, fault_list, f"{trial.seconds:.1f}", trial.n_runs, verdict
            )
            click.echo(json.dumps(asdict(trial)) if wants_json() else row)
    if not are_all_same:
        sys.exit(1)


def _choose_audit(kinds: tuple[str, ...], corrupt_rate: float) -> float:
    """Return a share of audits that is sure to catch the corrupt worker, if there is one."""
    if "corrupt" not in kinds:
        return 0.0
    return _PERMANENT_FAULT_AUDIT if corrupt_rate == 1.0 else 1.0


def _write_random_dataset(folder: str) -> str:
    rng = np.random.default_rng(0)
    X = rng.normal(size=(60_000, 20))
    y = (X.sum(axis=1) + rng.logistic(size=len(X)) > 0.0).astype(np.int64)
    return write_dataset(Path(folder, "random.zarr"), X, y, chunks=(4_000, 20)).url


def _fit(path: str, policy: FaultPolicy, client: Client) -> tuple[Any, ...]:
    """Fit a linear model on a dataset, and return its coefficients and objective history."""
    dataset = open_single_dataset(path)
    estimator_class = LogisticRegression if dataset.classes is not None else LinearRegression
    model = estimator_class(solver="lbfgs", tol=1e-10, runtime=Runtime(client, faults=policy))
    model.fit(dataset)
    return model.coef_, model.intercept_, model.history_["objective"].to_numpy()

"""The command `dask dml doctor`, which checks a cluster before training."""

from __future__ import annotations

import sys

import click

from dask_dml._call.monitoring.doctor import PROBLEM, doctor
from dask_dml._faults.client import current_client
from dask_dml._tools.cli.common import (
    cluster_options,
    output_options,
    print_result,
    print_status,
    use_cluster,
    wants_json,
)


@click.command("doctor")
@click.argument("dataset", required=False)
@cluster_options
@output_options
def doctor_command(dataset: str | None) -> None:
    """Check whether a cluster, and optionally a DATASET, are ready for training.

    Checks package versions, plugins, ports, the link to the workers, clocks, memory, threads, read
    speed and block sizes. A remedy is printed for each problem, and the exit status is then 1.
    """
    client = use_cluster() or current_client()
    if client is None:
        print_status(
            "only this process is checked: specify a cluster with --scheduler or --workers"
        )
    findings = doctor(client, dataset).to_dict("records")
    if wants_json():
        print_result({"findings": findings})
    else:
        for row in findings:
            click.echo(f"{row['status']:<9}{row['check']:<10}{row['finding']}")
            if row["remedy"]:
                click.echo(f"{'':<19}{row['remedy']}")
    if any(row["status"] == PROBLEM for row in findings):
        sys.exit(1)

"""The `dask dml faults` command."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import click
from distributed import Client

from dask_dml._faults.fault_events import TOPIC, FaultEvent
from dask_dml._tools.cli.common import open_cluster, output_options, scheduler_option, wants_json
from dask_dml._utils.compat.distributed import is_connected

# `faults --follow` polls for new events at this interval.
_FOLLOW_S = 0.5
# This is the format of a row of the table.
_EVENT = "{:<8}  {:<18} {:<27} {:>6} {:>6}  {}"


@click.command("faults")
@scheduler_option
@click.option("--follow", is_flag=True, help="Keep printing new events until Ctrl-C.")
@output_options
def faults_command(scheduler: str, follow: bool) -> None:
    """Print the worker fault events that a cluster recorded during fits.

    Each event shows its time, kind and worker, the delay it caused in seconds, the number of
    recomputed blocks, the evidence and the action taken. --json prints one object per line.
    """
    with open_cluster(scheduler, None) as client, suppress(KeyboardInterrupt):
        for number, message in enumerate(_read_events(client, follow)):
            if wants_json():
                click.echo(json.dumps(message, default=str))
                continue
            if number == 0:
                click.echo(_EVENT.format("when", "kind", "worker", "cost s", "blocks", "what"))
            event = FaultEvent.from_message(message)
            when = time.strftime("%H:%M:%S", time.localtime(event.time_s))
            cost = f"{event.cost_s:.1f}" if event.cost_s else "-"
            blocks = event.recomputed_blocks or "-"
            what = f"{event.evidence}; {event.action}"
            click.echo(_EVENT.format(when, event.kind, event.worker or "-", cost, blocks, what))


def _read_events(client: Client, follow: bool) -> Iterator[Mapping[str, Any]]:
    """Yield past events and, with ``follow``, new ones until the scheduler shuts down.

    We poll instead of using `Client.subscribe_topic`, because a subscription starts after a delay
    and would miss the events in between.
    """
    last_s = 0.0
    while is_connected(client):
        try:
            events = client.get_events(TOPIC)
        except OSError:
            return
        yield from (message for time_s, message in events if time_s > last_s)
        if not follow:
            return
        last_s = max((time_s for time_s, _ in events), default=last_s)
        time.sleep(_FOLLOW_S)

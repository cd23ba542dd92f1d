"""Runs all sites of a study on this machine, as processes with new keys and their own broker."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from dask_dml._tools.study.policy import LOG_NAME, Permission, Policy
from dask_dml._tools.study.roster import check_name, write_key
from dask_dml._transport.nats_broker import LocalBroker


class SiteOutcome(NamedTuple):
    """How a site's process has ended, and which permissions it has asked for."""

    status: int
    stdout: str
    stderr: str
    needed: frozenset[Permission]


def rehearse(
    script: Path, stores: Mapping[str, str], *, policy: Policy, timeout_s: float, out: Path
) -> dict[str, SiteOutcome]:
    """Run `dask dml study run` for each party, in a subfolder of ``out``."""
    for party in stores:
        check_name(party)
    with TemporaryDirectory(prefix="dml-rehearsal-") as temporary, ExitStack() as running:
        folder = Path(temporary)
        broker = LocalBroker("127.0.0.1")
        broker.start()
        running.callback(broker.stop)
        keys = {party: write_key(folder / f"{party}.key") for party in stores}
        members = [f'"{party}" = "{key}"' for party, key in keys.items()]
        roster = folder / "study.toml"
        roster.write_text("\n".join([f'broker = "{broker.url}"', "[parties]", *members]), "utf-8")

        command = [sys.executable, "-m", "dask", "dml", "study", "run", str(script)]
        command += [f"--roster={roster}", f"--min-rows={policy.min_rows}", f"--timeout={timeout_s}"]
        command += [f"--allow={permission}" for permission in policy.allows]
        processes = {}
        for party, store in stores.items():
            own = [f"--party={party}", f"--key={folder / party}.key", f"--store={store}"]
            (out / party).mkdir(parents=True, exist_ok=True)
            (out / party / LOG_NAME).touch()
            process = subprocess.Popen(
                [*command, *own, f"--out={out / party}"],
                env=os.environ | {"DASK_DML__PROGRESS": "False"},
                stdin=subprocess.DEVNULL,
                stdout=running.enter_context((folder / f"{party}.out").open("wb")),
                stderr=running.enter_context((folder / f"{party}.err").open("wb")),
            )
            processes[party] = running.enter_context(process)
            running.callback(process.kill)
        return {
            party: SiteOutcome(
                status=process.wait(),
                stdout=(folder / f"{party}.out").read_text(errors="replace"),
                stderr=(folder / f"{party}.err").read_text(errors="replace"),
                needed=_read_needed(out / party / LOG_NAME),
            )
            for party, process in processes.items()
        }


def _read_needed(log: Path) -> frozenset[Permission]:
    """Read them from the summary, which is the last line unless the site was killed."""
    *_, last_line = "{}", *log.read_text("utf-8").splitlines()
    return frozenset(json.loads(last_line).get("needs", ()))


def list_needed(outcomes: Mapping[str, SiteOutcome]) -> frozenset[Permission]:
    """Return the permissions that any site has asked for."""
    return frozenset(each for outcome in outcomes.values() for each in outcome.needed)

"""The commands `dask dml study keygen`, `run` and `rehearse`."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Iterable, Iterator, Mapping
from contextlib import chdir, contextmanager, redirect_stdout
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

import click
from dask.utils import format_bytes

from dask_dml._data.blocks.parties.access import MIN_GROUP_ROWS
from dask_dml._tools.cli.common import (
    Command,
    output_options,
    print_result,
    print_status,
    use_scheduler,
    wants_json,
)
from dask_dml._tools.study.policy import LOG_NAME, PERMISSIONS, Permission, Policy
from dask_dml._utils.objects import group_by
from dask_dml.errors import StudyError

if TYPE_CHECKING:  # These modules import the models, which the help does without.
    from dask_dml._tools.study.exit import RunSummary
    from dask_dml._tools.study.rehearsal import SiteOutcome

_FILE = click.Path(exists=True, dir_okay=False, resolve_path=True, path_type=Path)


@click.group("study")
def study_command() -> None:
    """Train across organizations that share only masked sums (experimental)."""
    if find_spec("nacl") is None or find_spec("nats") is None:
        raise ImportError(
            "a study needs the extra 'study': pip install aiohttp pynacl 'nats-py>=2.17'"
        )


def _site_options(command: Command) -> Command:
    add_allow = click.option(
        "--allow",
        multiple=True,
        type=click.Choice(PERMISSIONS),
        help="Permit more than masked sums over all sites; can be repeated.",
    )
    add_min_rows = click.option(
        "--min-rows",
        type=click.IntRange(min=MIN_GROUP_ROWS),
        default=Policy.min_rows,
        help="Fewest rows of a site that selections, a column or a class may set apart.",
    )
    add_timeout = click.option(
        "--timeout",
        "timeout_s",
        type=click.FloatRange(min=0, min_open=True),
        default=600,
        metavar="SECONDS",
        help="How long to wait for a silent party.",
    )
    add_out = click.option(
        "--out",
        type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
        default=".",
        help="Folder for the script's files and the log.",
    )
    return add_allow(add_min_rows(add_timeout(add_out(output_options(command)))))


@study_command.command("keygen")
@click.argument("party")
@output_options
def keygen_command(party: str) -> None:
    """Write a private key to PARTY.key, and print the public key for the roster."""
    from dask_dml._tools.study.roster import check_name, write_key

    check_name(party)
    public_key = write_key(Path(f"{party}.key"))
    print_result({"party": party, "public_key": public_key}, public_key)


@study_command.command("run")
@click.argument("script", type=_FILE)
@click.option("--roster", "roster_file", required=True, type=_FILE, help="Broker and public keys.")
@click.option("--party", required=True, help="This site's name in the roster.")
@click.option("--key", "key_file", required=True, type=_FILE, help="This site's private key.")
@click.option("--store", required=True, help="This site's dataset.")
@click.option("--scheduler", metavar="ADDRESS", help="This site's own Dask cluster, if any.")
@_site_options
def run_command(
    *,
    script: Path,
    roster_file: Path,
    party: str,
    key_file: Path,
    store: str,
    scheduler: str | None,
    allow: tuple[Permission, ...],
    min_rows: int,
    timeout_s: float,
    out: Path,
) -> None:
    """Run main(ds) of SCRIPT at this site, together with the other parties of the roster."""
    from dask_dml._tools.study.exit import Exit
    from dask_dml._tools.study.link import Link
    from dask_dml._tools.study.roster import read_key, read_roster
    from dask_dml._tools.study.site import connect, run_script

    roster = read_roster(roster_file)
    key = read_key(key_file)
    roster.check_member(party, key)
    store = store if "://" in store else str(Path(store).resolve())
    if scheduler is not None:
        use_scheduler(scheduler)
    out.mkdir(parents=True, exist_ok=True)
    link = Link(party, key, roster.keys, timeout_s)
    with (out / LOG_NAME).open("a", encoding="utf-8") as log:
        site_exit = Exit(link, Policy(frozenset(allow), min_rows), log)
        print_status("waiting for the other sites")
        try:
            with (
                connect(link, roster, timeout_s),
                chdir(out),
                redirect_stdout(sys.stderr if wants_json() else sys.stdout),
                _naming_line(script),
            ):
                run_script(script, roster, site_exit, store)
        finally:
            summary = site_exit.summarize()
            print_status(_describe_summary(party, summary, out / LOG_NAME))
    if wants_json():
        print_result(summary)


def _describe_summary(party: str, summary: RunSummary, log: Path) -> str:
    sent = ", ".join(f"{kind} ({count:,})" for kind, count in summary["sent"].items())
    return (
        f"{party} sent {sent or 'nothing'}: {format_bytes(summary['n_bytes'])} in "
        f"{summary['n_exchanges']:,} exchanges. It dropped {summary['n_dropped']:,} forged or "
        f"replayed packets. The log is {log}"
    )


@contextmanager
def _naming_line(script: Path) -> Iterator[None]:
    """Show which call has failed, since an error is printed without its traceback."""
    try:
        yield
    except Exception as error:
        for frame in traceback.extract_tb(error.__traceback__):
            if frame.filename == str(script):
                click.echo(f"{script.name}, line {frame.lineno}: {frame.line}", err=True)
        raise


@study_command.command("rehearse")
@click.argument("script", type=_FILE)
@click.argument("sites", nargs=-1, metavar="PARTY=STORE...")
@_site_options
def rehearse_command(
    *,
    script: Path,
    sites: tuple[str, ...],
    allow: tuple[Permission, ...],
    min_rows: int,
    timeout_s: float,
    out: Path,
) -> None:
    """Run all sites of a study on this machine, and print the flags that SCRIPT needs."""
    from dask_dml._tools.study.rehearsal import list_needed, rehearse

    stores = dict(site.split("=", 1) for site in sites if "=" in site)
    if len(stores) < max(len(sites), 2):
        raise click.UsageError("give two or more parties, each once, as in north=north.zarr")
    run = partial(rehearse, script, stores, timeout_s=timeout_s)
    policy = Policy(frozenset(allow), min_rows)
    outcomes = run(policy=policy, out=out)
    for text, parties in group_by(outcomes, lambda party: outcomes[party].stdout).items():
        if text:
            click.echo(f"[{', '.join(parties)}]\n{text.rstrip()}", err=wants_json())
    for party, outcome in outcomes.items():
        if outcome.stderr:
            click.echo(f"[{party}]\n{outcome.stderr.rstrip()}", err=True)

    # A refusal hides what the rest of the script would need.
    latest = outcomes
    while (needed := list_needed(latest)) - policy.allows and _list_failed(latest):
        policy = replace(policy, allows=policy.allows | needed)
        print_status(f"trying {_as_flags(policy.allows)}, without keeping the results")
        with TemporaryDirectory(prefix="dml-rehearsal-") as scratch:
            latest = run(policy=policy, out=Path(scratch))
    needs = f"{script.name} needs {_as_flags(needed) or 'no --allow'}"
    if failed := _list_failed(outcomes):
        if _list_failed(latest):
            needs = f"No flag cures the error. Up to that point, {needs}"
        raise StudyError(f"the rehearsal has failed at {', '.join(failed)}. {needs}")
    print_result({"needs": sorted(needed), "out": str(out)}, needs)


def _list_failed(outcomes: Mapping[str, SiteOutcome]) -> list[str]:
    return [party for party, outcome in outcomes.items() if outcome.status]


def _as_flags(permissions: Iterable[Permission]) -> str:
    return " ".join(f"--allow {permission}" for permission in sorted(permissions))

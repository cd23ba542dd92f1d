"""Options, cluster setup and output formatting shared by the `dask dml` commands."""

from __future__ import annotations

import csv
import json
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from typing import Any, TypeVar

import click
import dask
from distributed import Client, LocalCluster, Security

from dask_dml._data.zarr.overwrite import check_output_file
from dask_dml._escapes import escape_cell
from dask_dml._faults.scope import Scope
from dask_dml._math.blas import blas_environment
from dask_dml._tools.cli.gateway import connect_to_gateway
from dask_dml._tools.cli.terminal import escape_output
from dask_dml._utils.display import plain_json
from dask_dml._utils.html.formats import format_count
from dask_dml._utils.objects import shorten_list
from dask_dml._utils.paths import without_secrets
from dask_dml._utils.remote_access import explain_access_errors
from dask_dml._utils.storage_requests import open_filesystem
from dask_dml.errors import ClusterError, StoreExistsError

Command = TypeVar("Command", bound=Callable[..., Any])

_NAMES_SHOWN = 10


def shared_option(*names: str, **settings: Any) -> Callable[[Command], Command]:
    """Create a click option whose value is read with `get_option`, not passed as an argument."""

    def keep(ctx: click.Context, parameter: click.Parameter, value: object) -> None:
        ctx.meta[str(parameter.name)] = value

    return click.option(*names, expose_value=False, callback=keep, **settings)


def get_option(name: str) -> Any:
    """Return the current command's value for an option that was created with `shared_option`."""
    return click.get_current_context().meta[name]


overwrite_option = click.option("--overwrite", is_flag=True, help="Overwrite existing output.")
scheduler_option = click.option(
    "--scheduler", metavar="ADDRESS", required=True, help="Scheduler of the cluster."
)


def columns_option(name: str, help: str) -> Callable[[Command], Command]:
    """Create a repeatable option that takes a column name."""
    return click.option(name, multiple=True, metavar="COLUMN", help=f"{help} Repeatable.")


def _parse_filter(text: str) -> tuple[str, str, str]:
    """Split "day>=2027-01-01" into its three parts. The value gets its type from the column."""
    parts = re.fullmatch(r"\s*([^<>=!]+?)\s*([<>=]=?+|!=)\s*(\S.*?)\s*", text)
    if parts is None:
        raise click.BadParameter(
            f"expected a column, one of == != < <= > >=, and a value, as in 'day>=2027-01-01'; "
            f"found {text!r}"
        )
    column, operator, value = parts.groups()
    if quoted := re.fullmatch(r"""(["'])(.*)\1""", value):
        value = quoted[2]
    elif re.search("[<>=]", value):
        raise click.BadParameter(
            f"{text!r} has several operators: repeat --filter for each condition, or put the value "
            "in quotes"
        )
    return column, operator, value


_filter_option = shared_option(
    "--filter",
    "filters",
    multiple=True,
    metavar="CONDITION",
    type=_parse_filter,
    help="Read only the rows of files that meet a condition, such as 'day>=2027-01-01'. "
    "Repeatable; all must hold.",
)


def _parse_sep(text: str) -> str:
    return "\t" if text == r"\t" else text


def _parse_names(text: str) -> list[str]:
    return next(csv.reader([text], skipinitialspace=True), [])


# These have the names of the arguments of `read_frame`.
_CSV_OPTIONS: dict[str, dict[str, Any]] = {
    "--sep": {"type": _parse_sep, "metavar": "TEXT", "help": "Separator of CSV files."},
    "--decimal": {"help": "Their decimal mark."},
    "--thousands": {"help": "Their thousands separator."},
    "--encoding": {"help": "Their encoding."},
    "--quotechar": {"help": "Their quotation mark; '' if nothing is quoted."},
    "--skiprows": {"type": int, "metavar": "N", "help": "Number of lines above their table."},
    "--header/--no-header": {"default": None, "help": "Whether they have a row of names."},
    "--names": {"type": _parse_names, "metavar": "A,B,...", "help": "Names of their columns."},
    "--na-values": {"multiple": True, "help": "Text for a missing value in them. Repeatable."},
}


def file_options(command: Command) -> Command:
    """Add --filter, and the options that say how CSV files are written if detecting that fails."""
    for name, settings in reversed(_CSV_OPTIONS.items()):
        command = shared_option(name, **settings)(command)
    return _filter_option(command)


def get_csv_arguments() -> dict[str, Any]:
    """Return the options of `file_options` that were given for CSV files."""
    names = (
        option.partition("/")[0].removeprefix("--").replace("-", "_") for option in _CSV_OPTIONS
    )
    return {name: get_option(name) for name in names if get_option(name) not in (None, ())}


def output_options(command: Command) -> Command:
    """Add the options `--json` and `--quiet`."""

    def set_quiet(ctx: click.Context, parameter: click.Parameter, is_quiet: bool) -> None:
        ctx.meta["quiet"] = is_quiet
        if is_quiet:
            ctx.with_resource(dask.config.set({"dml.progress": False}))

    add_quiet = click.option(
        "--quiet", is_flag=True, expose_value=False, callback=set_quiet, help="Print no progress."
    )
    add_json = shared_option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
    return add_json(add_quiet(command))


def stores_argument(command: Command) -> Command:
    """Add the STORE... argument and the --filter, --owner and --key options to a command.

    STORE... may be table files, one Zarr store, or one store for each of several parties.
    """
    key_help = "File with a secret to hash the parties' ids with; predictions then have no ids."
    owner_help = "Party that owns a STORE; only its workers read it. Give one per store, in order."
    command = shared_option("--key", type=click.File("rb"), metavar="FILE", help=key_help)(command)
    command = shared_option("--owner", multiple=True, metavar="NAME", help=owner_help)(command)
    command = file_options(command)
    return click.argument("stores", nargs=-1, required=True, metavar="STORE...")(command)


def cluster_options(command: Command) -> Command:
    """Add the `--scheduler` and `--workers` options, which `use_cluster` reads."""
    scheduler_help = "Run on the cluster with this scheduler address, such as tcp://10.0.0.1:8786."
    workers_help = "Start N worker processes on this machine and run on them."
    add_workers = shared_option(
        "--workers", type=click.IntRange(min=1), metavar="N", help=workers_help
    )
    add_scheduler = shared_option("--scheduler", metavar="ADDRESS", help=scheduler_help)
    return add_scheduler(add_workers(command))


def use_cluster(default_workers: int | None = None) -> Client | None:
    """Open the cluster given by --scheduler or --workers, and return its client.

    The client stays open until the command ends. If neither option is given, ``default_workers``
    local workers are started. If that is None too, no cluster is opened and None is returned.
    """
    scheduler = get_option("scheduler")
    workers = get_option("workers")
    if scheduler is not None and workers is not None:
        raise click.UsageError("use --scheduler or --workers, not both")
    workers = workers or default_workers
    if scheduler is None and workers is None:
        return None
    return click.get_current_context().with_resource(open_cluster(scheduler, workers))


def use_scheduler(scheduler: str) -> Client:
    """Return a client that stays open until the command ends."""
    return click.get_current_context().with_resource(open_cluster(scheduler, None))


@contextmanager
def open_cluster(scheduler: str | None, n_workers: int | None, **options: Any) -> Iterator[Client]:
    """Connect to a scheduler, or start a `LocalCluster` with the given ``options``."""
    with ExitStack() as opened:
        if scheduler is None:
            print_status(
                f"starting {format_count(n_workers, 'worker') if n_workers else 'workers'}"
            )
            options |= {"dashboard_address": ":0", "env": blas_environment()}
            cluster: Any = opened.enter_context(LocalCluster(n_workers=n_workers, **options))
        else:
            print_status(f"connecting to {scheduler}")
            _check_certificate(scheduler)
            cluster = scheduler
            if scheduler.startswith("gateway://"):
                cluster = opened.enter_context(connect_to_gateway(scheduler))
        client = opened.enter_context(Client(cluster))
        if scheduler is None:
            client.register_worker_callbacks(escape_output)  # They share our terminal.
        opened.enter_context(Scope())  # supervises the computations of the command
        if find_spec("bokeh") is not None:
            print_status(f"dashboard: {client.dashboard_link}")
        yield client


def _check_certificate(scheduler: str) -> None:
    """Raise a `ClusterError` if the address needs TLS, but no certificate is configured."""
    certificate = getattr(Security(), "tls_client_cert", None)
    if scheduler.startswith("tls://") and certificate is None:
        raise ClusterError(
            f"{scheduler} needs certificates: set distributed.comm.tls in Dask's "
            "configuration; see https://distributed.dask.org/en/stable/tls.html"
        )


def check_output_free(path: str, overwrite: bool) -> None:
    """Raise an error if an output file or URL exists and must be kept, or its folder does not."""
    check_output_file(path)
    filesystem, name = open_filesystem(path)
    with explain_access_errors(path, {}):
        if not overwrite and filesystem.exists(name):
            raise StoreExistsError(
                f"{without_secrets(path)} exists: use --overwrite or choose another name"
            )


def print_status(line: str) -> None:
    """Print a progress or diagnostic line to stderr, unless the command has `--quiet`."""
    context = click.get_current_context(silent=True)
    if context is None or not context.meta.get("quiet"):
        click.echo(line, err=True)


def wants_json() -> bool:
    """Whether the current command was run with `--json`."""
    return bool(get_option("as_json"))


def print_result(result: object, text: str | None = None) -> None:
    """Print a result to stdout, as JSON with `--json` and as text otherwise.

    If ``text`` is not given, ``result`` must be a dict, and each item is printed on its own line.
    NaN and infinity become null in JSON.
    """
    plain = plain_json(result)
    if wants_json():
        text = json.dumps(plain, indent=2, allow_nan=False)
    elif text is None:
        width = max(map(len, plain)) + 2
        text = "\n".join(f"{k.replace('_', ' '):<{width}}{_text(v)}" for k, v in plain.items())
    click.echo(text)


def _text(value: object) -> str:
    """Format a JSON value for people to read, and shorten long lists."""
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int):
        return f"{value:,}"
    if isinstance(value, float):
        return f"{value:.10g}"
    if isinstance(value, list):
        # Booleans in a list are class labels, so they stay True and False.
        items = [str(item) if isinstance(item, bool) else _text(item) for item in value]
        return shorten_list(items, _NAMES_SHOWN) or "none"
    if isinstance(value, dict):
        return "; ".join(f"{name}: {_text(item)}" for name, item in value.items())
    return escape_cell(str(value))

"""The command `dask dml demo`."""

from __future__ import annotations

from pathlib import Path

import click

from dask_dml._tools.cli.common import (
    output_options,
    print_result,
    print_status,
)


@click.command("demo")
@click.option(
    "--directory",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path("demo-output"),
    help="Output folder for the data, model and plot; files of an earlier demo are overwritten.",
)
@click.option(
    "--days",
    type=click.IntRange(min=5, max=365),
    help="Use only this many days from the start of the year, for a quick run.",
)
@output_options
def demo_command(directory: Path, days: int | None) -> None:
    """Train on the New York flights of 2013, and kill a worker during the fit.

    Requires the example data and matplotlib: pip install '.[examples]' in your clone.
    """
    from dask_dml._tools.cli import demo

    print_result(demo.run_demo(directory, days, print_status))

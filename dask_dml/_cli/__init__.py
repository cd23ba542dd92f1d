"""The command-line interface, `dask dml ...`.

Every `dask` command imports this module, so it must import quickly. The subcommands are imported
only when one of them is used.
"""

from __future__ import annotations

import io
import sys
import warnings
from typing import Any

import click


class Commands(click.Group):
    """A click group that imports its commands lazily, and prints their errors as a single line."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return [*super().list_commands(ctx), *_commands()]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return _commands().get(cmd_name) or super().get_command(ctx, cmd_name)

    def invoke(self, ctx: click.Context) -> Any:
        """Run a command, and print its warnings and the errors that a user can fix as one line."""
        from dask_dml._cli.common import USER_ERRORS, format_for_command, print_error, print_status

        def reword(message: object) -> str:
            """Return one line, in which Python arguments are spelled as the command's options."""
            command = self.get_command(ctx, ctx.invoked_subcommand or "")
            return format_for_command(message, command)

        if isinstance(sys.stdout, io.TextIOWrapper):
            # On Windows, a redirected stream cannot encode all the names that columns may have.
            sys.stdout.reconfigure(errors="backslashreplace")
        as_json = "--json" in ctx.args  # A usage error can occur before the option is parsed.
        with warnings.catch_warnings():
            warnings.showwarning = lambda message, *_, **__: print_status(
                f"Warning: {reword(message)}"
            )
            try:
                return super().invoke(ctx)
            except BrokenPipeError:  # Click exits quietly if a reader such as `head` has left.
                raise
            except click.UsageError as error:
                if as_json:
                    print_error(error, error.format_message())
                raise
            except USER_ERRORS as error:
                if as_json:
                    print_error(error, reword(error))
                print_status(f"Error: {reword(error)}")
                ctx.exit(1)


def _commands() -> dict[str, click.Command]:
    from dask_dml._cli import (
        cluster_commands,
        dataset_commands,
        deploy_commands,
        doctor_command,
        fit_command,
        job_commands,
        model_commands,
        predict_command,
    )

    modules = (
        fit_command,
        predict_command,
        model_commands,
        job_commands,
        deploy_commands,
        dataset_commands,
        doctor_command,
        cluster_commands,
    )
    members = (value for module in modules for value in vars(module).values())
    return {str(value.name): value for value in members if isinstance(value, click.Command)}


_SETTINGS = {"help_option_names": ["-h", "--help"], "show_default": True}


@click.group(name="dml", cls=Commands, context_settings=_SETTINGS)
def main() -> None:
    """Train machine learning models on Zarr data of any size.

    A store is a path or an fsspec URL, such as s3://bucket/flights.zarr. Results go to stdout and
    progress to stderr. The exit status is 0 on success, 1 on failure (with a one-line error
    message) and 2 on a usage error. With --json, an error is also printed to stdout as JSON.
    """

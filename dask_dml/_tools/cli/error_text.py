"""Which errors the `dask dml` commands print as one line, and how they word them."""

from __future__ import annotations

import json
import re
from functools import partial

import click

from dask_dml.errors import DaskDMLError

# The Python argument behind each option of another name. `fit --detach` gives --model to `submit`.
_ARGUMENTS = {"--encode": "encodings", "--model": "output"}


def list_user_errors() -> tuple[type[BaseException], ...]:
    """Return the errors that users can fix. Any other error is a bug, and keeps its traceback."""
    # Every `dask` command imports this module, so the slow import is not at the top.
    from distributed import CancelledError, KilledWorker

    return (
        DaskDMLError,
        OSError,
        ImportError,
        ValueError,
        MemoryError,
        KilledWorker,
        CancelledError,
    )


def print_error(error: BaseException, message: str) -> None:
    """Print an error to stdout as JSON."""
    click.echo(json.dumps({"error": message, "type": type(error).__name__}, indent=2))


def format_for_command(message: object, command: click.Command | None) -> str:
    """Format a message as one line, replacing Python arguments with the command's options.

    For example, ``missing='drop'`` becomes ``--missing drop`` if the command has that option.
    """
    text = " ".join(str(message).split()) or type(message).__name__
    options = [] if command is None else command.params
    for option in options:
        if isinstance(option, click.Option):
            name = _ARGUMENTS.get(option.opts[0], option.name)
            # A value is a boolean, an ellipsis, a quoted string, a list, or a dict with one entry.
            value_pattern = r"True|False|\.\.\.|'[^']*'|\[[^\]]*\]|\{[^}]*\}"
            argument_pattern = rf"\b{name}=({value_pattern})"
            text = re.sub(argument_pattern, partial(_as_option, option), text)
    text = re.sub(r"\w+\((--[^()]*)\)", r"\1", text)  # "Class(--x y)" becomes "--x y".
    return text.replace("pass --", "use --")


def _as_option(option: click.Option, argument: re.Match[str]) -> str:
    """Rewrite a matched argument: ``drop=['a', 'b c']`` becomes ``--drop a --drop 'b c'``."""
    literal = argument[1]
    flag = option.opts[0]
    if literal == "True":
        return flag
    if literal == "False":
        return option.secondary_opts[0] if option.secondary_opts else argument[0]
    if literal == "...":
        return f"{flag} {option.metavar or literal}"
    values = re.findall(r"'([^']*)'", literal) or ["..."]
    if literal.startswith("{"):
        values = ["=".join(values)]
    words = []
    for value in values:
        needs_quotes = re.fullmatch(r"[\w.=-]+", value) is None
        words += [flag, repr(value) if needs_quotes else value]
    return " ".join(words)

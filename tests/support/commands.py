"""Runs the commands of `dask dml` in this process."""

from __future__ import annotations

import json

from click.testing import CliRunner

from dask_dml._cli import main


def call(*arguments, status=0):
    """Run a command, and return its result."""
    result = CliRunner().invoke(main, [str(argument) for argument in arguments])
    assert result.exit_code == status, result.output
    return result


def call_json(*arguments):
    """Run a command with `--json`, and return what it printed."""
    return json.loads(call(*arguments, "--json").stdout)


def assert_one_line(text):
    """Check that an error is a single line."""
    assert text.endswith("\n")
    assert text.count("\n") == 1, text
    assert text.startswith("Error: ")

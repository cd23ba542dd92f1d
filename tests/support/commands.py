"""Runs the commands of `dask dml`."""

from __future__ import annotations

import json
import subprocess
import sys

from click.testing import CliRunner

from dask_dml._tools.cli import main

# Every model imports scikit-learn.
MODEL_LIBRARIES = {"sklearn", "torch"}
_TRACING_PROGRAM = """
import sys
from dask.__main__ import main
try:
    main()
finally:
    print("imported:", *sys.modules)
"""


def call(*arguments, status=0):
    """Run a command, and return its result."""
    result = CliRunner().invoke(main, [str(argument) for argument in arguments])
    assert result.exit_code == status, result.output
    return result


def call_json(*arguments):
    """Run a command with `--json`, and return what it printed."""
    return json.loads(call(*arguments, "--json").stdout)


def trace_imports(*arguments, status=0):
    """Run a command in a new process, and return its stdout and the modules that it imported."""
    command = [sys.executable, "-c", _TRACING_PROGRAM, "dml", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == status, done.stderr
    output, modules = done.stdout.rsplit("imported:", maxsplit=1)
    return output, set(modules.split())


def assert_one_line(text):
    """Check that an error is a single line."""
    assert text.endswith("\n")
    assert text.count("\n") == 1, text
    assert text.startswith("Error: ")

"""The examples of each page run from top to bottom, as they are printed."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest
from click.testing import CliRunner
from distributed import Client
from distributed.deploy import Cluster

from dask_dml._cli import main
from dask_dml.datasets import flights

ROOT = Path(__file__).resolve().parent.parent
# Blocks that need somebody else's cluster or bucket are fenced as ```py, and do not run.
EXAMPLE = re.compile(r"^```python\n(.*?)^```", re.DOTALL | re.MULTILINE)
PAGES = [
    page
    for page in (ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md")))
    if EXAMPLE.search(page.read_text("utf-8"))
]
# They start clusters, or compare many models.
SLOW_PAGES = ("choosing-a-tool", "clusters", "faults", "how-to", "layouts", "training", "tutorial")


@pytest.mark.parametrize(
    "page",
    [
        pytest.param(page, id=page.stem, marks=pytest.mark.slow if page.stem in SLOW_PAGES else ())
        for page in PAGES
    ],
)
def test_the_examples_of_a_page_run(page, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    text = page.read_text("utf-8")
    names: dict[str, object] = {"__name__": "__main__"}
    try:
        for example in EXAMPLE.finditer(text):
            # Empty lines before the example let an error name the line of the page.
            above = "\n" * text.count("\n", 0, example.start(1))
            exec(compile(above + example[1], str(page), "exec"), names)
    finally:
        for value in list(names.values()):
            if isinstance(value, Client | Cluster):
                value.close()


def test_the_docs_stay_short():
    # Counted as `wc -w` does. Generated pages, and the proofs for developers, may be long.
    pages = (ROOT / "README.md", *(ROOT / "docs").glob("*.md"))
    words = {page.stem: len(page.read_text("utf-8").split()) for page in pages}
    for free in ("api", "performance_figures", "solvers"):
        words.pop(free)
    assert words.pop("README") <= 500
    assert words.pop("tutorial") <= 1_200
    assert words.pop("index") <= 500
    assert sum(words.values()) <= 19_000


@pytest.mark.parametrize("page", sorted((ROOT / "docs").glob("*.md")), ids=lambda page: page.stem)
def test_every_link_has_a_text_of_its_own(page):
    # Sphinx fills empty ones in. Editors and Git hosts show a sentence without them.
    assert re.findall(r"\[\]\([^)]*\)|{(?:doc|ref)}", page.read_text("utf-8")) == []


@pytest.mark.slow
def test_the_commands_of_the_command_line_page_run_one_after_the_other(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    flights.write("flights", days=10)
    text = (ROOT / "docs" / "command-line.md").read_text("utf-8").replace("\\\n", "")
    commands = re.findall(r"^\$ dask dml (.*)", text.split("| command |")[0], re.MULTILINE)
    assert commands
    for command in commands:
        done = CliRunner().invoke(main, shlex.split(command, comments=True))
        assert done.exit_code == 0, f"{command}: {done.output}"

"""The examples in the documentation run as printed, and readers can find what they look for."""

from __future__ import annotations

import inspect
import re
import shlex
from pathlib import Path

import pytest
from click.testing import CliRunner
from distributed import Client
from distributed.deploy import Cluster
from support.networks import require_torch

import dask_dml
from dask_dml._tools.cli import main
from dask_dml.datasets import flights

ROOT = Path(__file__).resolve().parents[2]
# Blocks that need somebody else's cluster or bucket are fenced as ```py, and do not run.
EXAMPLE = re.compile(r"^```python\n(.*?)^```", re.DOTALL | re.MULTILINE)
# The commands in blocks that are fenced as ```bash run between the examples.
STEP = re.compile(r"^```(python|bash)\n(.*?)^```", re.DOTALL | re.MULTILINE)
GUIDES = sorted([ROOT / "docs" / "index.md", *(ROOT / "docs").glob("[a-z]*/*.md")])
PAGES = [page for page in (ROOT / "README.md", *GUIDES) if EXAMPLE.search(page.read_text("utf-8"))]


@pytest.mark.slow(ci_cases=4)
@pytest.mark.filterwarnings("ignore:.* needs counts in bins from the parties")  # as its page says
@pytest.mark.filterwarnings("ignore:.* discloses the target to all of")  # likewise
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_the_examples_of_a_page_run(page, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    text = page.read_text("utf-8")
    if "from torch" in text:
        require_torch()
    names: dict[str, object] = {"__name__": "__main__"}
    try:
        for example in STEP.finditer(text):
            if example[1] == "bash":
                run_commands(re.findall("^dask dml (.*)", example[2].replace("\\\n", ""), re.M))
                continue
            # Empty lines before the example let an error name the line of the page.
            above = "\n" * text.count("\n", 0, example.start(2))
            exec(compile(above + example[2], str(page), "exec"), names)
    finally:
        for value in list(names.values()):
            if isinstance(value, Client | Cluster):
                value.close()


@pytest.mark.parametrize(
    ("term", "page"),
    [
        ("deterministic", "reference/versions"),
        ("fault toleran", "distributed/fault-tolerance"),  # The search stems its words.
        ("federated", "distributed/federated-learning"),
        ("hyperparameter", "models/evaluation"),
        ("one-hot", "data/preprocessing"),
    ],
)
def test_a_common_search_term_is_in_a_heading_of_its_page(term, page):
    # Sphinx's search ranks a match in a heading above matches in the text.
    prose = EXAMPLE.sub("", (ROOT / "docs" / f"{page}.md").read_text("utf-8"))
    assert re.search(f"^#+ .*{term}", prose, re.IGNORECASE | re.MULTILINE)


def test_the_code_on_the_front_page_needs_no_scrolling():
    # In a window of 800 to 1,440 pixels, the theme's column has room for 90 characters.
    front_page = "".join(
        (ROOT / page).read_text("utf-8") for page in ("README.md", "docs/index.md")
    )
    lines = "".join(EXAMPLE.findall(front_page)).splitlines()
    assert [line for line in lines if len(line) > 88] == []


def public_names(module):
    """Yield the module and the name of everything public in `module` and its submodules."""
    for name in module.__all__:
        value = getattr(module, name)
        if inspect.ismodule(value) and module is not dask_dml.datasets:
            yield from public_names(value)
        elif name != "__version__":
            yield module.__name__, name


def test_the_api_reference_lists_every_public_name():
    sections = (ROOT / "docs" / "reference/api.md").read_text("utf-8").split("\n## ")[1:]
    listed = {
        (re.search(r"currentmodule:: (\S+)", section)[1], entry or mention)
        for section in sections
        for entry, mention in re.findall(r"^   (\w+)$|`(\w+)`", section, re.MULTILINE)
    }
    assert set(public_names(dask_dml)) - listed == set()


@pytest.mark.slow(ci_cases=3)
@pytest.mark.parametrize(
    "page", ["CONTRIBUTING.md", "docs/background/architecture.md", "docs/background/extending.md"]
)
def test_the_files_and_names_that_a_page_for_developers_mentions_exist(page):
    text = (ROOT / page).read_text("utf-8")
    files = [*(ROOT / "dask_dml").rglob("*.py*"), *(ROOT / "tests").rglob("*.py")]
    files += ROOT.glob("*.py")
    code = {
        file.as_posix(): file.read_text("utf-8") for file in files if file.suffix in (".py", ".pyi")
    }

    def list_words(path):
        matching = " ".join(source for name, source in code.items() if f"/{path}" in name)
        return set(re.findall(r"\w+", matching))

    paths = re.findall(r"`([\w/]+\.pyi?|_[\w/]+/)`", text)
    assert [path for path in paths if not list_words(path)] == []
    places = re.findall(r"`(\w+)`\s+(?:in |of |\()`([\w/]+\.py)`", text)
    assert [(name, path) for name, path in places if name not in list_words(path)] == []
    private_names = set(re.findall(r"`(_\w+)`", text))
    assert private_names - list_words("dask_dml/") == set()


def test_the_gallery_has_a_card_for_every_notebook():
    gallery = (ROOT / "docs" / "getting-started/gallery.md").read_text("utf-8")
    notebooks = sorted(path.stem for path in (ROOT / "notebooks").glob("*.ipynb"))
    assert re.findall(r":link: ../generated/(\w+)", gallery) == notebooks


@pytest.mark.parametrize("page", GUIDES, ids=lambda page: page.stem)
def test_every_link_has_a_text_of_its_own(page):
    # Sphinx fills empty ones in. Editors and Git hosts show a sentence without them.
    assert re.findall(r"\[\]\([^)]*\)|{(?:doc|ref)}", page.read_text("utf-8")) == []


@pytest.mark.slow
def test_the_commands_of_the_command_line_page_run_one_after_the_other(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    flights.write("flights", days=10)
    text = (ROOT / "docs" / "reference/command-line.md").read_text("utf-8").replace("\\\n", "")
    commands = re.findall(r"^\$ dask dml (.*)", text.split("| Command |")[0], re.MULTILINE)
    run_commands(commands)


def run_commands(commands):
    assert commands
    for command in commands:
        done = CliRunner().invoke(main, shlex.split(command, comments=True))
        assert done.exit_code == 0, f"{command}: {done.output}"


@pytest.mark.exhaustive
def test_the_maps_of_the_xarray_guide_show_the_planted_patterns(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = {}
    exec("".join(EXAMPLE.findall((ROOT / "docs" / "data/xarray.md").read_text("utf-8"))), names)
    maps = names["maps"]
    assert (maps.isnull() == names["sst"][0].isnull()).all()
    assert abs(names["xr"].corr(maps[0], maps.lat.broadcast_like(maps[0]))) > 0.99
    assert abs(names["xr"].corr(maps[1], names["warm_tongue"])) > 0.99

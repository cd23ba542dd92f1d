"""Every notebook runs from top to bottom, and is kept with the outputs of such a run."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from support.networks import require_torch
from support.tiers import soak

FOLDER = Path(__file__).resolve().parents[2] / "notebooks"
NOTEBOOKS = sorted(path.name for path in FOLDER.glob("*.ipynb"))
PATHS = re.compile(r"/(?:home|root|Users|private|var|work|opt)/[\w.-]+")
FORK_WORKERS = """
from support.clusters import cheap_workers
_settings = cheap_workers()
_settings.__enter__()
"""


def read(name):
    # Jupyter's packages are slow to load, and only the process that runs these tests needs them.
    import nbformat

    notebook = nbformat.read(FOLDER / name, as_version=4)
    nbformat.validate(notebook)
    return notebook


def code_cells(notebook):
    return [cell for cell in notebook.cells if cell.cell_type == "code"]


@pytest.mark.slow
@pytest.mark.parametrize("name", NOTEBOOKS)
@pytest.mark.parametrize("startup", [FORK_WORKERS, soak("")], ids=["forked", "spawned"])
def test_a_notebook_runs_in_any_folder(name, startup, tmp_path, monkeypatch):
    from nbclient import NotebookClient

    # Kernels keep files of their own, which should not land in the home folder.
    for variable in ("IPYTHONDIR", "JUPYTER_RUNTIME_DIR", "JUPYTER_DATA_DIR"):
        monkeypatch.setenv(variable, str(tmp_path / variable))
    profile = tmp_path / "IPYTHONDIR" / "profile_default" / "startup"
    profile.mkdir(parents=True)
    (profile / "workers.py").write_text(startup)
    folder = tmp_path / "elsewhere"
    folder.mkdir()
    notebook = read(name)
    if any("from torch" in cell.source for cell in code_cells(notebook)):
        require_torch()
    resources = {"metadata": {"path": str(folder)}}
    NotebookClient(notebook, timeout=600, kernel_name="python3", resources=resources).execute()
    assert list(folder.iterdir()) == []
    shown = [o.get("data", {}).get("text/plain") for c in code_cells(notebook) for o in c.outputs]
    assert "False" not in shown  # a cell that compares says so


@pytest.mark.slow(ci_cases=len(NOTEBOOKS))
@pytest.mark.parametrize("name", NOTEBOOKS)
def test_a_notebook_is_kept_with_its_outputs(name):
    notebook = read(name)
    cells = code_cells(notebook)
    assert [cell.execution_count for cell in cells] == list(range(1, len(cells) + 1))
    outputs = [output for cell in cells for output in cell.outputs]
    kinds = {output.output_type for output in outputs}
    assert "error" not in kinds
    assert any("image/png" in output.get("data", {}) for output in outputs)
    assert not any(output.get("name") == "stderr" for output in outputs)
    # No paths of the machine that ran it.
    assert PATHS.findall("".join(cell.source + str(cell.outputs) for cell in cells)) == []

"""`import dask_dml` gives the public names, and loads no heavy packages."""

from __future__ import annotations

import json
import subprocess
import sys
from importlib import import_module
from importlib.metadata import entry_points, version
from pathlib import Path
from pkgutil import iter_modules

import click
import pytest

import dask_dml
from dask_dml import errors

ROOT = Path(__file__).resolve().parents[2]

PUBLIC = {
    "Checkpoint",
    "Dataset",
    "FaultPolicy",
    "Job",
    "JoinedRows",
    "OwnedDataset",
    "ProgressBar",
    "Runtime",
    "__version__",
    "attach",
    "jobs",
    "doctor",
    "compare",
    "export",
    "compare_models",
    "ingest",
    "load_model",
    "open_dataset",
    "profile",
    "read_frame",
    "save",
    "submit",
    "supervise",
    "tabular_pipeline",
    "write_dataset",
    "write_report",
}
# Optional, slow to load, or both: whoever needs one imports it when it is needed.
LATE = ("IPython", "bokeh", "ipywidgets", "matplotlib", "polars", "pyarrow", "s3fs", "torch")


def list_public_modules(package):
    """The package, and every module in it whose path has no private part."""
    yield package
    for each in iter_modules(getattr(package, "__path__", [])):
        if not each.name.startswith("_"):
            yield from list_public_modules(import_module(f"{package.__name__}.{each.name}"))


MODULES = list(
    dict.fromkeys([*list_public_modules(dask_dml), *list_public_modules(dask_dml.datasets)])
)


def test_all_is_the_public_surface():
    submodules = {each.__name__.split(".")[1] for each in MODULES[1:]}
    assert sorted(dask_dml.__all__) == sorted(PUBLIC | submodules)


@pytest.mark.parametrize("module", MODULES, ids=lambda module: module.__name__)
def test_dir_lists_exactly_the_public_names(module):
    assert dir(module) == sorted(module.__all__)
    assert all(hasattr(module, name) for name in module.__all__)


@pytest.mark.parametrize("name", sorted(PUBLIC - {"__version__"}))
def test_a_public_name_is_there_and_documented(name):
    assert getattr(dask_dml, name).__doc__


def test_the_version_is_that_of_the_installed_package():
    assert dask_dml.__version__ == version("dask-dml")


def test_every_exception_is_a_dask_dml_error():
    classes = [value for value in vars(errors).values() if isinstance(value, type)]
    assert len(classes) > 5
    assert all(
        issubclass(
            value, UserWarning if value.__name__.endswith("Warning") else errors.DaskDMLError
        )
        for value in classes
    )


def run_python(code):
    """The JSON that a new process prints."""
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True, cwd=ROOT
    )
    return json.loads(done.stdout)


@pytest.mark.slow
def test_import_leaves_optional_packages_alone():
    code = f"""
import json, sys
import dask.array, distributed, sklearn
before = set(sys.modules)
import dask_dml
print(json.dumps([name for name in {LATE!r} if name in sys.modules and name not in before]))
"""
    assert run_python(code) == []


@pytest.mark.slow
def test_a_first_script_imports_neither_storage_nor_jobs():
    code = """
import json, sys
import numpy as np
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.linear_model import LogisticRegression
from dask_dml.model_selection import GridSearchCV, train_test_split
from dask_dml.preprocessing import TableVectorizer
X = np.random.default_rng(0).normal(size=(100, 2))
for model in (LogisticRegression(), HistGradientBoostingClassifier(max_iter=1)):
    model.fit(X, X[:, 0] > 0).predict(X)
unused = (
    "bokeh", "zarr", "dask_dml._distributed.executor", "dask_dml._call.jobs.board",
    "dask_dml._call.monitoring.dashboard",
)
print(json.dumps([name for name in unused if name in sys.modules]))
"""
    assert run_python(code) == []


@pytest.mark.slow
def test_a_dask_command_of_another_package_does_not_wait_for_ours():
    code = """
import json, sys
import dask.cli, dask_dml._tools.cli
heavy = ("dask.array", "distributed", "numpy", "pandas", "scipy", "sklearn", "zarr")
print(json.dumps([name for name in heavy if name in sys.modules]))
"""
    assert run_python(code) == []


def test_dask_finds_the_command():
    (entry,) = entry_points(group="dask_cli", name="dml")
    assert entry.value == "dask_dml._tools.cli:main"
    command = entry.load()
    assert isinstance(command, click.Group)
    assert command.name == "dml"  # Dask registers it by its own name

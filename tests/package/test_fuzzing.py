"""A short form of the fuzzing that `tests/fuzzing/run.py` does for as long as somebody wants."""

from __future__ import annotations

import ast
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from pkgutil import iter_modules

import numpy as np
import pytest
from fuzzing.programs import Program, catalog
from sklearn.base import BaseEstimator
from support.tiers import soak

import dask_dml

FOLDER = Path(__file__).parents[1] / "fuzzing"
NAMES = [module.name for module in iter_modules([str(FOLDER)]) if module.name != "run"]
# Each takes a few seconds. A limit on the time would give a faster machine other inputs.
N_ATTEMPTS = {"arguments": 60, "csv_files": 40, "exports": 2, "programs": 1, "saved_files": 10}


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("factor", [1, soak(50)])
@pytest.mark.parametrize("name", NAMES)
def test_random_inputs_are_read_right_or_refused(name, factor):
    limits = ["--attempts", str(factor * N_ATTEMPTS[name]), "--seconds", "inf"]
    command = [sys.executable, str(FOLDER / "run.py"), name, *limits]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]


@pytest.mark.filterwarnings("ignore")  # both sides warn, of convergence for example
@pytest.mark.parametrize(
    "seed", [0, 3, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2, 4))]
)
@pytest.mark.slow(quick_cases=1)
def test_a_random_program_agrees_with_pandas_and_scikit_learn(seed, tmp_path):
    Program(np.random.default_rng(seed), tmp_path).run(without=["embeddings"])  # a download


def list_public_names():
    """Yield the estimators, transformers, splitters and metrics of the public modules."""
    for name in catalog.MODULES:
        module = import_module(f"dask_dml.{name}")
        for each in getattr(module, "__all__", dir(module)):
            value = getattr(module, each)
            is_decorated = hasattr(value, "__wrapped__") and not each.startswith("plot_")
            is_metric = is_decorated or each.endswith("_score")
            is_inference = each in ("LikelihoodRatio", "Summary", "likelihood_ratio")
            if is_metric or not (name.startswith("metrics") or is_inference):
                yield each


def test_every_estimator_transformer_splitter_and_metric_takes_part_in_the_programs():
    trees = [ast.parse(path.read_text("utf-8")) for path in (FOLDER / "programs").glob("*.py")]
    nodes = [node for tree in trees for node in ast.walk(tree)]
    used = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    used |= {node.value for node in nodes if isinstance(node, ast.Constant)}
    # The programs make tables. Random cubes are in test_gridded.py.
    assert {*list_public_names()} - used == {"Gridded"}


def test_the_programs_know_every_module_that_exports_an_estimator():
    known = {getattr(catalog.OURS, name) for name in list_public_names()}
    # core has the base class. The others have no counterpart in scikit-learn, the programs' oracle.
    exempt = ("core", "neural_network", "optimize", "privacy", "recommendation")
    for each in iter_modules(dask_dml.__path__, "dask_dml."):
        if each.name.removeprefix("dask_dml.") not in exempt and "._" not in each.name:
            module = import_module(each.name)
            exported = [getattr(module, name) for name in getattr(module, "__all__", ())]
            classes = {c for c in exported if isinstance(c, type) and issubclass(c, BaseEstimator)}
            assert classes <= known, each.name

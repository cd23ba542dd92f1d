"""The files of a release agree with each other; `make dist` builds and tries them."""

from __future__ import annotations

import re
import sys
import tomllib
from pathlib import Path

import pytest
import yaml

import dask_dml

ROOT = Path(__file__).resolve().parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
RECIPE = yaml.safe_load((ROOT / "conda" / "recipe.yaml").read_text("utf-8"))
IMPORT = re.compile(r"^( *)(?:from|import) (\w+)[\w.]*(?: import | as \w+|  #|$)", re.MULTILINE)
# These modules are themselves only imported by the feature that needs the extra.
LAZY_MODULES = {"pacific_sst.py", "s3.py", "to_onnx.py"}
CONDA_NAMES = {"duckdb": "python-duckdb", "msgpack": "msgpack-python"}


def test_the_conda_recipe_has_the_version_and_dependencies_of_the_package():
    wanted = [f"python {PROJECT['requires-python']}"]
    for dependency in PROJECT["dependencies"]:
        name, versions = re.fullmatch(r"([\w-]+)(?:\[.*\])?(.*)", dependency).groups()
        wanted.append(f"{CONDA_NAMES.get(name, name)} {versions}")
    assert RECIPE["requirements"]["run"] == wanted
    assert RECIPE["context"]["version"] == dask_dml.__version__
    assert RECIPE["about"]["summary"] == PROJECT["description"]


def names_of(requirements):
    return {re.match(r"[\w-]+", each).group().lower().replace("-", "_") for each in requirements}


def test_every_imported_package_is_declared():
    """An import at the top of a module needs a dependency; one in a function may use an extra."""
    # s3fs needs a narrow range of botocore, which pip finds slowly if we ask for botocore too.
    distributions = {
        "botocore": "s3fs",
        "nacl": "pynacl",
        "nats": "nats_py",
        "sklearn": "scikit_learn",
    }
    required = names_of(PROJECT["dependencies"]) | sys.stdlib_module_names | {"dask_dml"}
    extras = PROJECT["optional-dependencies"]
    for_users = extras.keys() - {"dev", "docs", "lint", "test"}
    optional = names_of(each for extra in for_users for each in extras[extra])
    undeclared = set()
    for path in [*ROOT.glob("dask_dml/**/*.py"), *ROOT.glob("datasets/*.py")]:
        for indent, name in IMPORT.findall(path.read_text("utf-8")):
            is_lazy = indent or path.name in LAZY_MODULES
            if distributions.get(name, name) not in (required | optional if is_lazy else required):
                undeclared.add((path.name, name))
    assert not undeclared


def test_only_dasks_calendar_versions_have_an_upper_bound():
    """Such a bound expires soon, so it is only worth it where we use internals."""
    groups = [PROJECT["dependencies"], *PROJECT["optional-dependencies"].values()]
    bounded = [each for group in groups for each in group if re.search(r"<=?20\d\d", each)]
    assert names_of(bounded) == {"dask", "distributed"}


@pytest.mark.parametrize("library", ["dask", "distributed", "scikit-learn"])
def test_a_library_whose_internals_we_use_is_bounded_at_a_minor_release(library):
    (requirement,) = (each for each in PROJECT["dependencies"] if each.startswith(library))
    assert re.search(r",<\d+\.\d+$", requirement)

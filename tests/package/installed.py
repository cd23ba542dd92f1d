"""Tries the package as users install it; `make dist` runs this in an empty environment.

Nothing here imports from the checkout or needs pytest.
"""

from __future__ import annotations

import json
import subprocess
import sys
import sysconfig
from importlib import import_module
from importlib.metadata import distribution, files, version
from pathlib import Path
from pkgutil import walk_packages
from tempfile import TemporaryDirectory

import numpy as np
import pandas as pd
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml._math import kernels
from dask_dml.linear_model import LogisticRegression
from dask_dml.preprocessing import TableVectorizer

ROOT = Path(__file__).resolve().parents[2]
INSTALLED = Path(dml.__file__).parent
MODULE_SUFFIXES = (".pyd", ".so")


def check_files():
    """All files of the package are installed, and all modules load without extras."""
    assert not INSTALLED.is_relative_to(ROOT / "dask_dml"), "this is the checkout"
    for folder, name in ((ROOT / "dask_dml", ""), (ROOT / "datasets", "datasets")):
        own = {path.relative_to(folder) for path in folder.rglob("*") if path.is_file()}
        own -= {path for path in own if path.suffix in MODULE_SUFFIXES}
        missing = [
            str(path)
            for path in sorted(own)
            if "__pycache__" not in path.parts and not (INSTALLED / name / path).exists()
        ]
        assert not missing, f"pyproject.toml leaves out {missing}"
    for module in walk_packages(dml.__path__, "dask_dml."):
        if not module.name.endswith("._avx2"):  # The package loads this where the CPU can run it.
            import_module(module.name)
    assert any(path.name == "LICENSE" for path in files("dask-dml") or ())


def check_kernels():
    """The modules are those of this platform, and serve every version of Python."""
    is_x86 = sysconfig.get_platform().endswith(("amd64", "universal2", "x86_64"))
    names = ["_avx2", "_baseline"] if is_x86 else ["_baseline"]
    suffix = ".pyd" if sys.platform == "win32" else ".abi3.so"
    found = [path.name for path in INSTALLED.rglob("*") if path.suffix in MODULE_SUFFIXES]
    assert sorted(found) == [name + suffix for name in names], found
    assert "Tag: cp311-abi3-" in distribution("dask-dml").read_text("WHEEL")


def check_fit(folder):
    """A pipeline learns from a raw table, is saved, and predicts the same when it is loaded."""
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"amount": rng.normal(size=2_000), "shop": rng.choice([*"abc"], 2_000)})
    table["returned"] = table["amount"] + (table["shop"] == "a") + rng.logistic(size=2_000) > 0.0
    table.to_csv(folder / "orders.csv", index=False)
    X = table[["amount", "shop"]]
    y = table["returned"]
    model = make_pipeline(TableVectorizer(), LogisticRegression()).fit(X, y)
    dml.save(model, folder / "model.zarr")
    found = dml.load_model(folder / "model.zarr").predict_proba(X)
    assert np.array_equal(found, model.predict_proba(X))
    dml.write_report(model, folder / "report.html", X, y)
    assert "</html>" in (folder / "report.html").read_text("utf-8")


def check_commands(folder):
    """Dask finds the commands, which fit and evaluate a model."""

    def run(*words):
        command = [Path(sys.executable).with_name("dask"), "dml", *words, "--json"]
        done = subprocess.run(command, cwd=folder, check=True, stdout=subprocess.PIPE)
        return json.loads(done.stdout)

    run("fit", "orders.csv", "--target", "returned", "--model", "other.zarr")
    found = run("evaluate", "other.zarr", "orders.csv", "--target", "returned")
    assert found["accuracy"] > 0.6, found


if __name__ == "__main__":
    check_files()
    check_kernels()
    with TemporaryDirectory() as folder:
        check_fit(Path(folder))
        check_commands(Path(folder))
    python = ".".join(map(str, sys.version_info[:2]))
    print(
        f"dask_dml {version('dask-dml')} works on Python {python}, with {kernels.INSTRUCTION_SET}"
    )

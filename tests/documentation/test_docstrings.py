"""Every public function and class has an example, and every example prints what it says."""

from __future__ import annotations

import doctest
import inspect
from importlib import import_module
from pkgutil import walk_packages

import pytest

import dask_dml
import dask_dml.datasets

MODULES = {
    name: import_module(name)
    for package in (dask_dml, dask_dml.datasets)
    for name in [
        package.__name__,
        *(each.name for each in walk_packages(package.__path__, f"{package.__name__}.")),
    ]
}
PUBLIC = {
    f"{path}.{name}": value
    for path, module in MODULES.items()
    if "._" not in path
    for name in module.__all__
    if inspect.isclass(value := getattr(module, name)) or inspect.isfunction(value)
}
# They read real datasets. No model belongs here: its example makes sure that `make test` fits it.
SLOW = ("dask_dml.datasets.flights", "dask_dml.datasets.movielens_100k")


def is_ours(value) -> bool:
    """Whether an object is defined here, rather than passed on from scikit-learn."""
    wrappers_module = getattr(value, "__globals__", {}).get("__name__", "")
    return value.__module__.startswith("dask_dml") or wrappers_module.startswith("dask_dml")


def collect_examples():
    finder = doctest.DocTestFinder()
    tests = [test for module in MODULES.values() for test in finder.find(module)]
    # Wrappers of scikit-learn's functions claim its modules as theirs, so `find` passes them by.
    for name, value in PUBLIC.items():
        if is_ours(value) and value.__module__ not in MODULES:
            tests += finder.find(value, name, module=False, globs={})
    for test in {test.docstring: test for test in tests if test.examples}.values():
        is_slow = any(word in test.name for word in SLOW)
        yield pytest.param(test, id=test.name, marks=pytest.mark.slow if is_slow else ())


def test_every_public_function_and_class_has_an_example():
    ours = {name: value for name, value in PUBLIC.items() if is_ours(value)}
    assert [name for name, value in ours.items() if ">>> " not in (value.__doc__ or "")] == []


@pytest.mark.parametrize("example", list(collect_examples()))
def test_an_example_prints_what_it_says(example, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    if "torch" in example.docstring:
        pytest.importorskip("torch")
    # Users copy public examples, so those get none of their module's names.
    if any(example.docstring == value.__doc__ for value in PUBLIC.values()):
        example.globs = {"__name__": "__main__"}
    report: list[str] = []
    runner = doctest.DocTestRunner(
        verbose=False, optionflags=doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
    )
    assert not runner.run(example, out=report.append).failed, "".join(report)
    assert list(tmp_path.iterdir()) == []

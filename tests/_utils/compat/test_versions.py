"""A library that lacks one of the internals that we use is named, with the versions that work."""

import runpy
from importlib import import_module

import pytest


@pytest.mark.parametrize(
    ("module", "library", "internal"),
    [
        ("dask", "dask", "dask._expr.Expr._simplify_up"),
        ("distributed", "distributed", "distributed.versions.get_versions"),
        ("scheduler", "distributed", "distributed.Scheduler.adaptive_target"),
        ("sklearn", "scikit-learn", "sklearn.utils.validation._check_monotonic_cst"),
    ],
)
def test_a_missing_internal_is_explained(module, library, internal, monkeypatch):
    path = import_module(f"dask_dml._utils.compat.{module}").__file__
    monkeypatch.delattr(internal)
    name = internal.rpartition(".")[2]
    with pytest.raises(ImportError, match=rf"{name}.* Install '{library}\S*>=\d"):
        runpy.run_path(path)

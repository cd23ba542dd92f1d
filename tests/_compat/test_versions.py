"""A library that lacks one of the internals that we use is named, with the versions that work."""

import runpy
from importlib import import_module
from importlib.metadata import requires

import pytest

from dask_dml._compat.versions import TESTED_VERSIONS


@pytest.mark.parametrize(
    ("module", "library", "internal"),
    [
        ("dask", "dask", "dask._expr.Expr._simplify_up"),
        ("distributed", "distributed", "distributed.versions.get_versions"),
        ("scheduler", "distributed", "distributed.Scheduler.adaptive_target"),
        ("numba", "numba", "numba.core.ccallback.CFunc"),
        ("sklearn", "scikit-learn", "sklearn.utils.validation._num_samples"),
    ],
)
def test_a_missing_internal_is_explained(module, library, internal, monkeypatch):
    path = import_module(f"dask_dml._compat.{module}").__file__
    monkeypatch.delattr(internal)
    name = internal.rpartition(".")[2]
    with pytest.raises(ImportError, match=rf"{name}.* tested with {library} \d"):
        runpy.run_path(path)


def test_the_oldest_tested_versions_are_the_oldest_allowed():
    for library, (oldest, _) in TESTED_VERSIONS.items():
        assert any(r.startswith(library) and f">={oldest}" in r for r in requires("dask-dml"))

"""Rules that import-linter cannot state; its own are in pyproject.toml."""

import ast
import re
from graphlib import TopologicalSorter
from pathlib import Path

import grimp
import pytest


def test_no_module_imports_itself_through_others():
    graph = grimp.build_graph("dask_dml", cache_dir=None)
    imports = {name: graph.find_modules_directly_imported_by(name) for name in graph.modules}
    # A cycle raises CycleError, which names its modules.
    assert set(TopologicalSorter(imports).static_order()) == graph.modules


PACKAGE = Path(__file__).parents[2] / "dask_dml"
# The functions and methods of Dask that compute a graph and wait for it.
BLOCKING = {"compute", "compute_chunk_sizes", "categorize", "to_parquet", "to_zarr"}
SCOPES = {"using_cluster", "Scope"}
# These objects have a `compute` that does not block, or that is not Dask's.
OTHER_RECEIVERS = {"client", "plan", "features"}
MAY_COMPUTE = re.compile(rf"\.({'|'.join(BLOCKING)})\(|from dask(\.base)? import (\(|.*compute)")


def list_unsupervised(node):
    """Yield the line of each computation that is neither in a scope nor kept off the cluster."""
    match node:
        case ast.With(items=items) if any(ast.unparse(i).split("(")[0] in SCOPES for i in items):
            return
        case ast.ImportFrom(module="dask" | "dask.base", names=names):
            if any(name.name == "compute" for name in names):
                yield node.lineno
        case ast.Call(func=ast.Attribute(value=receiver, attr=name)) if name in BLOCKING:
            is_local = any(keyword.arg == "scheduler" for keyword in node.keywords)
            is_own = ast.unparse(receiver) == "self" and node.args
            if not (is_local or is_own or ast.unparse(receiver) in OTHER_RECEIVERS):
                yield node.lineno
    for child in ast.iter_child_nodes(node):
        yield from list_unsupervised(child)


def test_no_graph_is_computed_outside_a_supervised_scope():
    """Use the functions of `collections/compute.py`. The fault matrix finds implicit calls."""
    unsupervised = [
        f"{path.relative_to(PACKAGE)}:{line}"
        for path in PACKAGE.rglob("*.py")
        if MAY_COMPUTE.search(code := path.read_text(encoding="utf-8"))
        for line in list_unsupervised(ast.parse(code))
    ]
    assert unsupervised == []


@pytest.mark.parametrize(
    "code", ["X.sum().compute()", "dask.compute(X)", "from dask import compute", "X.to_parquet(p)"]
)
def test_an_unsupervised_computation_is_found(code):
    assert MAY_COMPUTE.search(code)
    assert [*list_unsupervised(ast.parse(code))] == [1]
    assert [*list_unsupervised(ast.parse(f"with using_cluster(): {code}"))] == []

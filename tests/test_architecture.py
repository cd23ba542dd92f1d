"""Rules for imports that import-linter cannot state; its own are in pyproject.toml."""

from graphlib import TopologicalSorter

import grimp


def test_no_module_imports_itself_through_others():
    graph = grimp.build_graph("dask_dml", exclude_type_checking_imports=True, cache_dir=None)
    imports = {name: graph.find_modules_directly_imported_by(name) for name in graph.modules}
    # A cycle raises CycleError, which names its modules.
    assert set(TopologicalSorter(imports).static_order()) == graph.modules

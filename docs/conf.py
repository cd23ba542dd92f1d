"""Configuration of the documentation."""

from __future__ import annotations

from dask_dml import __version__

project = "dask_dml"
author = "dask_dml developers"
copyright = "2026, dask_dml developers"
release = version = __version__

extensions = [
    "myst_parser",
    "numpydoc",
    "sphinx.ext.autodoc",
    "sphinx.ext.autosummary",
    "sphinx.ext.mathjax",
    "sphinx.ext.viewcode",
]
exclude_patterns = ["_build", "performance_figures.md"]
# Docstrings of scikit-learn, which our classes inherit, refer to its own pages.
suppress_warnings = ["config.cache", "ref.ref", "ref.term"]

myst_enable_extensions = ["colon_fence", "deflist", "dollarmath"]
myst_heading_anchors = 3

autosummary_generate = True
autodoc_typehints = "none"  # numpydoc's sections give the types
numpydoc_show_class_members = False
numpydoc_class_members_toctree = False

html_theme = "pydata_sphinx_theme"
html_title = "dask_dml"
# The guide has no pages below its pages: an empty column, whose room its tables need.
html_sidebars = {"*": [], "api": ["sidebar-nav-bs"]}
html_theme_options = {
    "show_prev_next": True,
    "navigation_with_keys": False,
    "secondary_sidebar_items": ["page-toc"],
}

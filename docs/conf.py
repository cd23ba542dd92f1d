"""Configuration of the documentation."""

from __future__ import annotations

import sys
from pathlib import Path

from dask_dml import __version__

sys.path.append(str(Path(__file__).parent / "_extensions"))

project = "dask_dml"
author = "dask_dml developers"
copyright = "2026, dask_dml developers"
release = version = __version__

extensions = [
    "myst_nb",
    "notebook_gallery",
    "numpydoc",
    "sphinx.ext.autodoc",
    "sphinx.ext.autosummary",
    "sphinx.ext.mathjax",
    "sphinx.ext.viewcode",
    "sphinx_design",
]
templates_path = ["_templates"]
exclude_patterns = ["examples", "_build", "_templates", "background/performance_figures.md"]
# Docstrings of scikit-learn, which our classes inherit, refer to its own pages.
suppress_warnings = ["config.cache", "ref.ref", "ref.term"]

myst_enable_extensions = ["colon_fence", "deflist", "dollarmath"]
myst_heading_anchors = 3
nb_execution_mode = "off"  # The notebooks are stored with their outputs.
nb_merge_streams = True

autosummary_generate = True
autodoc_typehints = "none"  # numpydoc's sections give the types
numpydoc_show_class_members = False
numpydoc_class_members_toctree = False

html_theme = "furo"
html_title = "dask_dml"
html_static_path = ["_static"]
html_css_files = ["custom.css"]

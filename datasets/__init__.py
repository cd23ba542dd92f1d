"""Example datasets and synthetic data generators, installed as `dask_dml.datasets`.

Each module builds one dataset, or one family of synthetic problems. The Markdown data card with the
same name describes the source and license of the data, and how it was preprocessed.
`make_classification` and the other ``make_*`` functions take the same parameters as scikit-learn's.
"""

from dask_dml._utils.lazy_import import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)

"""Recipes of the example datasets, and random data, installed as `dask_dml.datasets`.

Each module builds one dataset, or one family of generated problems. The card beside it, with
the same name, describes the data's source and licence, and the changes that the recipe makes.
`make_classification` and its like have the parameters of scikit-learn's functions.
"""

from dask_dml._utils.lazy_import import attach

__getattr__, __dir__, __all__ = attach(__name__, __file__)

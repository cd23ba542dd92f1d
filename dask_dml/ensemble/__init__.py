"""Histogram-based gradient boosting and random forests.

`_booster` runs the training loop, `_grower` grows one tree, and `_block_state` builds histograms on
each block of data. A leaf's value is computed by `LeafRule` in `_math/kernels/trees/splits.cpp`.
Gradients, baselines and link functions come from the losses in `dask_dml._math.loss`.
The modules `_party_*` run the same loop if parties hold different columns.
"""

from dask_dml._utils.lazy_import import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)

"""Histogram-based gradient boosting and random forests.

`_booster` runs the training loop, `_grower` grows one tree, and `_block_state` builds histograms on
each block of data. A leaf's value is computed by `LeafRule` in `_math/kernels/trees/splits.cpp`.
Gradients, baselines and link functions come from the losses in `dask_dml._math.loss`.
The modules `_party_*` run the same loop if parties hold different columns.

The rows stay on their workers, which send only histograms of gradients, and the driver chooses the
splits. Gradients are rounded to integers, because those give the same sum in any order. Histograms
of sparse data and of forests list only their occupied bins, but those of parties stay dense.

While the states of a process's blocks are in memory, one call of a kernel answers a request for all
of them, on the process's *team* of C++ threads. Once memory has been short, or if an audit wants
the answer of a single block, each Python thread takes some blocks in turn and calls the same
kernel.
"""

from dask_dml._utils.lazy_import import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)

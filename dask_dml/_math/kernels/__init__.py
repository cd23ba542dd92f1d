"""The inner loops, in C++. They release the GIL; ``__init__.pyi`` gives their types.

The kernels give bit-for-bit identical results whatever the CPU, the compiler, the number of threads
or the alignment of a block in memory. To guarantee this, every sum has a fixed order,
floating-point operations are never fused or reassociated, and exponentials and logarithms use our
own polynomial approximations. Rows are summed in batches, so changing a batch size changes the
order of summation, and with it the last bits of fitted models.

- ``core``: views of arrays, SIMD vectors, exponentials, and the binding to Python;
- ``matrix``: moments and products of dense, sparse and categorical blocks;
- ``tables``: strings, the sums of their categories, and numbers with gaps;
- ``loss``: losses and their derivatives;
- ``linear``, ``trees``, ``cluster``, ``recommendation``: the loops of each family of models.

CONTRIBUTING.md says how to add a kernel.
"""

from dask_dml._math.kernels.loading import load_kernels

_module = load_kernels()
INSTRUCTION_SET = _module.__name__.rpartition("._")[2]
globals().update({name: value for name, value in vars(_module).items() if name[0] != "_"})

"""Describes the software and hardware that can affect rounding, and hence a fitted model."""

from __future__ import annotations

import platform
from functools import cache
from importlib.metadata import version

from dask_dml._engine.blas import blas_name, blas_version
from dask_dml._utils.version import __version__

_LIBRARIES = ("numpy", "scipy", "numba", "scikit-learn", "pandas", "dask")


def describe_environment() -> dict[str, str]:
    """Return the library versions, the platform and the BLAS kernels of this process."""
    return dict(_gather())


@cache
def _gather() -> dict[str, str]:
    return {
        "dask_dml": __version__,
        "python": platform.python_version(),
        # Reading the package metadata avoids importing numba, which is slow to load.
        **{name: version(name) for name in _LIBRARIES},
        "platform": f"{platform.system()} {platform.machine()}",
        "blas": blas_name(),
        "blas_version": blas_version(),
    }

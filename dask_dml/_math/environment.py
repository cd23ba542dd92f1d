"""Describes the software and hardware that can affect rounding, and hence a fitted model."""

from __future__ import annotations

import os
import platform
import zlib
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

from numpy.lib.introspect import opt_func_info

from dask_dml._math.blas import blas_name, blas_version
from dask_dml._utils.resources import n_cores
from dask_dml._utils.version import __version__

_LIBRARIES = ("numpy", "scipy", "scikit-learn", "pandas", "dask")
# Environment variables with these prefixes choose the instruction sets or threads of libraries.
_KERNEL_SETTINGS = (
    "ATEN_CPU", "BLIS_", "DNNL_", "GLIBC_TUNABLES", "MKL_", "NPY_", "OMP_NUM", "ONEDNN_",
    "OPENBLAS_NUM", "VECLIB_", "XLA_FLAGS",
)  # fmt: skip


def describe_environment() -> dict[str, str]:
    """Return the library versions, the platform and the BLAS kernels of this process."""
    return dict(_describe_once())


@cache
def _describe_once() -> dict[str, str]:
    return {
        "dask_dml": __version__,
        "python": platform.python_version(),
        **{name: version(name) for name in _LIBRARIES},
        "platform": f"{platform.system()} {platform.machine()}",
        "blas": blas_name(),
        "blas_version": blas_version(),
    }


@cache
def identify_kernels() -> int:
    """Return a number that is the same in processes which round alike."""
    instruction_sets = {
        loop["current"] for loops in opt_func_info().values() for loop in loops.values()
    }
    settings = [
        (name, value) for name, value in os.environ.items() if name.startswith(_KERNEL_SETTINGS)
    ]
    # A user's function may run on all cores, and its sums then depend on their number.
    machine = _read_cpu_model(), platform.libc_ver(), n_cores()
    parts = (
        _describe_once(),
        _get_torch_version(),
        sorted(instruction_sets),
        sorted(settings),
        machine,
    )
    return zlib.crc32(repr(parts).encode())


def _get_torch_version() -> str:
    try:
        return version("torch")
    except PackageNotFoundError:
        return ""


def _read_cpu_model() -> str:
    try:
        with Path("/proc/cpuinfo").open() as lines:
            return next((line for line in lines if line.startswith(("model name", "CPU part"))), "")
    except OSError:
        return platform.processor()

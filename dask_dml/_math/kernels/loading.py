"""Chooses the compiled module that suits this CPU, and refuses one that is missing or stale."""

from __future__ import annotations

import importlib
from types import ModuleType

from dask_dml._math.kernels.sources import FOLDER, digest_sources
from dask_dml._utils.config import read_setting

_HOW_TO_BUILD = "Run `make kernels` in the clone of dask_dml, or install the package again with pip"


def load_kernels() -> ModuleType:
    """Return the fastest module that may run here. All modules give identical results."""
    digest = digest_sources()
    baseline = _import_module("_baseline", digest)
    allows_avx2 = read_setting(
        "dml.instruction-set", "auto", {"auto": True, "baseline": False}.__getitem__
    )
    return _import_module("_avx2", digest) if allows_avx2 and baseline.supports_avx2() else baseline


def _import_module(name: str, digest: int) -> ModuleType:
    try:
        module = importlib.import_module(f"{__package__}.{name}")
    except ImportError as error:
        raise ImportError(
            f"the kernels in {FOLDER} are not built, or cannot be loaded ({error}). {_HOW_TO_BUILD}"
        ) from error
    if digest != module.SOURCE_DIGEST:
        raise ImportError(
            f"{module.__file__} was built from other sources than those beside it. {_HOW_TO_BUILD}"
        )
    return module

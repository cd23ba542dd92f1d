"""`dask dml compile`, which fills the cache of kernels."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from importlib import import_module
from pathlib import Path

import click

from dask_dml._cli.common import ProgressLines, output_options, print_result
from dask_dml._compat.numba import settings
from dask_dml._numerics.matrix.kernels.disk_cache import is_writable, list_cache_folders
from dask_dml._numerics.matrix.kernels.jit import AnyKernel, Kernel, KernelFamily
from dask_dml.errors import StoreError

_REMEDY = (
    "set NUMBA_CACHE_DIR to a writable folder with 20 MB of free space, both for this command and "
    "wherever models are fitted"
)


@click.command("compile")
@output_options
def compile_command() -> None:
    """Compile all numerical kernels now, so that no fit has to.

    Run this when you build a container image; it takes a few minutes. The code goes to the folder
    NUMBA_CACHE_DIR, if that is set. Other users can load it, even if the folder is read-only.

    By default, the code is only for this type of CPU. For all current x86-64 cloud VMs, set
    NUMBA_CPU_NAME=x86-64-v3 and NUMBA_CPU_FEATURES="", both here and where the code is used.
    On ARM, the name is generic.
    """
    if settings.CPU_NAME is not None and settings.CPU_FEATURES is None:
        click.echo(
            f"Warning: with NUMBA_CPU_NAME={settings.CPU_NAME} alone, numba uses all features "
            'of this CPU, so other CPUs will compile again: also set NUMBA_CPU_FEATURES=""',
            err=True,
        )
    folder = _choose_folder()
    kernels = list_all_kernels()
    missing = [kernel for kernel in kernels if kernel.cache_entry.read_from(folder) is None]
    lines = ProgressLines()
    for number, kernel in enumerate(missing, start=1):
        lines.offer(f"compiling {number} of {len(missing)}: {kernel.name}")
        try:
            kernel.compile(save=partial(kernel.cache_entry.write_to, folder))
        except OSError as error:
            raise StoreError(f"cannot write the cache {folder} ({error}): {_REMEDY}") from error
    cpu = settings.CPU_NAME or "this machine's"
    print_result(
        {"cache": str(folder), "cpu": cpu, "kernels": len(kernels), "compiled": len(missing)}
    )


def _choose_folder() -> Path:
    """Return where fits cache their kernels. Unlike a fit, we insist on ``NUMBA_CACHE_DIR``."""
    candidates = list_cache_folders()[:1] if settings.CACHE_DIR else list_cache_folders()
    for folder in candidates:
        if is_writable(folder):
            return folder
    raise StoreError(f"cannot write the cache {' or '.join(map(str, candidates))}: {_REMEDY}")


def list_all_kernels() -> list[AnyKernel]:
    """Return every variant of every kernel in the package."""
    kernels: list[AnyKernel] = []
    for module in _iterate_kernel_modules():
        for member in vars(import_module(module)).values():
            if isinstance(member, KernelFamily):
                kernels += member.list_variants()
            elif isinstance(member, Kernel):
                kernels.append(member)
    return list(dict.fromkeys(kernels))  # Modules also import one another's kernels.


def _iterate_kernel_modules() -> Iterator[str]:
    """Yield the modules that have "kernel" in their dotted name. No other may declare kernels."""
    package = Path(__file__).parents[1]
    for path in sorted(package.rglob("*.py")):
        module = ".".join(path.relative_to(package.parent).with_suffix("").parts)
        if "kernel" in module:
            yield module.removesuffix(".__init__")

"""Compiles the kernels of a fit while its data is being read.

A model lists the kernels that it expects to need. The list is only a forecast: a kernel that it
omits is compiled on first use, and a needless one costs time but changes no result.
"""

from __future__ import annotations

import asyncio
import logging
import pickle
import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from typing import TYPE_CHECKING, TypeAlias

from dask_dml._numerics.matrix.block_format import BlockFormat
from dask_dml._partitions.block_source import DaskSource, Source

if TYPE_CHECKING:
    from dask_dml._numerics.matrix.kernels.jit import AnyKernel

logger = logging.getLogger(__name__)

# Lists kernels in the order of their first use. This is a picklable function instead of a list, so
# that only the processes that run the kernels have to import numba.
ListKernels: TypeAlias = Callable[[], Sequence["AnyKernel"]]

_NAME = "dml-compile"  # of the thread of `compile_on_worker`


def list_no_kernels() -> list[AnyKernel]:
    """The `ListKernels` of a process that has nothing to compile."""
    return []


def describe_blocks(source: Source) -> BlockFormat:
    """Return the format of a source's blocks, without reading any."""
    weight: object
    if isinstance(source, DaskSource):
        example = source.parts[0]._meta
        weight = source.sample_weight
    else:
        view_first_block = source.loaders()[0]
        example, _, weight = view_first_block()
    return BlockFormat.of(
        example,
        n_columns=len(source.feature_names),
        is_weighted=weight is not None,
        has_whole_rows=source.columns.has_whole_rows,
    )


class BackgroundCompiler:
    """Compiles kernels in a thread of the driver's process. Always call `close`."""

    def __init__(self) -> None:
        # The thread starts on demand.
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="dml-driver-compile")

    def submit(self, kernels: Iterable[AnyKernel]) -> None:
        """Queue kernels. If one cannot be compiled, its first call raises the error."""
        for kernel in kernels:
            if not kernel.is_loaded:
                self._thread.submit(kernel.load)

    def close(self) -> None:
        """Drop the queue, and wait for the current kernel, which cannot be interrupted."""
        self._thread.shutdown(cancel_futures=True)


async def compile_on_worker(packed_list: bytes, modules: Iterable[str] = ()) -> None:
    """Compile the kernels of a `ListKernels` from `packed_function`, and import ``modules``.

    This runs on a worker's event loop, and hands a thread one step at a time. The worker can thus
    read blocks meanwhile, and has to wait for one kernel at most if it is closed.
    """

    def import_and_list() -> Sequence[AnyKernel]:
        list_kernels: ListKernels = pickle.loads(packed_list)  # noqa: S301  # like any task
        for name in modules:
            import_module(name)
        return list_kernels()

    loop = asyncio.get_running_loop()
    thread = ThreadPoolExecutor(1, thread_name_prefix=_NAME)
    try:
        for kernel in await loop.run_in_executor(thread, import_and_list):
            if not kernel.is_loaded:
                await loop.run_in_executor(thread, kernel.load)
    except RuntimeError as error:  # An exiting interpreter lets no thread take new work.
        logger.info("the remaining kernels are not compiled ahead: %s", error)
    finally:
        thread.shutdown(wait=False)


async def is_worker_compiling() -> bool:
    """Whether `compile_on_worker` is running in this process, or is about to start."""
    await asyncio.sleep(0)  # A task that has only just been created must get to start its thread.
    return has_compiler_thread()


def has_compiler_thread() -> bool:
    """Whether `compile_on_worker` has a thread in this process, which would slow a task down."""
    return any(thread.name.startswith(_NAME) for thread in threading.enumerate())

"""Controls the number of BLAS threads, and reports which CPU-specific BLAS kernels are in use.

Both affect how results are rounded.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import repeat

import scipy.linalg  # noqa: F401 - loads the BLAS that is controlled here
from threadpoolctl import LibController, ThreadpoolController, threadpool_limits

from dask_dml._utils.forks import freed_after_fork, is_forked_thread


class BlasThreads:
    """Temporarily limits BLAS to one thread, because results depend on the thread count.

    Most BLAS libraries have one process-wide setting, which several threads of a worker may need at
    once. The limit is therefore reference-counted: the first thread to enter sets it, and the last
    to leave restores the old value. OpenBLAS built with OpenMP has a per-thread setting instead,
    which each thread sets and restores itself.

    ``libraries`` are threadpoolctl library controllers.
    """

    def __init__(self, libraries: Sequence[LibController]) -> None:
        self.libraries = tuple(libraries)
        self.n_uses = 0  # number of times that `single` has been entered
        controllable = [lib for lib in libraries if lib.num_threads is not None]
        self._per_thread = [lib for lib in controllable if _has_per_thread_setting(lib)]
        self._shared = [lib for lib in controllable if lib not in self._per_thread]
        self._lock = freed_after_fork(threading.Lock())
        self._n_inside = 0
        self._shared_before: list[int] = []

    @contextmanager
    def single(self) -> Iterator[None]:
        """Run BLAS on one thread inside a ``with`` statement."""
        # Some libraries have a setting for each thread. The others have one for the process, which
        # the first thread to enter changes and the last to leave restores.
        per_thread_before = _set_threads(self._per_thread, repeat(1))
        with self._lock:
            if self._n_inside == 0:
                self._shared_before = _set_threads(self._shared, repeat(1))
            self._n_inside += 1
            self.n_uses += 1
        try:
            yield
        finally:
            with self._lock:
                self._n_inside -= 1
                if self._n_inside == 0:
                    _set_threads(self._shared, self._shared_before)
            _set_threads(self._per_thread, per_thread_before)


def _has_per_thread_setting(library: LibController) -> bool:
    uses_openmp = getattr(library, "threading_layer", "") == "openmp"
    return uses_openmp and library.internal_api == "openblas"


def _set_threads(libraries: Sequence[LibController], thread_counts: Iterable[int]) -> list[int]:
    """Set each library's thread count, and return the previous counts."""
    before = [int(lib.num_threads or 1) for lib in libraries]
    for lib, n_threads in zip(libraries, thread_counts, strict=False):
        # Since threadpoolctl 3.7, the first Python thread that sets OpenBLAS's thread count keeps
        # control of it permanently, and calls from other threads are silently ignored. So we
        # end its control before our call, and our own afterward.
        give_up_control = getattr(lib, "clear_controlling_thread", None)
        if give_up_control is not None:
            give_up_control(force=True)
        lib.set_num_threads(n_threads)
        if give_up_control is not None:
            give_up_control(force=True)
    return before


_blas = BlasThreads(
    [lib for lib in ThreadpoolController().lib_controllers if lib.user_api == "blas"]
)


def single_threaded_blas() -> AbstractContextManager[None]:
    """Return a context manager that limits BLAS to one thread. It may be nested or concurrent."""
    return _blas.single()


def fork_safe_openmp() -> AbstractContextManager[object]:
    """Limit OpenMP to one thread after a fork, where it would wait for the parent's threads."""
    return threadpool_limits(1, user_api="openmp") if is_forked_thread() else nullcontext()


def blas_uses() -> int:
    """Return how many times `single_threaded_blas` has been entered in this process.

    Callers compare the count before and after a computation to tell whether it used BLAS.
    """
    return _blas.n_uses


def blas_name() -> str:
    """Return the name of the BLAS library and its kernels, such as "openblas Haswell"."""
    names = {f"{lib.internal_api} {_architecture(lib)}" for lib in _blas.libraries}
    return ", ".join(sorted(names))


def blas_version() -> str:
    """Return the version of each BLAS library in use; NumPy and SciPy may each bundle their own."""
    return ", ".join(sorted({str(lib.version) for lib in _blas.libraries}))


def blas_environment() -> dict[str, str]:
    """Return environment variables that make new processes use this process's BLAS kernels.

    The dict is empty unless OpenBLAS is loaded, and all its copies use the same kernels.
    """
    kernels = {_architecture(lib) for lib in _blas.libraries if lib.internal_api == "openblas"}
    return {"OPENBLAS_CORETYPE": kernels.pop()} if len(kernels) == 1 else {}


def _architecture(library: LibController) -> str:
    return str(getattr(library, "architecture", "of unknown kernels"))

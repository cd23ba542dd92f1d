"""Threads and kernels of this process's BLAS. Both affect the last bits of results."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from itertools import repeat
from typing import Any

import scipy.linalg  # noqa: F401 - loads the BLAS that is controlled here
from threadpoolctl import ThreadpoolController


class BlasThreads:
    """Runs BLAS on one thread for a while, since two threads give other bits than one.

    Most libraries have one setting for the whole process, which several threads of a worker may
    want to change at the same time. The first to start sets it, and the last to finish restores it.
    OpenBLAS with OpenMP has a setting for each calling thread, which each thread sets and restores.
    The libraries are controllers of threadpoolctl.
    """

    def __init__(self, libraries: Sequence[Any]) -> None:
        self.libraries = tuple(libraries)
        self.n_uses = 0  # calls of `single`
        known = [lib for lib in libraries if lib.num_threads is not None]
        self._own = [
            lib
            for lib in known
            if lib.internal_api == "openblas" and getattr(lib, "threading_layer", "") == "openmp"
        ]
        self._shared = [lib for lib in known if lib not in self._own]
        self._lock = threading.Lock()
        self._users = 0
        self._before: list[int] = []

    @contextmanager
    def single(self) -> Iterator[None]:
        """Run BLAS on one thread inside a ``with`` statement."""
        own = _set_threads(self._own, repeat(1))
        with self._lock:
            if self._users == 0:
                self._before = _set_threads(self._shared, repeat(1))
            self._users += 1
            self.n_uses += 1
        try:
            yield
        finally:
            with self._lock:
                self._users -= 1
                if self._users == 0:
                    _set_threads(self._shared, self._before)
            _set_threads(self._own, own)


def _set_threads(libraries: Sequence[Any], numbers: Iterable[int]) -> list[int]:
    """Set each library's number of threads, and return those before."""
    before = [int(lib.num_threads or 1) for lib in libraries]
    for lib, number in zip(libraries, numbers, strict=False):
        # Since threadpoolctl 3.7, the first Python thread that sets OpenBLAS threads controls them
        # for good, and calls from all other threads are silently ignored.
        give_up_control = getattr(lib, "clear_controlling_thread", None)
        if give_up_control is not None:
            give_up_control(force=True)
        lib.set_num_threads(number)
        if give_up_control is not None:
            give_up_control(force=True)
    return before


_blas = BlasThreads(
    [lib for lib in ThreadpoolController().lib_controllers if lib.user_api == "blas"]
)


def single_threaded_blas() -> AbstractContextManager[None]:
    """Run this process's BLAS on one thread until the last such ``with`` statement ends."""
    return _blas.single()


def blas_uses() -> int:
    """Count the calls of `single_threaded_blas` in this process, to see whether BLAS took part."""
    return _blas.n_uses


def blas_name() -> str:
    """Name this process's BLAS and its kernels, such as "openblas Haswell"."""
    names = {f"{lib.internal_api} {_architecture(lib)}" for lib in _blas.libraries}
    return ", ".join(sorted(names))


def blas_environment() -> dict[str, str]:
    """Environment variables with which new processes use the same BLAS kernels as this one."""
    kernels = {_architecture(lib) for lib in _blas.libraries if lib.internal_api == "openblas"}
    return {"OPENBLAS_CORETYPE": kernels.pop()} if len(kernels) == 1 else {}


def _architecture(library: Any) -> str:
    return str(getattr(library, "architecture", "of unknown kernels"))

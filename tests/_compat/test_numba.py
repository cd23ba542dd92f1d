"""numba uses the cache that we give it, or we say that it cannot."""

import numba
import pytest
from numba.core.dispatcher import Dispatcher

from dask_dml._compat import numba as compat

SIGNATURE = numba.int64(numba.int64)


def double(number):
    return 2 * number


@pytest.mark.parametrize("compile_with", [compat.compile_function, compat.compile_callback])
def test_saved_code_is_not_compiled_again(compile_with):
    saved = []
    compile_with(double, SIGNATURE, compat.CodeCache(None, saved.append))
    loaded = compile_with(double, SIGNATURE, compat.CodeCache(saved.pop(), saved.append))
    assert getattr(loaded, "ctypes", loaded)(4) == 8
    assert not saved


@pytest.mark.parametrize(
    ("compile_with", "cls"),
    [(compat.compile_function, Dispatcher), (compat.compile_callback, compat.CFunc)],
)
def test_a_renamed_cache_is_reported(compile_with, cls, monkeypatch):
    initialize = cls.__init__

    def initialize_without_cache(self, *args, **kwargs):
        initialize(self, *args, **kwargs)
        del self._cache

    monkeypatch.setattr(cls, "__init__", initialize_without_cache)
    with pytest.raises(ImportError, match=r"numba .* lacks .*_cache"):
        compile_with(double, SIGNATURE, compat.CodeCache(None, [].append))

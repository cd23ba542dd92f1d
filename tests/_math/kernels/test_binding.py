"""The binding refuses what a kernel cannot use, copies nothing, and never crashes the process."""

from __future__ import annotations

import ctypes
import subprocess
import sys
import threading
from types import SimpleNamespace

import numpy as np
import pytest

from dask_dml._math import kernels

NO_WEIGHT = np.empty(0)


def make_arguments(**changes):
    arguments = {"X": np.ones((5, 3)), "weight": NO_WEIGHT, "batch_rows": 8}
    return arguments | {"sums": np.zeros((4, kernels.LANES))} | changes


def read_only(array):
    array.flags.writeable = False
    return array


def unaligned(array):
    copy = np.empty(array.nbytes + 1, np.uint8)[1:].view(array.dtype).reshape(array.shape)
    copy[...] = array
    return copy


def with_explicit_byte_order(array):
    """Such are the arrays that Zarr returns."""
    return array.view(array.dtype.newbyteorder("<"))


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("prepare", [np.copy, read_only, unaligned, with_explicit_byte_order])
def test_inputs_may_be_read_only_or_unaligned(prepare, dtype):
    X = np.arange(57, dtype=dtype).reshape(19, 3)
    arguments = make_arguments(X=prepare(X.copy()), weight=prepare(np.full(19, 2.0)))
    kernels.add_columns(**arguments)
    np.testing.assert_array_equal(arguments["sums"][kernels.SUM, :3], 2 * X.sum(axis=0))


@pytest.mark.parametrize("shape", [(0, 3), (5, 0), (0, 0)])
def test_a_block_may_be_empty(shape):
    sums = np.zeros((4, kernels.LANES if shape[1] else 0))
    kernels.add_columns(np.ones(shape), NO_WEIGHT, 8, sums)
    assert not sums.any()


@pytest.mark.parametrize(
    ("name", "value", "error", "message"),
    [
        ("X", np.ones((5, 3), np.int64), TypeError, "X has the dtype int64"),
        ("X", np.ones((5, 3), ">f8"), TypeError, "X has the dtype '>d'"),
        ("X", np.ones((5, 3), object), TypeError, "X has the dtype 'O'"),
        ("X", np.ones((5, 3), "datetime64[s]"), TypeError, "X .* must be an array of numbers"),
        ("X", np.ones(5), TypeError, "X has 1 dimensions, but must have 2"),
        ("X", np.ones((5, 3), order="F"), TypeError, "X must be contiguous"),
        ("X", np.ones((5, 3))[::-1], TypeError, "X must be contiguous"),
        ("X", [[1.0]], TypeError, "X is of the type list"),
        ("weight", np.ones(5, np.float32), TypeError, "weight has the dtype float32, .* float64"),
        ("weight", np.ones(4), ValueError, r"weight has the shape \(4,\), but must have \(5,\)"),
        ("batch_rows", 8.0, TypeError, "batch_rows is of the type float"),
        ("batch_rows", 2**64, TypeError, "batch_rows .* fits into int64"),
        ("batch_rows", 0, ValueError, "batch_rows must be positive"),
        ("sums", read_only(np.zeros((4, 8))), TypeError, "sums must be writable"),
        ("sums", unaligned(np.zeros((4, 8))), TypeError, "sums must be aligned"),
        ("sums", np.zeros((4, 3)), ValueError, r"sums has the shape \(4, 3\)"),
    ],
)
def test_an_argument_that_does_not_fit_is_named(name, value, error, message):
    with pytest.raises(error, match=f"^add_columns: {message}"):
        kernels.add_columns(**make_arguments(**{name: value}))


def test_arguments_are_matched_like_those_of_a_python_function():
    X, weight, batch_rows, sums = make_arguments().values()
    kernels.add_columns(X, weight, sums=sums, batch_rows=batch_rows)
    assert sums[kernels.SUM, 0] == 5
    with pytest.raises(TypeError, match="got 3 arguments, but needs 4"):
        kernels.add_columns(X, weight, batch_rows)
    with pytest.raises(TypeError, match="the argument sums is missing"):
        kernels.add_columns(X, weight, batch_rows, X=X)


def test_a_field_that_does_not_fit_is_named():
    loss = SimpleNamespace(kind=kernels.SQUARED_LOSS, parameters=np.empty(0), is_coupled=False)
    terms = SimpleNamespace(losses=np.empty(2), gradients=np.empty((1, 2)), hessians=None)
    arguments = loss, np.ones((1, 2)), np.ones(2), terms
    with pytest.raises(TypeError, match=r"loss\.has_width is missing"):
        kernels.evaluate_loss(*arguments)
    loss.has_width = False
    with pytest.raises(TypeError, match=r"terms\.hessians is of the type NoneType"):
        kernels.evaluate_loss(*arguments)


def test_an_interruption_is_not_mistaken_for_a_wrong_argument():
    class Interrupted:
        def __index__(self):
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        kernels.add_columns(**make_arguments(batch_rows=Interrupted()))


def test_no_reference_to_an_argument_is_kept():
    X = np.ones((5, 3), np.float32)
    n_references = sys.getrefcount(X)
    kernels.add_columns(**make_arguments(X=X))
    for wrong in (None, np.ones(4)):
        with pytest.raises((TypeError, ValueError)):
            kernels.add_columns(**make_arguments(X=X, weight=wrong))
    assert sys.getrefcount(X) == n_references


def test_other_threads_run_while_a_kernel_does():
    """The rows of ``out`` are written in order, so a kernel is under way if only some are."""
    left = np.ones((4_000, 256))
    panels = np.ones((32, 256, kernels.LANES))
    for _ in range(100):
        out = np.zeros((4_000, 256))
        kernel = threading.Thread(target=kernels.add_product, args=(left, panels, out))
        kernel.start()
        was_under_way = False
        while kernel.is_alive():
            first, last = out[[0, -1], 0]
            was_under_way |= first > last
        if was_under_way:
            return
    pytest.fail("no other thread could run")


def test_a_lack_of_memory_is_a_memory_error():
    # The kernel pads this row to eight before it reads it, and nothing else has any items.
    n_terms = 2**56
    somewhere = np.empty(1)
    left = np.frombuffer((ctypes.c_double * n_terms).from_address(somewhere.ctypes.data))
    with pytest.raises(MemoryError, match="add_product"):
        kernels.add_product(left[None], np.empty((0, n_terms, 8)), np.empty((8, 0)))


FIRST_ERROR_WITHOUT_MEMORY = """
import ctypes, os, resource, threading
import numpy as np
from dask_dml._math import kernels

def multiply():
    arguments = np.ones((8, 8)), np.ones((1, 8, 8)), np.zeros((8, 8))
    malloc = ctypes.CDLL(None).malloc
    malloc.restype = ctypes.c_void_p
    resource.setrlimit(resource.RLIMIT_AS, (0, 0))
    for n_bytes in (2**20, 2**12, *range(256, 0, -8)):
        while malloc(n_bytes):
            pass
    try:
        kernels.add_product(*arguments)
    except MemoryError:
        os._exit(0)

thread = threading.Thread(target=multiply)
thread.start()
thread.join()
os._exit(1)
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces the limit")
def test_a_thread_that_has_no_memory_at_all_gets_a_memory_error():
    subprocess.run([sys.executable, "-c", FIRST_ERROR_WITHOUT_MEMORY], check=True)


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.skipif(sys.platform != "linux", reason="only untouched zeros take no memory")
def test_a_block_may_have_more_values_than_an_int32_can_count():
    X = np.zeros((2**28 + 1, 8), np.float32)
    X[-1] = np.arange(8)
    arguments = make_arguments(X=X)
    kernels.add_columns(**arguments)
    np.testing.assert_array_equal(arguments["sums"][kernels.SUM], np.arange(8))


EXIT_DURING_A_KERNEL = """
import threading
import numpy as np
from dask_dml._math import kernels

def multiply():
    left, panels, out = np.ones((64, 64)), np.ones((8, 64, 8)), np.zeros((64, 64))
    started.wait()
    while True:
        kernels.add_product(left, panels, out)

started = threading.Barrier(5)
for _ in range(4):
    threading.Thread(target=multiply, daemon=True).start()
started.wait()
"""


@pytest.mark.slow
def test_python_may_exit_while_daemon_threads_are_in_kernels():
    """The threads of Dask's workers are daemons."""
    subprocess.run([sys.executable, "-c", EXIT_DURING_A_KERNEL], check=True)

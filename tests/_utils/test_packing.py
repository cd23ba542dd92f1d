"""Packed tasks, which import this package in the thread that runs them."""

from __future__ import annotations

import io
import pickle
import subprocess
import sys
from types import ModuleType

import dask
import pytest

from dask_dml._data.collections.conversion import is_any_frame
from dask_dml._distributed.tasks import keep_value
from dask_dml._utils.packing import FIRST_IMPORTED, call_packed, packed_function, packed_tasks

# A worker that has just started: one thread imports the package, another is given a task of it.
WORKER = """
import pickle, sys, threading
from importlib import import_module

import distributed

started = threading.Barrier(2)

def import_all():
    started.wait()
    for name in sys.argv[2:]:
        import_module(name)

def take_task():
    started.wait()
    pickle.loads(bytes.fromhex(sys.argv[1]))

def fail(raised):
    print(raised.exc_value, file=sys.stderr)
    failed.append(raised)

failed, threading.excepthook = [], fail
threads = [threading.Thread(target=each) for each in (import_all, take_task)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
sys.exit(len(failed))
"""


@pytest.mark.slow
def test_a_task_can_be_unpickled_while_another_thread_imports_the_package():
    command = [sys.executable, "-c", WORKER, packed_function(call_packed).hex(), *FIRST_IMPORTED]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode == 0, done.stderr


def test_a_library_that_another_thread_is_importing_has_no_instances(monkeypatch):
    for name in ("pandas", "dask.dataframe"):
        monkeypatch.setitem(sys.modules, name, ModuleType(name))
    assert not is_any_frame([1.0])


def test_a_packed_graph_gives_the_same_result_without_naming_the_package():
    first = dask.delayed(int)("1")
    second = dask.delayed(keep_value)(2)
    (packed,) = packed_tasks([dask.delayed(keep_value)({"a": [first, second], "b": first})])
    assert packed.compute(scheduler="sync") == {"a": [1, 2], "b": 1}

    class SchedulerUnpickler(pickle.Unpickler):
        def find_class(self, module, name):
            assert not module.startswith("dask_dml")
            return super().find_class(module, name)

    assert len(SchedulerUnpickler(io.BytesIO(pickle.dumps(dict(packed.dask)))).load()) == 3

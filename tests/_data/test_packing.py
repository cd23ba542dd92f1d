"""Unpickling packed tasks on a worker that has just started."""

from __future__ import annotations

import subprocess
import sys

from dask_dml._data.compute import FIRST_IMPORTED, packed_function
from dask_dml._distributed.tasks import call_packed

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


def test_a_task_can_be_unpickled_while_another_thread_imports_the_package():
    command = [sys.executable, "-c", WORKER, packed_function(call_packed).hex(), *FIRST_IMPORTED]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode == 0, done.stderr

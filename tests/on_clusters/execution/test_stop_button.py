"""A notebook's Stop button, which signals the kernel's whole process group, ends only the call."""

from __future__ import annotations

import queue
import random
import sys
import time
from contextlib import suppress

import pytest
from jupyter_client.manager import start_new_kernel
from support.tiers import soak

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="needs process groups")

START = """
import itertools, os, signal
import dask.array as da, dask.dataframe as dd, numpy as np, pandas as pd
from dask.distributed import Client, wait
import dask_dml as dml
from dask_dml.callbacks import RoundEnded
from dask_dml.ensemble import HistGradientBoostingRegressor as Trees
from dask_dml.metrics import roc_auc_score
from dask_dml.model_selection import GridSearchCV

client = Client(n_workers=2, threads_per_worker=1, dashboard_address=":0")
pids = client.run(os.getpid)
X = np.random.default_rng(0).normal(size=(3_000, 5))
y = X[:, 0] * X[:, 1]
table = pd.DataFrame(X).add_prefix("x").assign(kind=np.arange(3_000).astype(str), y=y)
lazy = da.from_array(X, chunks=500).persist()
lazy_table = dd.from_pandas(table, npartitions=6).persist()
scattered = client.scatter(X)  # Nothing could compute this again.
on_workers = dml.Runtime(client=client)
names = (f"{number}.zarr" for number in itertools.count())

def fit_on_workers(*callbacks):
    return Trees(max_iter=20, runtime=on_workers, callbacks=callbacks).fit(lazy, y)

undisturbed = fit_on_workers()
"""
CALLS = [
    "Trees(max_iter=30_000, early_stopping=False).fit(X, y)",
    "Trees(max_iter=30_000, early_stopping=False, runtime=on_workers).fit(lazy, y)",
    "GridSearchCV(Trees(max_iter=30), {'max_depth': [2, 3, 4]}).fit(lazy, y)",
    "GridSearchCV(dml.tabular_pipeline('regressor'), {}, cv=2).fit(table.drop(columns='y'), y)",
    "dml.profile(table)",
    "dml.profile(lazy_table)",
    "dml.ingest(table, next(names), 'y')",
    "dml.ingest(lazy_table, next(names), 'y')",
    "undisturbed.predict(X), roc_auc_score(y > 0, X[:, 0])",
]
CHECK = """
assert client.run(os.getpid) == pids
assert np.array_equal(scattered.result(timeout=60), X) and np.array_equal(lazy.compute(), X)
"""
KILL = """
def kill(event):
    if isinstance(event, RoundEnded) and event.round == 3:
        os.kill(min(pids.values()), signal.SIGKILL)

assert np.array_equal(fit_on_workers(kill).predict(X), undisturbed.predict(X))
"""


@pytest.fixture
def notebook(tmp_path):
    manager, kernel = start_new_kernel(cwd=str(tmp_path))
    yield manager, kernel
    kernel.stop_channels()
    manager.shutdown_kernel(now=True)


def run(kernel, code):
    """Run a cell, and return what it has printed."""
    messages = []
    reply = kernel.execute_interactive(code, timeout=300, output_hook=messages.append)["content"]
    assert reply["status"] == "ok", "\n".join(reply["traceback"])
    return "".join(message["content"].get("text", "") for message in messages)


def press_stop(manager, kernel, call, delay_s):
    """Repeat a call until Stop is pressed, and return the error that ends the cell."""
    code = f"dml.profile(table[:5])\nprint('begun', flush=True)\nwhile True: {call}"
    kernel.execute(code, stop_on_error=False)  # Otherwise, the kernel may skip the next cell.
    while "begun" not in kernel.get_iopub_msg(timeout=120)["content"].get("text", ""):
        pass
    time.sleep(delay_s)
    manager.interrupt_kernel()
    with suppress(queue.Empty):
        return kernel.get_shell_msg(timeout=60)["content"]
    manager.interrupt_kernel()  # Between two calls, Python may drop one in a finalizer.
    return kernel.get_shell_msg(timeout=60)["content"]


@pytest.mark.slow
@pytest.mark.parametrize("n_presses", [len(CALLS), soak(50)])
def test_workers_and_their_data_outlive_stop(notebook, n_presses):
    manager, kernel = notebook
    run(kernel, START)
    rng = random.Random(n_presses)
    for number in range(n_presses):
        call = CALLS[number % len(CALLS)]
        error = press_stop(manager, kernel, call, delay_s=rng.uniform(0.0, 1.5))
        assert error["ename"] == "KeyboardInterrupt", "\n".join([call, *error["traceback"]])
        run(kernel, CHECK)
    assert run(kernel, KILL).count("worker-lost") == 1

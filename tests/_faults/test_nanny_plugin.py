from __future__ import annotations

import os
import signal
import subprocess
import sys

from dask_dml._faults.worker_plugins import inspect_process


def test_a_process_is_seen_running_stopped_and_gone():
    def state():
        return inspect_process(process.pid)[0]

    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        assert state() == "running"
        os.kill(process.pid, signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        assert state() == "stopped"
        os.kill(process.pid, signal.SIGCONT)
        os.waitpid(process.pid, os.WCONTINUED)
        assert state() == "running"
        process.kill()
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        assert state() == "gone"
    assert state() == "gone"

"""Cores and memory of a container, as its control groups say."""

from __future__ import annotations

import dask.system
import distributed.system
import psutil
import pytest

from dask_dml._utils.resources import free_memory_bytes, memory_bytes, n_cores

GB = 1_000_000_000


def put(root, files):
    for name, text in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def limited(folder, limit, used, cached=0):
    return {
        f"{folder}/memory.max": f"{limit}\n",
        f"{folder}/memory.current": f"{used}\n",
        f"{folder}/memory.stat": f"anon 5\ninactive_file {cached}\n",
    }


CONTAINERS = {
    "container": {"proc/self/cgroup": "0::/\n"} | limited("sys/fs/cgroup", GB, GB // 4),
    "of a service": {"proc/self/cgroup": "0::/system.slice/nightly\n"}
    | limited("sys/fs/cgroup/system.slice/nightly", GB, GB // 2, cached=GB // 4)
    | limited("sys/fs/cgroup/system.slice", "max", GB),
    "limited above": {"proc/self/cgroup": "0::/pod/worker\n"}
    | limited("sys/fs/cgroup/pod/worker", "max", GB // 4)
    | limited("sys/fs/cgroup/pod", GB, GB // 4),
    "version 1, as under Slurm": {
        "proc/self/cgroup": "5:cpu,cpuacct:/\n4:memory:/slurm/job_7/step_0\n0::/\n",
        "sys/fs/cgroup/memory/slurm/job_7/memory.limit_in_bytes": f"{GB}\n",
        "sys/fs/cgroup/memory/slurm/job_7/memory.usage_in_bytes": f"{GB // 2}\n",
        "sys/fs/cgroup/memory/slurm/job_7/memory.stat": f"total_inactive_file {GB // 4}\n",
    },
}


@pytest.mark.parametrize("files", CONTAINERS.values(), ids=CONTAINERS)
def test_the_memory_limit_of_a_container_holds(tmp_path, files):
    put(tmp_path, files)
    assert memory_bytes(tmp_path) == GB
    assert free_memory_bytes(tmp_path) == GB - GB // 4


def test_without_a_limit_the_memory_is_that_of_the_machine(tmp_path):
    put(tmp_path, {"proc/self/cgroup": "0::/\n"} | limited("sys/fs/cgroup", "max", GB))
    assert memory_bytes(tmp_path) == distributed.system.MEMORY_LIMIT
    assert memory_bytes(tmp_path / "no such system") == distributed.system.MEMORY_LIMIT


def test_a_limit_that_dask_knows_holds_for_all_that_this_process_has(tmp_path, monkeypatch):
    used = psutil.Process().memory_info().rss
    monkeypatch.setattr(distributed.system, "MEMORY_LIMIT", used + 100_000_000)
    assert memory_bytes(tmp_path) == used + 100_000_000
    assert 0 < free_memory_bytes(tmp_path) <= 150_000_000
    monkeypatch.setattr(distributed.system, "MEMORY_LIMIT", used // 2)
    assert free_memory_bytes(tmp_path) == 0


def test_cores_are_those_that_dask_counts(monkeypatch):
    monkeypatch.setattr(dask.system, "CPU_COUNT", 3)
    assert n_cores() == 3

"""The guide's recipes for EC2 and SSH, on VMs that come and go; see `support.cloud`."""

from __future__ import annotations

import logging
import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import dask
import numpy as np
import pytest
from distributed import Client
from support import pacing
from support.cloud import LAPTOP, in_cloud
from support.clusters import wait_until

import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingRegressor
from dask_dml.errors import NoWorkersError, StoreError

pytestmark = pytest.mark.slow

GUIDE = Path(__file__).parents[2] / "docs" / "distributed" / "cloud.md"
STORE = "s3://bucket/rows.zarr"
PATIENCE_S = 300.0
X = np.random.default_rng(0).normal(size=(6_000, 3))


def wait_for(condition, what):
    wait_until(condition, what, deadline_s=PATIENCE_S, interval_s=0.5)


def run_recipe(heading):
    """Run the Python code in a section of the guide, and return its variables."""
    section = GUIDE.read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    variables = {}
    for code in re.findall(r"```py\n(.*?)```", section, re.DOTALL):
        exec(code, variables)
    return variables


def start_ec2():
    recipe = run_recipe("Virtual machines: dask-cloudprovider")
    return recipe["cluster"], recipe["group"]


class Boosting:
    """A fit that lasts until it is told to finish. Create it before the VMs."""

    def __init__(self, cloud, store=STORE):
        self._store = store
        dml.write_dataset(store, X, X[:, 0] * X[:, 1], chunks=(1_000, 3))
        self._expected = self._make_model(dml.Runtime(client="local")).fit(store).predict(X)
        self._pacer = pacing.Pacer(Path.cwd())
        cloud.environment[pacing.FOLDER_VARIABLE] = str(Path.cwd())
        cloud.environment["DASK_DISTRIBUTED__WORKER__PRELOAD"] = f"['{pacing.__name__}']"

    def _make_model(self, runtime):
        return HistGradientBoostingRegressor(
            max_iter=500, max_depth=2, early_stopping=False, random_state=0, runtime=runtime
        )

    def start(self, client, **faults):
        runtime = dml.Runtime(client, driver="worker", faults=dml.FaultPolicy(**faults))
        self._fitted = ThreadPoolExecutor().submit(self._make_model(runtime).fit, self._store)
        self.wait_for_round()

    def wait_for_round(self):
        n_rounds = len(self._pacer.read_rounds())
        wait_for(
            lambda: len(self._pacer.read_rounds()) > n_rounds or self._fitted.done(), "a round ends"
        )
        assert not self._fitted.done(), self._fitted.result()

    def finish(self):
        self._pacer.release()
        model = self._fitted.result(PATIENCE_S)
        np.testing.assert_array_equal(model.predict(X), self._expected)
        return model


def record_warnings():
    messages = []
    handler = logging.Handler()
    handler.emit = lambda record: messages.append(record.getMessage())
    logging.getLogger("dask_dml._faults.cluster_upkeep").addHandler(handler)
    return messages


def list_vms(cloud, client):
    return [cloud.find(worker) for worker in sorted(client.nthreads())]


def assert_closes(cloud, cluster, client):
    client.close()
    cluster.close()
    assert not cloud.list_running()


@in_cloud
def test_vms_that_are_lost_in_turn_are_replaced(cloud):
    boosting = Boosting(cloud)
    cluster, group = start_ec2()
    client = Client(cluster)
    client.wait_for_workers(3)
    findings = dml.doctor(client, STORE).set_index("check")
    assert set(findings["status"]) == {"fine"}, findings.to_string()
    boosting.start(client)

    connections = {each for vm in cloud.vms for each in vm.list_incoming()}
    assert (LAPTOP, 8786) in connections
    assert not cloud.list_forbidden(connections, group), connections
    strangers = {("198.51.100.1", port) for port in (22, 8786, 8787, 40_000)}
    assert cloud.list_forbidden(strangers, group) == strangers

    noticed, dark, off = list_vms(cloud, client)
    losses = {noticed: lambda: noticed.give_notice(30), dark: dark.go_dark, off: off.power_off}
    for vm, lose in losses.items():
        lost_s = time.monotonic()
        lose()
        wait_for(lambda vm=vm: vm not in list_vms(cloud, client), "its worker has left")
        wait_for(lambda: len(client.nthreads()) == 3, "it is replaced")
        print(f"{vm.name} was replaced after {time.monotonic() - lost_s:.0f} s")
        boosting.wait_for_round()
    boosting.finish()
    assert (len(cloud.vms), cloud.max_running, len(client.nthreads())) == (7, 4, 3)
    assert not dark.is_on
    assert_closes(cloud, cluster, client)


@in_cloud
def test_slow_nannies_and_slow_boots_are_waited_for(cloud):
    boosting = Boosting(cloud)
    Path("slow_start.py").write_text(
        "import pathlib, time\n"
        "def dask_setup(worker):\n"
        "    time.sleep(40 if pathlib.Path('has-started').exists() else 0)\n"
        "    pathlib.Path('has-started').touch()\n"
    )
    preloads = [pacing.__name__, str(Path("slow_start.py").absolute())]
    cloud.environment["DASK_DISTRIBUTED__WORKER__PRELOAD"] = str(preloads)
    cluster, _ = start_ec2()
    client = Client(cluster)
    client.wait_for_workers(3)
    boosting.start(client)

    cloud.boot_command = "sleep 90"
    cluster.scale(4)
    vm, *_ = list_vms(cloud, client)
    vm.kill_worker()
    wait_for(lambda: vm not in list_vms(cloud, client), "its worker has left")
    wait_for(lambda: len(client.nthreads()) == 4, "both have come")
    boosting.finish()
    assert (cloud.n_requests["RunInstances"], cloud.n_requests["TerminateInstances"]) == (5, 0)

    cluster.scale(2)
    wait_for(lambda: len(cloud.list_running()) == 3, "the cluster has shrunk")
    assert_closes(cloud, cluster, client)


@in_cloud
def test_a_fit_goes_on_if_the_user_scales_down_and_a_termination_is_refused(cloud):
    warnings = record_warnings()
    boosting = Boosting(cloud)
    cluster, _ = start_ec2()
    client = Client(cluster)
    client.wait_for_workers(3)
    boosting.start(client)

    cluster.scale(2)
    wait_for(lambda: len(client.nthreads()) == 2, "the cluster has shrunk")
    boosting.wait_for_round()
    cloud.refusals["TerminateInstances"] = 403, "UnauthorizedOperation"
    list_vms(cloud, client)[0].go_dark()
    wait_for(lambda: len(warnings) >= 2, "the termination has failed twice")
    boosting.finish()
    assert all("UnauthorizedOperation" in message for message in warnings), warnings
    assert cloud.n_requests["RunInstances"] == 4
    cloud.refusals.clear()
    assert_closes(cloud, cluster, client)


@in_cloud
def test_a_lack_of_capacity_is_named(cloud):
    boosting = Boosting(cloud)
    cluster, _ = start_ec2()
    client = Client(cluster)
    client.wait_for_workers(3)
    boosting.start(client, wait_for_workers_s=150)

    cloud.refusals["RunInstances"] = 500, "InsufficientInstanceCapacity"
    for vm in list_vms(cloud, client):
        vm.power_off()
    with pytest.raises(NoWorkersError, match="InsufficientInstanceCapacity"):
        boosting.finish()
    started_s = time.monotonic()
    assert_closes(cloud, cluster, client)
    print(f"closing took {time.monotonic() - started_s:.0f} s")


@in_cloud
def test_a_role_that_may_not_read_and_an_image_that_does_not_start_are_named(cloud):
    warnings = record_warnings()
    boosting = Boosting(cloud)
    cluster, _ = start_ec2()
    client = Client(cluster)
    client.wait_for_workers(3)

    cloud.may_role_read = False
    reading = dml.doctor(client, STORE).set_index("check").loc["reading"]
    assert "refuses access" in reading["finding"], reading
    with pytest.raises(StoreError, match="refuses access"):
        boosting.start(client)

    cloud.may_role_read = True
    boosting.start(client)
    dask.config.set({"dml.boot-wait": "45 seconds"})
    cloud.boot_command = "exit 1"
    list_vms(cloud, client)[0].power_off()
    wait_for(lambda: any("check its image" in each for each in warnings), "a launch has failed")
    boosting.finish()
    assert cloud.max_running == 4
    assert_closes(cloud, cluster, client)


@in_cloud
def test_over_ssh_a_worker_is_restarted_and_a_lost_host_is_done_without(cloud):
    boosting = Boosting(cloud, store=str(Path("rows.zarr").absolute()))
    cloud.start_ssh_hosts(["10.0.0.10", "10.0.0.11", "10.0.0.12"])
    cluster = run_recipe("Your own machines: SSH")["cluster"]
    client = Client(cluster)
    client.wait_for_workers(2)
    boosting.start(client)

    workers = set(client.nthreads())
    restarted, lost = list_vms(cloud, client)
    restarted.kill_worker()
    wait_for(lambda: set(client.nthreads()) - workers, "its nanny has started another")
    boosting.wait_for_round()
    lost.power_off()
    wait_for(lambda: list_vms(cloud, client) == [restarted], "the host has been given up")
    boosting.finish()
    client.close()
    cluster.close()

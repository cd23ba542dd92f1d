"""Jobs and commands on clusters of a dask-gateway that stops them when they are idle."""

from __future__ import annotations

import os
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import dask
import numpy as np
import pandas as pd
import pytest
from aiohttp import ClientError
from dask_gateway import BasicAuth, Gateway
from support import pacing
from support.clusters import wait_until
from support.commands import call
from support.daemons import list_listening_hosts, pick_free_ports, run_daemon

import dask_dml as dml

pytestmark = pytest.mark.slow

PROGRAMS = Path(sys.executable).parent
IDLE_TIMEOUT_S = 45


def wait_for(condition, what):
    wait_until(condition, what, deadline_s=240.0, interval_s=0.5)


@contextmanager
def start_gateway(folder, password=None, has_scheduler_port=False):
    private_port, public_port, spare_port = pick_free_ports(3)
    scheduler_port = spare_port if has_scheduler_port else public_port
    program = str(PROGRAMS / "dask")
    on_loopback = ["--host", "127.0.0.1", "--protocol", "tls"]
    settings = {
        "DaskGateway.backend_class": "dask_gateway_server.backends.local.UnsafeLocalBackend",
        "DaskGateway.address": f"127.0.0.1:{private_port}",
        "Proxy.address": f"127.0.0.1:{public_port}",
        "Proxy.tcp_address": f"127.0.0.1:{scheduler_port}",
        "SimpleAuthenticator.password": password,
        "LocalBackend.clusters_directory": str(folder),
        "LocalBackend.inherited_environment": [*os.environ],
        "ClusterConfig.environment": {"DASK_TEMPORARY_DIRECTORY": str(folder)},
        "ClusterConfig.scheduler_cmd": [program, "scheduler"],
        "ClusterConfig.worker_cmd": [program, "worker", *on_loopback, "--preload", pacing.__file__],
        "ClusterConfig.idle_timeout": IDLE_TIMEOUT_S,
    }
    config = folder / "gateway_config.py"
    config.write_text("".join(f"c.{name} = {value!r}\n" for name, value in settings.items()))
    with (
        run_daemon([PROGRAMS / "dask-gateway-server", "-f", config], folder / "gateway.log"),
        dask.config.set({"gateway.http-client.proxy": False}),
        Gateway(
            address=f"http://127.0.0.1:{public_port}",
            proxy_address=scheduler_port,
            auth=BasicAuth(password=password),
        ) as gateway,
    ):
        wait_for(lambda: is_answering(gateway), "the gateway is up")
        yield gateway


def is_answering(gateway):
    try:
        gateway.get_versions()
    except (ClientError, ValueError):  # The proxy answers "404" until it has its routes.
        return False
    return True


def list_running(gateway):
    return [cluster.name for cluster in gateway.list_clusters()]


@pytest.fixture
def gateway(tmp_path):
    with start_gateway(tmp_path) as gateway:
        yield gateway


def test_a_job_outlasts_the_idle_timeout_and_its_model_outlasts_the_cluster(
    gateway, boosting, pacer, tmp_path
):
    with gateway.new_cluster(shutdown_on_close=False) as cluster, cluster.get_client():
        boosting.submit(tmp_path / "output")
        cluster.scale(2)
    wait_for(pacer.read_rounds, "the job has started")
    assert list_listening_hosts() == {"127.0.0.1"}
    end_s = time.time() + 1.5 * IDLE_TIMEOUT_S
    wait_for(lambda: pacer.read_rounds()[-1].ended_s > end_s, "the job has outlasted the timeout")
    pacer.release()
    wait_for(lambda: not list_running(gateway), "the gateway has stopped the idle cluster")
    assert time.time() - pacer.read_rounds()[-1].ended_s >= IDLE_TIMEOUT_S
    boosting.assert_undisturbed(dml.load_model(tmp_path / "output"))


def test_a_job_without_output_warns_of_the_idle_timeout_and_is_not_idle_while_queued(
    gateway, boosting
):
    with gateway.new_cluster(shutdown_on_close=False) as cluster, cluster.get_client():
        with pytest.warns(UserWarning, match="idle.*output") as caught:
            boosting.submit(output=None)
        assert str(IDLE_TIMEOUT_S) in str(caught[0].message)
    end_s = time.monotonic() + 1.5 * IDLE_TIMEOUT_S
    wait_for(lambda: time.monotonic() > end_s or not list_running(gateway), "the timeout is over")
    with gateway.connect(cluster.name) as cluster, cluster.get_client():
        assert dml.attach("nightly").status == "queued"


@pytest.mark.filterwarnings("ignore:this cluster has an idle timeout")
def test_commands_need_only_the_address_and_leave_the_cluster_running(gateway, pacer, tmp_path):
    pacer.release()
    table = pd.DataFrame({"x": np.linspace(0.0, 1.0, 200)})
    table.assign(y=3 * table["x"]).to_parquet(tmp_path / "table.parquet")
    with gateway.new_cluster() as cluster:
        cluster.scale(1)
        scheduler = ["--scheduler", cluster.scheduler_address]
        fit = ["fit", tmp_path / "table.parquet", "--target", "y", "--estimator", "Ridge"]
        call(*fit, "--detach", "--name", "nightly", *scheduler)
        call("attach", "nightly", "--model", tmp_path / "remote.zarr", *scheduler)
        assert "finished" in call("jobs", *scheduler).stdout
        assert list_running(gateway) == [cluster.name]
    call(*fit, "--model", tmp_path / "local.zarr")
    np.testing.assert_array_equal(
        dml.load_model(tmp_path / "remote.zarr").predict(table),
        dml.load_model(tmp_path / "local.zarr").predict(table),
    )


def test_an_unknown_or_stopped_cluster_is_an_error_that_lists_the_running_ones(gateway):
    with gateway.new_cluster() as cluster:
        address = cluster.scheduler_address
        error = call("faults", "--scheduler", f"{gateway.proxy_address}/other", status=1).stderr
        assert f"no cluster 'other' for you (it runs '{cluster.name}')" in error
    assert "(it runs none)" in call("faults", "--scheduler", address, status=1).stderr


def test_commands_take_the_url_and_the_password_from_the_configuration(tmp_path):
    with (
        start_gateway(tmp_path, password="secret", has_scheduler_port=True) as gateway,
        gateway.new_cluster() as cluster,
    ):
        command = ["faults", "--scheduler", cluster.scheduler_address]
        assert "check gateway.address" in call(*command, status=1).stderr
        with dask.config.set({"gateway.address": gateway.address}):
            assert "Unauthorized" in call(*command, status=1).stderr
            with dask.config.set({"gateway.auth.kwargs": {"password": "secret"}}):
                call(*command)

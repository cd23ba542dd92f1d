"""The guide's recipes for Kubernetes, on the real programs; see `support.kubernetes`."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import dask.array as da
import numpy as np
import pytest
import yaml
from distributed import Client, futures_of
from support import pacing, sandbox
from support.kubernetes import FORBIDDEN_KEY, PATIENCE_S, Kubernetes, locate_package, wait_for

import dask_dml as dml
from dask_dml.datasets.orders import orders
from dask_dml.ensemble import HistGradientBoostingRegressor
from dask_dml.errors import ClusterError, FitError, NoWorkersError, StoreError, StoreFormatError

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),  # of the operator's libraries
    pytest.mark.filterwarnings("ignore::distributed.versions.VersionMismatchWarning"),
]

DOCS = Path(__file__).parents[2] / "docs"
STORE = "s3://bucket/rows.zarr"
X = np.random.default_rng(0).normal(size=(6_000, 3))
Y = X[:, 0] * X[:, 1]
PACED_WORKER = {"DASK_DISTRIBUTED__WORKER__PRELOAD": str([pacing.__file__])}
# The node is too small for the recipes' requests.
RESOURCES = {"requests": {"cpu": "10m", "memory": "100Mi"}, "limits": {"memory": "1Gi"}}


def make_model(**options):
    return HistGradientBoostingRegressor(
        max_iter=500, max_depth=2, early_stopping=False, random_state=0, **options
    )


@pytest.fixture(scope="module")
def node():
    folder = os.environ.get(sandbox.FOLDER_VARIABLE)
    if folder is None:
        pytest.skip(sandbox.explain_obstacle() or "this runs in `make test-deployments`")
    node = Kubernetes(Path(folder))
    dml.write_dataset(STORE, X, Y, chunks=(1_000, 3))
    return node


@pytest.fixture
def kube(node):
    yield node
    node.clear()


@pytest.fixture(autouse=True)
def no_process_left():
    """Override the fixture of the other tests: the node outlives a test, but not its sandbox."""


@pytest.fixture(autouse=True)
def pacer(node):
    for name in ("rounds.txt", "released"):
        (node.shared / name).unlink(missing_ok=True)
    return pacing.Pacer(node.shared)


@pytest.fixture(scope="module")
def expected(node):
    return make_model(runtime=dml.Runtime(client="local")).fit(STORE).predict(X)


def read_recipes():
    guide = (DOCS / "distributed" / "cloud.md").read_text()
    section = guide.split("\n## Kubernetes: dask-kubernetes\n")[1].split("\n## ")[0]
    return re.findall(r"```py\n(.*?)```", section, re.DOTALL)


def add_variables(pod, variables):
    (container,) = pod["containers"]
    listed = [{"name": name, "value": value} for name, value in variables.items()]
    container["env"] = [*(container.get("env") or ()), *listed]


def make_spec(n_workers=2, resources=RESOURCES, **variables):
    """Return the guide's specification of a cluster, with fewer and smaller workers."""
    names = {}
    exec(read_recipes()[0], names)
    spec = names["spec"]
    worker = spec["spec"]["worker"]
    worker["replicas"] = n_workers
    worker["spec"]["containers"][0]["resources"] = resources
    spec["spec"]["scheduler"]["spec"]["containers"][0]["resources"] = RESOURCES
    add_variables(worker["spec"], variables or PACED_WORKER)
    return spec


@pytest.fixture
def connect(kube):
    """Return a function that starts a cluster as the guide does, and returns its client."""
    clients = []

    def connect(spec, n_awaited=2):
        names = {"spec": spec}
        exec(read_recipes()[1], names)
        clients.append(names["client"])
        if n_awaited:
            clients[-1].wait_for_workers(n_awaited, timeout=PATIENCE_S)
        return clients[-1]

    yield connect
    for client in clients:
        cluster = client.cluster
        client.close()
        cluster.close()


def wait_for_round(pacer, fitting):
    n_rounds = len(pacer.read_rounds())
    wait_for(lambda: len(pacer.read_rounds()) > n_rounds + 1 or fitting.done(), "a round ends")
    assert not fitting.done(), fitting.result()


def start_fit(client, pacer, *data, **options):
    model = make_model(runtime=dml.Runtime(client, driver="worker"), **options)
    fitting = ThreadPoolExecutor().submit(model.fit, *data)
    wait_for_round(pacer, fitting)
    return fitting


def locate_driver(client):
    def read(dask_scheduler):
        return [job.worker for job in dask_scheduler.plugins["dml-job-board"]._list_active()]

    (driver,) = client.run_on_scheduler(read)
    return driver


def test_boosting_survives_what_happens_to_pods(kube, connect, pacer, expected):
    client = connect(make_spec(n_workers=3), n_awaited=3)
    fitting = start_fit(client, pacer, STORE)
    for lose, is_driver in ((kube.evict, False), (kube.delete, True), (kube.go_dark, False)):
        driver = locate_driver(client)
        worker = driver if is_driver else max(set(client.nthreads()) - {driver})
        pod = kube.get_pod(worker)
        lost_s = time.monotonic()
        lose(pod)
        wait_for(lambda worker=worker: worker not in client.nthreads(), "its worker has left")
        wait_for_round(pacer, fitting)
        print(f"{lose.__name__}: the fit went on after {time.monotonic() - lost_s:.0f} s")
        if lose == kube.go_dark:
            kube.delete(pod)  # as Kubernetes does five minutes after it has lost a node
        wait_for(lambda: len(client.nthreads()) == 3, "it is replaced")
    for n_workers in (1, 2):
        client.cluster.scale(n_workers)
        wait_for(lambda n=n_workers: len(client.nthreads()) == n, "the cluster has its new size")
        wait_for_round(pacer, fitting)
    pacer.release()
    np.testing.assert_array_equal(fitting.result(PATIENCE_S).predict(X), expected)


@pytest.mark.parametrize("is_driver", [False, True])
def test_an_evicted_worker_hands_over_scattered_data(kube, connect, pacer, expected, is_driver):
    client = connect(make_spec())

    def scatter(values):
        chunks = client.scatter(np.split(values, 6))
        shape = (1_000, *values.shape[1:])
        return da.concatenate([da.from_delayed(chunk, shape, float) for chunk in chunks])

    features = scatter(X)
    fitting = start_fit(client, pacer, features, scatter(Y))
    driver = locate_driver(client)
    (worker,) = {driver} if is_driver else set(client.nthreads()) - {driver}
    assert [worker] in map(list, client.who_has(futures_of(features)).values())
    kube.evict(kube.get_pod(worker))
    wait_for(lambda: worker not in client.nthreads(), "the worker has left")
    wait_for_round(pacer, fitting)
    wait_for(lambda: len(client.nthreads()) == 2, "it is replaced")
    pacer.release()
    model = fitting.result(PATIENCE_S)
    print(model.faults_.to_string())
    np.testing.assert_array_equal(model.predict(X), expected)
    assert "worker-lost" not in set(model.faults_["kind"])
    assert not model.faults_["recomputed_blocks"].any()


def test_a_lost_scheduler_is_named_and_the_checkpoint_resumes(kube, connect, pacer, expected):
    client = connect(make_spec())
    checkpoint = dml.Checkpoint("s3://bucket/checkpoint", every_s=1.0)
    fitting = start_fit(client, pacer, STORE, checkpoint=checkpoint)
    wait_for_round(pacer, fitting)
    kube.delete(*kube.list_pods("scheduler"))
    with pytest.raises((ClusterError, FitError), match=r"scheduler.*lost.*[Rr]epeat.*checkpoint"):
        fitting.result(2 * PATIENCE_S)
    pacer.release()
    with Client(client.cluster) as again:
        model = make_model(runtime=dml.Runtime(again, driver="worker"), checkpoint=checkpoint)
        np.testing.assert_array_equal(model.fit(STORE).predict(X), expected)
    assert "checkpoint-resumed" in set(model.faults_["kind"])


@pytest.mark.parametrize("is_kept", [False, True])
def test_a_script_that_ends_under_its_job(kube, pacer, expected, is_kept):
    output = f"s3://bucket/job-{is_kept}"
    script = f"""
import json, sys
import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingRegressor
spec = json.loads(sys.argv[1])
{read_recipes()[2 if is_kept else 1]}
client.wait_for_workers(1)
dml.submit({make_model()!r}, {STORE!r}, name="nightly", output={output!r})
"""
    command = [sys.executable, "-c", script, json.dumps(make_spec(n_workers=1))]
    messages = subprocess.run(command, capture_output=True, text=True, check=True).stderr
    assert ("ends job 'nightly'" in messages) != is_kept, messages

    def describe():
        try:
            return dml.load_model(output).predict(X).tolist()
        except StoreFormatError as error:
            return str(error)

    if is_kept:
        pacer.release()
        wait_for(lambda: describe() == expected.tolist(), "the job has finished")
    else:
        wait_for(lambda: re.search("is lost.*submit it again", describe()), "the job is lost")


def test_the_next_run_of_a_dask_job_resumes(kube, pacer):
    for number in range(2):
        orders(20_000, seed=number).compute().to_parquet(f"s3://bucket/orders/{number}.parquet")
    table = dml.read_frame("s3://bucket/orders/*.parquet")
    features = table.drop(columns=["order_id", "returned"])
    undisturbed = dml.tabular_pipeline("classifier").fit(features, table["returned"])

    job = yaml.safe_load((DOCS / "examples" / "nightly.yaml").read_text())
    worker = job["spec"]["cluster"]["spec"]["worker"]["spec"]
    worker["containers"][0]["resources"] = RESOURCES
    add_variables(worker, PACED_WORKER)
    paced_client = {"DASK_DISTRIBUTED__CLIENT__PRELOAD": str([pacing.__file__])}
    add_variables(job["spec"]["job"]["spec"], paced_client)

    def run():
        kube.ctl("replace --force --cascade=foreground -f -", json.dumps(job))

    run()
    wait_for(lambda: len(pacer.read_rounds()) > 40, "a checkpoint is written")
    kube.delete(*kube.list_pods("job-runner"))
    run()
    pacer.release()
    status = "get daskjob nightly -o jsonpath={.status.jobStatus}"
    wait_for(lambda: kube.ctl(status) in ("Successful", "Failed"), "the job has ended")
    log = kube.ctl("logs nightly-runner")
    assert kube.ctl(status) == "Successful", log
    assert "checkpoint-resumed" in log
    model = dml.load_model(time.strftime("s3://bucket/nightly/%Y-%m-%d/model", time.gmtime()))
    rows = features.head(1_000)
    np.testing.assert_array_equal(model.predict_proba(rows), undisturbed.predict_proba(rows))
    wait_for(lambda: not kube.list_pods(), "the cluster is deleted")


def fit_impatiently(client, *data):
    started_s = time.monotonic()
    runtime = dml.Runtime(client, faults=dml.FaultPolicy(wait_for_workers_s=60))
    try:
        make_model(runtime=runtime).fit(*data or [STORE])
    finally:
        print(f"after {time.monotonic() - started_s:.0f} s: {sys.exception()!r}")


def test_an_image_without_the_package_is_named(kube, connect):
    folder = kube.shared / "without"
    folder.mkdir()
    error = "ModuleNotFoundError(\"No module named 'dask_dml'\", name='dask_dml')"
    (folder / "dask_dml.py").write_text(f"raise {error}")
    client = connect(make_spec(n_workers=1, PYTHONPATH=str(folder)), n_awaited=1)
    with pytest.raises(ClusterError, match=r"workers need dask_dml.*missing.*Install it"):
        fit_impatiently(client)


def test_an_image_with_another_version_is_named(kube, connect):
    package = shutil.copytree(locate_package("dask_dml"), kube.shared / "older" / "dask_dml")
    (package / "_utils" / "version.py").write_text('__version__ = "0.0.9"')
    client = connect(make_spec(n_workers=1, PYTHONPATH=str(package.parent)), n_awaited=1)
    with pytest.raises(ClusterError, match=r"0\.0\.9"):
        fit_impatiently(client)


def test_pods_that_stay_pending_are_named(connect):
    client = connect(make_spec(resources={"requests": {"cpu": "1000"}}), n_awaited=0)
    with pytest.raises(NoWorkersError, match=r"no workers.*kubectl"):
        fit_impatiently(client)


def test_a_bucket_that_the_pods_may_not_read_is_named(connect):
    client = connect(make_spec(n_workers=1, AWS_ACCESS_KEY_ID=FORBIDDEN_KEY), n_awaited=1)
    with pytest.raises(StoreError, match="refuses access"):
        fit_impatiently(client)


def test_pods_that_are_killed_for_their_memory_are_named(connect):
    def read(block):
        np.ones(2**28).sum()  # 2 GB
        return block

    client = connect(make_spec())
    rows = da.from_array(X, chunks=(6_000, 3)).map_blocks(read, meta=X[:0])
    with pytest.raises((ClusterError, FitError), match="memory"):
        fit_impatiently(client, rows, da.from_array(Y))

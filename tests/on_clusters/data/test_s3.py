"""A dataset in a bucket is read by the workers, also after a while without an answer.

Checkpoints are kept in one.
"""

from __future__ import annotations

import threading
import uuid

import boto3
import pytest
import s3fs
from distributed import Client, LocalCluster
from moto.server import ThreadedMotoServer
from support.memory import LittleRoom

import dask_dml as dml
from dask_dml.errors import StoreError
from dask_dml.linear_model import LogisticRegression, Ridge


class Server:
    """An S3 server of this process, which can be stopped and started again with all that it has."""

    def __init__(self):
        self.port = 0
        self.start()

    def start(self):
        self.server = ThreadedMotoServer(ip_address="127.0.0.1", port=self.port, verbose=False)
        self.server.start()
        _, self.port = self.server.get_host_and_port()

    def restart(self, after_s):
        self.server.stop()
        threading.Timer(after_s, self.start).start()


@pytest.fixture
def server():
    server = Server()
    yield server
    server.server.stop()


@pytest.fixture
def bucket(server, monkeypatch):
    """An empty bucket on an S3 server of this process; its whereabouts in the environment."""
    environment = {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{server.port}",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_ACCESS_KEY_ID": "test",
        "AWS_SECRET_ACCESS_KEY": "test",
        "AWS_DEFAULT_REGION": "us-east-1",
    }
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    s3fs.S3FileSystem.clear_instance_cache()
    name = f"b{uuid.uuid4().hex}"
    boto3.client("s3").create_bucket(Bucket=name)
    return f"s3://{name}", environment


@pytest.mark.slow
@pytest.mark.usefixtures("spawned_workers")
@pytest.mark.usefixtures("no_disk")
def test_a_fit_from_a_bucket(bucket, server, problem, local, same_bits, on_round, monkeypatch):
    url, environment = bucket
    store = f"{url}/rows.zarr"
    expected = LogisticRegression(runtime=local).fit(
        problem.lazy(problem.X), problem.lazy(problem.three)
    )
    with (
        LocalCluster(n_workers=1, threads_per_worker=1, dashboard_address=":0") as cluster,
        Client(cluster) as client,
    ):
        # The workers find the server by their environment, which they had from here.
        found = client.run(lambda: __import__("os").environ["AWS_ENDPOINT_URL"])
        assert set(found.values()) == {environment["AWS_ENDPOINT_URL"]}
        lazy = problem.lazy(problem.X)  # which the workers write
        dml.write_dataset(store, lazy, problem.three, chunks=(128, 6))
        same_bits(LogisticRegression().fit(store), expected)
        client.register_plugin(LittleRoom())
        away = on_round(0, lambda: server.restart(after_s=2.0))
        same_bits(LogisticRegression(callbacks=[away]).fit(store), expected)
        assert away.done


@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
@pytest.mark.slow
def test_checkpoints_in_a_bucket(bucket, problem, local, same_bits, on_round):
    url, _ = bucket
    data = problem.X, problem.two

    def stop():
        raise KeyboardInterrupt

    def model(**arguments):
        return LogisticRegression(solver="lbfgs", max_iter=6, runtime=local, **arguments)

    expected = model().fit(*data)
    place = dml.Checkpoint(f"{url}/fits/nightly", every_rounds=1)
    with pytest.raises(KeyboardInterrupt) as raised:
        model(checkpoint=place, callbacks=[on_round(4, stop)]).fit(*data)
    assert f"{url}/fits/nightly/round-000005" in "".join(raised.value.__notes__)
    # As if killed in mid-write: objects of the newest one are missing, its manifest among them.
    client = boto3.client("s3")
    name = url.removeprefix("s3://")
    prefix = "fits/nightly/"
    client.delete_object(Bucket=name, Key=f"{prefix}round-000005/zarr.json")
    resumed = model(checkpoint=place).fit(*data)
    same_bits(resumed, expected)
    (event,) = resumed.faults_.to_dict("records")
    assert event["round"] == 3
    assert "skipped as incomplete: round-000005" in event["evidence"]
    n_rounds = len(expected.history_)
    left = {key["Key"] for key in client.list_objects_v2(Bucket=name, Prefix=prefix)["Contents"]}
    assert {key.removeprefix(prefix).split("/")[0] for key in left} == {
        f"round-{n:06d}" for n in (n_rounds - 1, n_rounds)
    }
    same_bits(model(checkpoint=place).fit(*data), expected)


@pytest.mark.slow
def test_a_job_writes_to_a_bucket_but_not_its_credentials(client, bucket, problem):
    url, environment = bucket
    options = {
        "key": "key-of-the-test",
        "secret": "secret/of+the-test",
        "endpoint_url": environment["AWS_ENDPOINT_URL"],
    }

    class Talkative(Ridge):
        def fit(self, X, y):
            print(options)
            return super().fit(X, y)

    Talkative.__name__ = "Ridge"  # It is saved as one.
    data = problem.X, problem.number
    for _ in range(2):
        job = dml.submit(Talkative(), *data, output=f"{url}/nightly", storage_options=options)
        fitted = job.result()
        assert "the-test" not in job.logs()
        job.forget()
    assert [*dml.load_model(job.output, options).coef_] == [*fitted.coef_]
    filesystem = s3fs.S3FileSystem(**options, skip_instance_cache=True)
    content = b"".join(filesystem.cat(filesystem.find(url)).values())
    assert content.count(b"'secret': '...'") == 1
    assert b"the-test" not in content
    with pytest.raises(StoreError, match="no-such-bucket"):
        dml.submit(Ridge(), *data, output="s3://no-such-bucket/a", storage_options=options)

"""A store that is away is asked again, and one that refuses access says how to pass credentials."""

from __future__ import annotations

import asyncio
import errno
import logging

import dask
import fsspec
import numpy as np
import pytest
from distributed.protocol import deserialize, serialize
from fsspec.implementations.memory import MemoryFileSystem

import dask_dml as dml
from dask_dml._utils.remote_access import RetryingAccess, is_refused, is_transient
from dask_dml.errors import IncompatibleError, StoreError
from dask_dml.linear_model import Ridge

X = np.sin(np.arange(60.0)).reshape(20, 3)
KEY = {"key": "sesame", "client": {"token": "open up", "region_name": "moon"}}


class VaultFileSystem(MemoryFileSystem):
    """A store that opens with a key, and is away for some calls."""

    protocol = "vault"
    n_away = 0

    def __init__(self, key=None, client=None, **options):
        if key != "sesame":
            raise PermissionError(f"{key} is no valid key")
        super().__init__(**options)

    def cat_file(self, path, **options):
        answer()
        return super().cat_file(path, **options)

    def pipe_file(self, path, value, **options):
        answer()
        super().pipe_file(path, value, **options)

    def ls(self, path, detail=True, **options):
        answer()
        return super().ls(path, detail, **options)


def answer():
    VaultFileSystem.n_away -= 1
    if VaultFileSystem.n_away >= 0:
        raise ConnectionResetError("the token was open up")


@pytest.fixture
def vault(monkeypatch) -> str:
    """An empty place in a store that needs a key; pauses between calls are short."""
    fsspec.register_implementation("vault", VaultFileSystem, clobber=True)
    monkeypatch.setattr("dask_dml._utils.remote_access._FIRST_PAUSE_S", 1e-4)
    monkeypatch.setattr(VaultFileSystem, "n_away", 0)
    fsspec.filesystem("memory").store.clear()
    return "vault://lab"


class HttpError(Exception):
    """An error of a library that is not known here."""

    def __init__(self, status):
        self.status = status


def boto_error(status):
    """An error as s3fs translates it."""
    error = OSError(errno.EIO, "it failed")
    cause = Exception("ClientError")
    cause.response = {"ResponseMetadata": {"HTTPStatusCode": status}}
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (ConnectionResetError("gone"), "transient"),
        (TimeoutError(), "transient"),
        (OSError(errno.EHOSTUNREACH, "no route"), "transient"),
        (type("ServiceRequestError", (Exception,), {})(), "transient"),
        (boto_error(503), "transient"),
        (boto_error(400), "other"),
        (HttpError(429), "transient"),
        (HttpError(404), "other"),
        (HttpError(401), "refused"),
        (PermissionError("no"), "refused"),
        (type("NoCredentialsError", (Exception,), {})(), "refused"),
        (FileNotFoundError("b"), "other"),
        (OSError("the disk is full"), "other"),
        (ValueError("b"), "other"),
    ],
)  # fmt: skip
def test_transient_errors_are_told_from_denied_access(error, expected):
    found = "refused" if is_refused(error) else "transient" if is_transient(error) else "other"
    assert found == expected


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("n_away", [1, 5])
def test_transient_failures_of_a_store_are_retried(vault, caplog, n_away):
    model = Ridge().fit(X, X[:, 0])
    steps = [
        lambda: dml.write_dataset(f"{vault}/d.zarr", X, X[:, 0], storage_options=KEY),
        lambda: np.asarray(dml.open_dataset(f"{vault}/d.zarr", storage_options=KEY).X),
        lambda: Ridge().fit(dml.open_dataset(f"{vault}/d.zarr", storage_options=KEY)),
        lambda: model.save(f"{vault}/m.zarr", storage_options=KEY),
        lambda: dml.load_model(f"{vault}/m.zarr", storage_options=KEY),
    ]
    for step in steps:
        VaultFileSystem.n_away = n_away
        caplog.clear()
        with caplog.at_level(logging.WARNING, "dask_dml"):
            step()
        assert "is not responding (ConnectionResetError" in caplog.messages[0]
        assert "is responding again" in caplog.messages[-1]
        assert "open up" not in caplog.text


def test_a_filesystem_that_connects_late_is_waited_for(vault):
    class LateFileSystem(MemoryFileSystem):
        protocol = "late"

        def __init__(self, **options):
            answer()
            super().__init__(**options)

    fsspec.register_implementation("late", LateFileSystem, clobber=True)
    VaultFileSystem.n_away = 2
    dml.write_dataset("late://lab/d.zarr", X, X[:, 0])
    assert dml.open_dataset("late://lab/d.zarr").n_rows == 20


def test_all_requests_to_an_unresponsive_store_share_one_deadline(vault):
    with dask.config.set({"dml.store-wait": "10 ms"}):
        access = RetryingAccess(vault)
    n_calls = []

    async def call():
        n_calls.append(1)
        raise TimeoutError

    async def ask_together():
        return await asyncio.gather(
            *(access.request(call) for _ in range(3)), return_exceptions=True
        )

    for error in asyncio.run(ask_together()):
        assert isinstance(error, StoreError)
        assert "vault://lab has not responded for 0.01 s (TimeoutError)" in str(error)
    assert len(n_calls) > 3
    assert deserialize(*serialize(access))._wait_s == 0.01


def test_a_time_limit_that_cannot_be_read_is_named(vault):
    with (
        dask.config.set({"dml.store-wait": "5 mins"}),
        pytest.raises(ValueError, match=r"dml\.store-wait .* '5 mins', .* like '40 seconds'"),
    ):
        RetryingAccess(vault)


def test_credentials_go_with_the_dataset_and_are_written_nowhere(vault):
    first = dml.write_dataset(f"{vault}/d.zarr", X, X[:, 0], storage_options=KEY)
    sent = deserialize(*serialize(first))
    np.testing.assert_array_equal(sent.X.compute(), X)
    # Its own URL is used as it was opened.
    sent.repartition(f"{vault}//d.zarr/", "horizontal", (5, -1), overwrite=True)
    place = dml.Checkpoint(f"{vault}/fits", storage_options=KEY)
    model = Ridge(checkpoint=place)
    model.fit(dml.open_dataset(f"{vault}/d.zarr", storage_options=KEY))
    model.save(f"{vault}/m.zarr", storage_options=KEY)
    assert "sesame" not in repr(model) + repr(first)
    objects = MemoryFileSystem.store
    assert {path.split("/")[3] for path in objects} == {"d.zarr", "fits", "m.zarr"}
    assert not any(b"sesame" in file.getvalue() for file in objects.values())


@pytest.mark.parametrize("options", [None, {"key": "wrong1"}])
def test_missing_and_wrong_credentials_are_a_store_error(vault, options):
    model = Ridge().fit(X, X[:, 0])
    given = {"storage_options": options}
    fsspec.filesystem("memory").pipe("/t.csv", b"a,b\n1,2\n")
    for call in (
        lambda: dml.write_dataset(f"{vault}/d.zarr", X, X[:, 0], **given),
        lambda: dml.open_dataset(f"{vault}/d.zarr", **given),
        lambda: dml.open_dataset([f"{vault}/a.zarr", f"{vault}/b.zarr"], join="id", **given),
        lambda: dml.ingest(f"{vault}/t.csv", "memory://t.zarr", target="b", **given),
        lambda: dml.load_model(f"{vault}/m.zarr", **given),
        lambda: model.save(f"{vault}/m.zarr", **given),
        lambda: Ridge(checkpoint=dml.Checkpoint(f"{vault}/f", **given)).fit(X, X[:, 0]),
    ):
        with pytest.raises(StoreError, match=r"vault://lab.* refuses .*storage_options=") as raised:
            call()
        assert "wrong1" not in str(raised.value)


def test_an_option_that_the_filesystem_does_not_know_is_a_store_error():
    async def call():
        raise TypeError("unexpected keyword argument 'kee'")

    with pytest.raises(StoreError, match=r"s3://b cannot be reached: TypeError: .* 'kee'"):
        asyncio.run(RetryingAccess("s3://b", {"kee": "sesame"}).request(call))


def test_storage_options_without_a_url_are_an_error(tmp_path):
    folder = tmp_path / "d.zarr"
    given = {"storage_options": KEY}
    for call in (
        lambda: dml.write_dataset(folder, X, X[:, 0], **given),
        lambda: dml.open_dataset(f"file://{folder}", **given),
        lambda: dml.open_dataset([folder, folder], join="id", **given),
        lambda: dml.ingest("t.csv", folder, **given),
        lambda: dml.load_model([folder], **given),
        lambda: Ridge().fit(X, X[:, 0]).save(folder, **given),
        lambda: dml.Checkpoint(folder, **given),
    ):
        with pytest.raises(IncompatibleError, match="storage_options are for URLs"):
            call()
    with pytest.raises(IncompatibleError, match="must be a dict"):
        dml.open_dataset("memory://d.zarr", storage_options="key")


@pytest.mark.slow
def test_storage_options_apply_to_all_urls_of_a_call(vault, tmp_path):
    fsspec.filesystem("vault", **KEY).pipe(f"{vault}/t.csv", b"id,a,b\n1,2,3\n2,3,4\n3,5,4\n")
    given = {"ids": "id", "storage_options": KEY}
    dml.ingest(f"{vault}/t.csv", tmp_path / "a.zarr", target="b", **given)
    dml.ingest(f"{vault}/t.csv", f"{vault}/b.zarr", drop=["a"], **given)
    joined = dml.open_dataset(
        [tmp_path / "a.zarr", f"{vault}/b.zarr"], join="id", storage_options=KEY
    )
    assert joined.feature_names == ["a", "b"]

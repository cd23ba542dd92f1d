"""Secrets in URLs and options are shown nowhere: in no error or its causes, log, repr or file."""

from __future__ import annotations

import logging
import traceback

import dask
import fsspec
import numpy as np
import pytest
from fsspec.implementations.memory import MemoryFileSystem
from sklearn.base import clone
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml._data.zarr.locations import resolve_location
from dask_dml._utils.paths import without_secrets
from dask_dml.linear_model import Ridge
from dask_dml.privacy import PrivateTable

SECRET = "5c1d/7e90ab"
URLS = [
    "odd://lab/rent.zarr?X-Amz-Expires=600&X-Amz-Signature=5c1d%2F7e90ab",
    "odd://lab/rent.zarr?sig=5c1d/7e90ab",
    "odd://ann:5c1d/7e90ab@lab/rent.zarr",
]
X = np.sin(np.arange(60.0)).reshape(20, 3)


class OddFileSystem(MemoryFileSystem):
    """A store whose errors have the whole URL in their text, and in what caused them."""

    protocol = "odd"
    error: type[Exception] | None = None

    def _fail(self, path, **_):
        if self.error is not None:
            try:
                raise ValueError(f"GET {path}: the key {SECRET} is wrong")
            except ValueError as cause:
                raise self.error(f"{path} was refused") from cause

    def cat_file(self, path, **options):
        self._fail(path)
        return super().cat_file(path, **options)

    def pipe_file(self, path, value, **options):
        self._fail(path)
        super().pipe_file(path, value, **options)

    def ls(self, path, detail=True, **options):
        self._fail(path)
        return super().ls(path, detail, **options)


def assert_hidden(text: str) -> None:
    assert "7e90ab" not in text, text


def everything(error: BaseException | None) -> str:
    """Return the texts of an error, and of all that were raised before it."""
    if error is None:
        return ""
    shown = "".join(traceback.format_exception(error)) + repr(error)
    return shown + everything(error.__cause__) + everything(error.__context__)


@pytest.fixture(params=URLS)
def url(request, monkeypatch):
    fsspec.register_implementation("odd", OddFileSystem, clobber=True)
    monkeypatch.setattr(OddFileSystem, "error", None)
    fsspec.filesystem("memory").store.clear()
    return request.param


@pytest.mark.slow(quick_cases=5)
@pytest.mark.parametrize("error", [PermissionError, TimeoutError, OSError, RuntimeError])
def test_no_error_and_no_log_shows_a_secret(url, error, monkeypatch, caplog):
    model = Ridge().fit(X, X[:, 0])
    monkeypatch.setattr(OddFileSystem, "error", error)
    calls = (
        lambda: dml.open_dataset(url),
        lambda: dml.load_model(url),
        lambda: model.save(url),
        lambda: dml.write_dataset(url, X, X[:, 0]),
        lambda: Ridge(checkpoint=dml.Checkpoint(url)).fit(X, X[:, 0]),
        lambda: Ridge().fit(url),
    )
    with dask.config.set({"dml.store-wait": "1 ms"}), caplog.at_level(logging.DEBUG, "dask_dml"):
        for call in calls:
            with pytest.raises(dml.errors.StoreError) as raised:
                call()
            assert_hidden(everything(raised.value) + caplog.text)


@pytest.mark.slow(quick_cases=2)
def test_nothing_that_is_shown_or_saved_has_a_secret(url, tmp_path):
    dataset = dml.write_dataset(url, X, X[:, 0])
    place = dml.Checkpoint(f"odd://lab/fits{url[url.find('?') :] if '?' in url else ''}")
    model = Ridge(checkpoint=place).fit(url)
    model.save(tmp_path / "model.zarr")
    model.report(tmp_path / "fit.html")
    files = [path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()]
    files += [file.getvalue() for file in MemoryFileSystem.store.values()]
    for shown in (
        repr(dataset), dataset._repr_html_(), str(dataset._rows), repr(resolve_location(url)),
        repr(place), repr(model), model.history_.to_csv(), model.faults_.to_csv(), str(files),
    ):  # fmt: skip
        assert_hidden(shown)


@pytest.mark.parametrize(
    ("given", "shown"),
    [
        ("s3://key:secret@bucket/a.zarr", "s3://...@bucket/a.zarr"),
        ("https://token@host/a.zarr", "https://...@host/a.zarr"),
        ("https://host/a.zarr?token", "https://host/a.zarr?..."),
        ("'https://host/a?b=c' and a?sig=b", "'https://host/a?...' and a?..."),
        ("nats://token@host:4222", "nats://...@host:4222"),
        ("http://host:8080/ann@home.zarr", "http://host:8080/ann@home.zarr"),
        ("abfs://container@account/a.zarr", "abfs://container@account/a.zarr"),
        ("https://host/a.zarr#token=b", "https://host/a.zarr#..."),
        ("s3://bucket/run#1/year=2024", "s3://bucket/run#1/year=2024"),
        ("data/part-?.csv", "data/part-?.csv"),
        (r"C:\data", r"C:\data"),
    ],
)
def test_names_are_shown_without_secrets(given, shown):
    assert without_secrets(given) == shown


def test_a_pipeline_hides_the_secret_in_an_argument():
    pipeline = clone(make_pipeline(Ridge(checkpoint=URLS[1])))
    assert_hidden(repr(pipeline) + pipeline._repr_html_())
    assert pipeline[0].checkpoint.store == URLS[1]


def test_a_url_is_refused_where_a_file_is_needed():
    with pytest.raises(dml.errors.IncompatibleError, match="a file on this machine") as raised:
        PrivateTable("patients.csv", {"age": (0, 120)}, ledger=URLS[1], epsilon=1.0)
    assert_hidden(everything(raised.value))


def test_a_failed_upload_hides_the_secret_in_its_url(monkeypatch):
    def refuse(filesystem, source, target, mode):
        raise PermissionError(f"no access to {URLS[1]}")

    monkeypatch.setattr("fsspec.implementations.memory.MemoryFileSystem.put_file", refuse)
    with pytest.raises(dml.errors.StoreError, match="refuses access") as raised:
        Ridge().fit(X, X[:, 0]).report(f"memory://{URLS[1].partition('://')[2]}")
    assert_hidden(everything(raised.value))


@pytest.mark.parametrize("url", [f"s3://ann:{SECRET}@lab/rent", "ftp://ann:7e90ab/x@lab/rent"])
def test_a_password_that_a_library_would_quote_is_refused_first(url, tmp_path):
    calls = (
        lambda: dml.read_frame(f"{url}.csv"),
        lambda: dml.ingest(f"{url}/*.csv", tmp_path / "rent.zarr", "rent"),
        lambda: dml.open_dataset(f"{url}.zarr"),
        lambda: Ridge().fit(url),
        lambda: Ridge().fit(X, X[:, 0]).report(f"{url}.html"),
    )
    for call in calls:
        with pytest.raises(dml.errors.DaskDMLError, match="has a password") as raised:
            call()
        assert_hidden(everything(raised.value))

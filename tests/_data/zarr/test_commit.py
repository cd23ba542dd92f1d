"""Of two writers of one place, one gets an error, and no writer changes who may read it."""

import multiprocessing
import os
import signal
import stat
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import dask
import dask.array as da
import fsspec
import numpy as np
import pandas as pd
import pytest
from sklearn.pipeline import make_pipeline
from support.slow_s3 import slow_bucket
from support.tiers import soak
from support.writers import write_forever

import dask_dml as dml
from dask_dml.errors import StoreError, StoreExistsError
from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.model_selection import GridSearchCV
from dask_dml.preprocessing import StandardScaler

X = np.arange(12.0).reshape(6, 2)


def write_rows(place, number, **options):
    return dml.write_dataset(place, X, np.full(6, number), **options)


def ingest_rows(place, number, **options):
    return dml.ingest(pd.DataFrame({"x": X[:, 0], "y": number}), place, "y", **options)


def read_numbers(place):
    return np.unique(dml.open_dataset(place).y.compute()).tolist()


def fit(number):
    return Ridge().fit(X, np.full(6, float(number)))


def save_model(place, number, **options):
    fit(number).save(place, **options)


def load_numbers(place):
    return [round(float(dml.load_model(place).intercept_))]


def write_report(place, number, overwrite):
    dml.write_report(fit(number), place, title=f"number {number}")


def read_titles(place):
    with fsspec.open(place, "rt") as file:
        text = file.read()
    return [number for number in range(9) if f"number {number}" in text]


# The name, how to write a number there, and how to read it.
WRITERS = {
    "dataset": ("d.zarr", write_rows, read_numbers),
    "ingest": ("d.zarr", ingest_rows, read_numbers),
    "model": ("m.zarr", save_model, load_numbers),
    "archive": ("m.zip", save_model, load_numbers),
    "report": ("r.html", write_report, read_titles),
}


@pytest.fixture(params=["folder", "memory", "bucket"])
def root(request, tmp_path):
    if request.param == "bucket":
        return request.getfixturevalue("bucket").url
    return str(tmp_path) if request.param == "folder" else f"memory://{uuid.uuid4().hex}"


@pytest.fixture
def bucket():
    with slow_bucket() as bucket:
        yield bucket


def list_files(root):
    filesystem, path = fsspec.core.url_to_fs(root)
    filesystem.invalidate_cache()
    return filesystem.find(path)


def overtake_at_the_last_moment(request, root, rival):
    """Let a rival write between the next writer's last look at a place and its commit."""
    rivals = [rival]

    def run_rival():
        if rivals:
            rivals.pop()()

    if root.startswith("s3"):
        bucket = request.getfixturevalue("bucket")

        def before_put(line):
            if line.startswith("PUT") and "/version-" not in line:
                run_rival()
            return False

        bucket.refuses = before_put
        return
    from dask_dml._data.zarr.commit import FileRevision

    def with_rival(function, is_commit):
        def call(*arguments):
            if is_commit(*arguments):
                run_rival()
            return function(*arguments)

        return call

    def is_of_place(file, _):
        return not any(part in file.location.url for part in ("version-", ".partial", "/model/"))

    patch = request.getfixturevalue("monkeypatch").setattr
    patch(FileRevision, "commit", with_rival(FileRevision.commit, is_of_place))
    patch(Path, "rename", with_rival(Path.rename, lambda _, new: str(new).endswith(".zarr")))


@pytest.mark.pairwise
@pytest.mark.slow(quick_cases=3, ci_cases=6)
@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize("writer", WRITERS)
def test_the_second_to_commit_gets_an_error_and_leaves_nothing(request, root, writer, exists):
    name, write, read = WRITERS[writer]
    place = f"{root}/{name}"
    if exists:
        write(place, 1, overwrite=False)
    overtake_at_the_last_moment(request, root, lambda: write(place, 2, overwrite=True))
    with pytest.raises(StoreExistsError, match="written by someone else meanwhile"):
        write(place, 3, overwrite=exists)
    assert read(place) == [2]
    versions = {part for path in list_files(root) for part in path.split("/") if "version-" in part}
    assert len(versions) <= 1
    assert not [path for path in list_files(root) if ".partial" in path or ".lock" in path]


@pytest.mark.slow(quick_cases=1, ci_cases=3)
@pytest.mark.parametrize("rival", ["append", "overwrite"])
def test_an_overtaken_append_adds_no_rows_and_can_be_repeated(request, root, rival):
    place = f"{root}/d.zarr"
    ingest_rows(place, 1)
    overtake_at_the_last_moment(request, root, lambda: ingest_rows(place, 2, **{rival: True}))
    with pytest.raises(StoreExistsError, match="repeat the call"):
        ingest_rows(place, 3, append=True)
    kept = [1, 2] if rival == "append" else [2]
    assert read_numbers(place) == kept
    ingest_rows(place, 3, append=True)
    assert read_numbers(place) == [*kept, 3]


@pytest.mark.parametrize("mode", ["append", "overwrite"])
def test_a_writer_that_waits_for_its_rows_does_not_undo_a_quicker_one(tmp_path, mode):
    place = tmp_path / "d.zarr"
    write_rows(place, 1)

    def fetch(block_id=None):
        write_rows(place, 2, append=True)
        return X

    slow = da.map_blocks(fetch, chunks=((6,), (2,)), meta=np.empty((0, 0)))
    with pytest.raises(StoreExistsError, match="written by someone else meanwhile"):
        dml.write_dataset(place, slow, np.full(6, 3), **{mode: True})
    assert read_numbers(place) == [1, 2]


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("root", ["folder", "memory"], indirect=True)
def test_threads_that_append_at_once_lose_no_rows(root):
    place = f"{root}/d.zarr"
    write_rows(place, 0)
    together = threading.Barrier(8)

    def append(number):
        together.wait()
        try:
            write_rows(place, number, append=True)
        except StoreExistsError:
            return []
        return [number]

    with ThreadPoolExecutor(8) as pool:
        appended = [number for each in pool.map(append, range(1, 17)) for number in each]
    assert len(appended) >= 2
    assert read_numbers(place) == [0, *appended]


def test_a_twin_of_a_repartition_does_not_remove_later_rows(tmp_path):
    source = write_rows(tmp_path / "source.zarr", 1)
    place = tmp_path / "d.zarr"
    write_rows(place, 0)
    arguments = (place, "horizontal", 2, True)
    rivals = [lambda: (source.repartition(*arguments), write_rows(place, 2, append=True))]
    with pytest.raises(StoreExistsError, match="written by someone else meanwhile"):
        source.repartition(*arguments, callbacks=[lambda _: rivals and rivals.pop()()])
    assert read_numbers(place) == [1, 2]


@pytest.mark.parametrize("name", ["r.html", "m.onnx"])
def test_a_file_that_appears_during_the_computation_is_kept(tmp_path, name):
    def fetch(block_id=None):
        (tmp_path / name).write_text("the rival's")
        return X

    rows = da.map_blocks(fetch, chunks=((6,), (2,)), meta=np.empty((0, 0)))
    model = Ridge().fit(X, X[:, 0])
    write = partial(dml.write_report, X=rows, y=X[:, 0])
    if name == "m.onnx":
        write = partial(dml.export, check=rows)
    with pytest.raises(StoreExistsError, match="written by someone else meanwhile"):
        write(model, tmp_path / name)
    assert (tmp_path / name).read_text() == "the rival's"


@pytest.mark.slow
def test_searches_may_share_their_checkpoint(tmp_path):
    rows = np.random.default_rng(0).normal(size=(60, 3))

    def search(_):
        pipeline = make_pipeline(StandardScaler(), Ridge())
        grid = {"ridge__alpha": np.arange(1.0, 7.0)}
        model = GridSearchCV(pipeline, grid, cv=2, checkpoint=tmp_path / "scores")
        return model.fit(rows, rows[:, 0]).best_params_

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(search, range(2))) == [{"ridge__alpha": 1.0}] * 2


def test_a_checkpoint_leaves_a_store_that_is_being_written_beside_it(tmp_path):
    def fetch(block_id=None):
        LogisticRegression(checkpoint=tmp_path).fit(X, X[:, 0] > 4)
        return X

    rows = da.map_blocks(fetch, chunks=((6,), (2,)), meta=np.empty((0, 0)))
    assert dml.write_dataset(tmp_path / "d.zarr", rows).n_rows == 6


def test_a_file_may_have_the_longest_name(tmp_path):
    place = tmp_path / f"{'m' * 251}.zip"
    save_model(place, 1)
    save_model(place, 2, overwrite=True)
    assert load_numbers(place) == [2]


def test_the_lock_of_a_killed_writer_is_broken(tmp_path, monkeypatch):
    monkeypatch.setattr("dask_dml._utils.atomic_files._LOCK_PAUSES_S", [0.0])
    place = tmp_path / "d.zarr"
    write_rows(place, 1)
    (lock := place / ".zarr.json.lock").mkdir()
    (lock / f"{uuid.uuid4().hex}.zarr.json").write_text("{}")
    write_rows(place, 2, overwrite=True)
    assert read_numbers(place) == [2]
    assert not lock.exists()


def test_a_writer_whose_lock_was_broken_while_it_slept_does_not_commit(tmp_path, monkeypatch):
    monkeypatch.setattr("dask_dml._utils.atomic_files._LOCK_PAUSES_S", [0.0])
    place = tmp_path / "m.zip"
    save_model(place, 1)
    rivals = [lambda: save_model(place, 2, overwrite=True)]

    def replace(source, target):
        if Path(target) == place and rivals:
            rivals.pop()()
        os.replace(source, target)  # noqa: PTH105

    monkeypatch.setattr(Path, "replace", replace)
    with pytest.raises(StoreExistsError, match="written by someone else meanwhile"):
        save_model(place, 3, overwrite=True)
    assert load_numbers(place) == [2]


# -- buckets ---------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("writer", ["dataset", "archive"])
def test_a_server_without_conditional_puts_is_named(bucket, writer):
    name, write, read = WRITERS[writer]
    place = f"{bucket.url}/{name}"
    write(place, 1)
    files = list_files(bucket.url)
    bucket.knows_conditions = False
    with pytest.raises(StoreError, match=r"refuses conditional writes.*dml\.conditional-writes"):
        write(place, 2, overwrite=True)
    assert (read(place), list_files(bucket.url)) == ([1], files)
    with dask.config.set({"dml.conditional-writes": False}):
        write(place, 2, overwrite=True)
    assert read(place) == [2]


@pytest.mark.slow
@pytest.mark.parametrize("is_followed", [False, True])
def test_a_commit_whose_answer_is_lost_counts(bucket, is_followed):
    place = f"{bucket.url}/d.zarr"
    write_rows(place, 1)
    lost = []

    def loses_answer(line):
        if lost or not (line.startswith("PUT") and line.endswith("/d.zarr/zarr.json")):
            return False
        lost.append(line)
        if is_followed:
            write_rows(place, 3, append=True)
        return True

    bucket.loses_answer = loses_answer
    write_rows(place, 2, append=True)
    assert lost
    assert dml.open_dataset(place).y[::6].compute().tolist() == [1, 2, 3][: 2 + is_followed]


@pytest.mark.slow
def test_a_commit_without_an_answer_says_so_and_keeps_its_rows_ready(bucket):
    place = f"{bucket.url}/d.zarr"
    write_rows(place, 1)
    bucket.refuses = lambda line: line.startswith("PUT") and line.endswith("/d.zarr/zarr.json")
    with pytest.raises(StoreError, match="look at the store before you repeat"):
        write_rows(place, 2, append=True)
    assert read_numbers(place) == [1]
    n_files = len(list_files(place))
    bucket.refuses = lambda line: False
    write_rows(place, 3, append=True)
    assert (read_numbers(place), len(list_files(place))) == ([1, 3], n_files)


@pytest.mark.slow
def test_an_upload_in_parts_keeps_its_condition(bucket, monkeypatch):
    monkeypatch.setattr("s3fs.core.calculate_chunksize", lambda *_, **__: 500)
    monkeypatch.setattr("moto.s3.models.S3_UPLOAD_PART_MIN_SIZE", 1)
    place = f"{bucket.url}/m.zip"
    save_model(place, 1)
    save_model(place, 2, overwrite=True)
    completions = [
        each for each in bucket.requests if each.line.startswith("POST") and "Id=" in each.line
    ]
    assert [each.condition for each in completions] == ["HTTP_IF_NONE_MATCH", "HTTP_IF_MATCH"]
    assert load_numbers(place) == [2]


# -- processes, some of which are killed -----------------------------------------------------------


@pytest.mark.each_value
@pytest.mark.exhaustive
@pytest.mark.parametrize("n_rounds", [5, soak(50)])
@pytest.mark.parametrize("root", ["folder", "bucket"], indirect=True)
@pytest.mark.parametrize("n_processes", [2, 4])
@pytest.mark.parametrize("action", ["append", "ingest", "m.zarr", "m.zip"])
def test_racing_processes_keep_what_they_reported(root, n_processes, action, n_rounds):
    context = multiprocessing.get_context("forkserver")
    rng = np.random.default_rng(n_processes)
    variables = {name: value for name, value in os.environ.items() if name.startswith("AWS_")}

    def start():
        ours, theirs = context.Pipe()
        process = context.Process(target=write_forever, args=[theirs, variables])
        process.start()
        assert ours.recv() == "ready"
        return process, ours

    writers = [start() for _ in range(n_processes)]
    is_model = action.startswith("m.")
    read = load_numbers if is_model else read_numbers
    stored = set()
    duration_s = 0.1
    try:
        for round_number in range(n_rounds):
            # Every fifth round races for a new place, and the others for what is there.
            place = f"{root}/{round_number // 5}-{action}"
            is_new = round_number % 5 == 0
            numbers = [10 * round_number + i + 1 for i in range(n_processes)]
            started_s = time.monotonic()
            for (_, pipe), number in zip(writers, numbers, strict=True):
                pipe.send((action, place, number, is_new))
            victim = None if round_number % 5 in (0, 1) else rng.integers(n_processes)
            if victim is not None:
                threading.Event().wait(rng.uniform(0.3, 1.0) * duration_s)
                os.kill(writers[victim][0].pid, signal.SIGKILL)
                writers[victim][0].join()
            outcomes = {
                number: "killed" if i == victim else writers[i][1].recv()
                for i, number in enumerate(numbers)
            }
            if victim is None:
                duration_s = time.monotonic() - started_s
            else:
                writers[victim] = start()

            assert set(outcomes.values()) <= {"returned", "killed", "StoreExistsError"}
            returned = {number for number in numbers if outcomes[number] == "returned"}
            possible = returned | {number for number in numbers if outcomes[number] == "killed"}
            found = set(read(place))
            if is_new:
                assert len(returned) == 1
                assert found == returned
            elif action == "append":
                assert stored | returned <= found <= stored | possible
                assert found > stored
            else:
                assert len(found) == 1
                assert found <= possible
            stored = found
    finally:
        for process, _ in writers:
            process.kill()
            process.join()


# -- permissions -----------------------------------------------------------------------------------


def get_mode(path):
    return stat.S_IMODE(path.stat().st_mode)


@pytest.mark.parametrize("mode", [0o700, 0o2770])
@pytest.mark.parametrize("writer", ["dataset", "model"])
def test_a_folder_keeps_its_permissions(tmp_path, writer, mode):
    name, write, _ = WRITERS[writer]
    (place := tmp_path / name).mkdir()
    place.chmod(mode)
    write(place, 1)
    assert get_mode(place) == mode
    (place / "zarr.json").chmod(0o600)
    write(place, 2, overwrite=True)
    assert (get_mode(place), get_mode(place / "zarr.json")) == (mode, 0o600)


@pytest.mark.parametrize("exists", [False, True])
def test_the_rows_of_a_private_folder_are_private_while_they_are_written(tmp_path, exists):
    (place := tmp_path / "d.zarr").mkdir(mode=0o700)
    if exists:
        write_rows(place, 1)
    modes = []

    def fetch(block_id=None):
        modes.extend(map(get_mode, tmp_path.iterdir()))
        return X

    rows = da.map_blocks(fetch, chunks=((6,), (2,)), meta=np.empty((0, 0)))
    dml.write_dataset(place, rows, overwrite=True)
    assert set(modes) == {0o700}


@pytest.mark.parametrize("mode", [0o600, 0o664])
@pytest.mark.parametrize("writer", ["archive", "report"])
def test_a_file_keeps_its_permissions_and_its_group(tmp_path, writer, mode):
    name, write, read = WRITERS[writer]
    write(place := tmp_path / name, 1, overwrite=False)
    group = 4242 if os.geteuid() == 0 else os.getgroups()[-1]
    os.chown(place, -1, group)
    place.chmod(mode)
    write(place, 2, overwrite=True)
    assert (get_mode(place), place.stat().st_gid, read(place)) == (mode, group, [2])

from threading import current_thread

from joblib import Parallel, delayed, parallel_config

from dask_dml._utils.compat.joblib import active_backend, get_parent_thread


def test_get_active_backend_follows_parallel_config():
    with parallel_config(backend="threading") as config:
        assert active_backend() is config["backend"]


def test_joblibs_threads_know_their_parent():
    (thread,) = Parallel(2, prefer="threads")([delayed(current_thread)()])
    assert get_parent_thread(thread) is current_thread()
    assert get_parent_thread(current_thread()) is None

from joblib import parallel_config

from dask_dml._compat.joblib import active_backend


def test_get_active_backend_follows_parallel_config():
    with parallel_config(backend="threading") as config:
        assert active_backend() is config["backend"]

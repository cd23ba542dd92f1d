"""Scripts that people wrote for dask-ml run after one import is changed, and reach its scores.

Each script says the least score. Where dask-ml fails with a current Dask, it is scikit-learn's.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from distributed import Client

SCRIPTS = sorted({*Path(__file__).parent.glob("*.py")} - {Path(__file__)})


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.stem)
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:OrdinalEncoder encodes all columns")  # unlike dask-ml's
@pytest.mark.filterwarnings("ignore:HyperbandSearchCV.*partial_fit")  # also unlike dask-ml's
# Whether scikit-learn's own SGD converges depends on the candidate that a search draws.
@pytest.mark.filterwarnings(
    "ignore:Maximum number of it::sklearn.linear_model._stochastic_gradient"
)
def test_a_script_runs_after_its_import_is_changed(script, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    text = script.read_text("utf-8").replace("dask_ml", "dask_dml")
    names: dict[str, object] = {"__name__": "__main__"}
    try:
        exec(compile(text, str(script), "exec"), names)
    finally:
        if isinstance(client := names.get("client"), Client):
            client.close()

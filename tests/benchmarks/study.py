"""What a study of ten sites costs each of them: exchanges, bytes and CPU time."""

from __future__ import annotations

import json
import math
import tempfile
from pathlib import Path

import numpy as np
from figures import Figure, Part

import dask_dml as dml
from dask_dml._tools.study.policy import LOG_NAME, Policy
from dask_dml._tools.study.rehearsal import rehearse

N_SITES = 10
N_FEATURES = 100
SITE_ROWS = 10_000
MODELS = {
    "logistic regression": "dml.linear_model.LogisticRegression()",
    "10 boosted trees": "dml.ensemble.HistGradientBoostingClassifier(max_iter=10)",
}
SCRIPT = """
import time
import dask_dml as dml

model = {model}

def main(ds):
    start_s = time.process_time()
    model.fit(ds)
    print(time.process_time() - start_s)
"""


def write_stores(folder: Path, n_rows: int) -> dict[str, str]:
    rng = np.random.default_rng(0)
    coefficients = rng.normal(size=N_FEATURES) / 5
    stores = {f"site{number}": str(folder / f"{number}.zarr") for number in range(N_SITES)}
    for store in stores.values():
        X = rng.normal(size=(n_rows, N_FEATURES))
        dml.write_dataset(store, X, X @ coefficients > rng.logistic(size=n_rows))
    return stores


def bench_study(scale: float) -> Part:
    """Rehearse a study for each model. CPU time excludes starting Python, and opening the store."""
    n_rows = max(int(scale * SITE_ROWS), 100)
    figures = []
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        stores = write_stores(folder, n_rows)
        for name, model in MODELS.items():
            script = folder / "analysis.py"
            script.write_text(SCRIPT.format(model=model))
            policy = Policy(allows=frozenset({"histograms"}))
            outcomes = rehearse(script, stores, policy=policy, timeout_s=600, out=folder / name)
            if errors := [outcome.stderr for outcome in outcomes.values() if outcome.status]:
                raise RuntimeError(errors[0])
            cpu_s = np.median([float(outcome.stdout) for outcome in outcomes.values()])
            *_, last_line = (folder / name / "site0" / LOG_NAME).read_text().splitlines()
            summary = json.loads(last_line)
            what = f"a study of {N_SITES} sites, {name}"
            detail = f"{n_rows:,} rows of {N_FEATURES} features at each site"
            figures += [
                Figure(f"{what}: exchanges", summary["n_exchanges"], "", math.inf, detail),
                Figure(f"{what}: sent by a site", summary["n_bytes"] / 1e6, "MB", 300, detail),
                Figure(f"{what}: CPU time of a site", float(cpu_s), "s", math.inf, detail),
            ]
    return Part(figures)


BENCHES = {"study": bench_study}

"""Prints what a file gives through `read_frame`, and through `ingest`, `fit` and `predict`.

    python tests/benchmarks/file_digest.py FILE TARGET ...

The same table, saved in another way, must print the same. The first column whose name is a TARGET,
in any letter case, is predicted.
"""

from __future__ import annotations

import sys
from tempfile import TemporaryDirectory

import dask_dml as dml


def digest(path: str, *targets: str) -> str:
    table = dml.read_frame(path)
    target = next(name for name in table.columns if name.lower() in targets)
    with TemporaryDirectory(prefix="dml-digest-") as folder:
        dataset = dml.ingest(path, f"{folder}/table.zarr", target)
        model = dml.tabular_pipeline("regressor", max_iter=5).fit(dataset)
    predictions = model.predict(table.drop(columns=target))
    rows = table[sorted(table.columns, key=str.lower)].compute()
    rows["prediction"] = predictions.compute().round(4).tolist()
    return rows.to_csv(index=False, header=False)


if __name__ == "__main__":
    print(digest(*sys.argv[1:]))

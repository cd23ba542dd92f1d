"""Reports of rows that workers read."""

from __future__ import annotations

import json
import re

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml.linear_model import LogisticRegression
from dask_dml.preprocessing import TableVectorizer


@pytest.mark.slow
def test_workers_score_the_rows(client, tmp_path):
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"km": rng.normal(size=2_000), "country": rng.choice(["NL", "DE"], 2_000)})
    y = (table["km"] + rng.normal(size=2_000) > 0).rename("late")
    # Neither a client nor a callback can be sent to workers.
    last = LogisticRegression(runtime=dml.Runtime(client), callbacks=[lambda event: client.id])
    model = make_pipeline(TableVectorizer(), last).fit(table, y)
    found = []
    for rows in (table.assign(late=y), dd.from_pandas(table.assign(late=y), npartitions=4)):
        dml.write_report(model, tmp_path / "report.html", rows, "late")
        text = (tmp_path / "report.html").read_text("utf-8")
        data = re.search(r'id="data">(.*?)</script>', text, re.DOTALL).group(1)
        found.append(json.loads(data)["report"]["results"])
    local, lazy = found
    assert lazy["thresholds"]["hits"] == local["thresholds"]["hits"]
    assert [row[2] for row in lazy["metrics"]] == pytest.approx(
        [row[2] for row in local["metrics"]]
    )

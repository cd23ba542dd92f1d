"""Wrong answers are used before their audit, so they must not crash or hang a process."""

from copy import deepcopy
from operator import attrgetter

import dask.array as da
import numpy as np
import pytest
from scipy.sparse import csr_array

from dask_dml._engine.data_summary import EncodeTarget
from dask_dml.cluster import KMeans
from dask_dml.cluster._lloyd import SelectDistantRows
from dask_dml.ensemble import HistGradientBoostingRegressor, RandomForestRegressor
from dask_dml.ensemble._bagging import BuildSparseHistograms
from dask_dml.ensemble._binning import SampleRows
from dask_dml.ensemble._boosting_queries import BuildCells
from dask_dml.errors import FitError

FOREST = RandomForestRegressor(n_estimators=2)
BOOSTING = HistGradientBoostingRegressor(max_iter=1, max_leaf_nodes=None)


@pytest.mark.slow(ci_cases=11)
@pytest.mark.parametrize(
    ("model", "kind", "array", "index", "error"),
    [
        (FOREST, BuildSparseHistograms, "starts", 0, -(2**40)),
        (FOREST, BuildSparseHistograms, "starts", 1, 2**40),
        (FOREST, BuildSparseHistograms, "starts", -1, 2**40),
        (FOREST, BuildSparseHistograms, "cells", (0, 0), 2**62),
        (FOREST, BuildSparseHistograms, "cells", (1, 0), -(2**62)),
        (BOOSTING, BuildCells, "starts", -1, 2**40),
        (BOOSTING, BuildCells, "cells", (0, 0), 2**62),
        (BOOSTING, SampleRows, "rows.indices", 0, 2**30),
        (BOOSTING, SampleRows, "rows.indptr", 1, 2**30),
        (KMeans(2), SelectDistantRows, "rows.indices", 0, -(2**30)),
        (KMeans(2), SelectDistantRows, "rows.indptr", -1, 2**30),
    ],
)
def test_a_malformed_answer_can_be_added_and_stops_the_fit(
    monkeypatch, model, kind, array, index, error
):
    evaluate_shard = kind.evaluate_shard

    def miscalculate(*arguments):
        result = evaluate_shard(*arguments)
        _, answer = result.nodes[0]
        right = deepcopy(answer)
        attrgetter(array)(answer)[index] += error
        try:
            right + answer + right
        except FitError:
            pytest.fail("an error in + would lose the worker's receipts")
        return result

    monkeypatch.setattr(kind, "evaluate_shard", miscalculate)
    monkeypatch.setattr("dask_dml.ensemble._solver._can_grow_locally", lambda _: False)
    X = np.random.default_rng(0).normal(size=(300, 3))
    blocks = da.from_array(X, chunks=(100, -1)).map_blocks(csr_array)
    with pytest.raises(FitError, match="a worker has miscalculated"):
        deepcopy(model).fit(blocks, X.sum(axis=1))


def test_a_class_that_the_summary_has_lost_gets_a_code_within_bounds():
    encoded = EncodeTarget(np.array([-3, 0, 1, 2])).encode(np.arange(4), None)
    assert encoded.target.tolist() == [1, 2, 3, 3]

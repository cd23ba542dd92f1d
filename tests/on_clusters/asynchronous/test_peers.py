"""Workers that are peers agree on the optimum, also when one of them is killed."""

from __future__ import annotations

import os
import signal
from itertools import count

import numpy as np
import pytest
from sklearn.exceptions import ConvergenceWarning
from support.clusters import workers_of

import dask_dml as dml
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model import LogisticRegression
from dask_dml.linear_model._asynchronous import block_gradients


@pytest.fixture
def sorted_rows(problem):
    """Each worker has other classes than the other."""
    order = np.argsort(problem.three, kind="stable")
    return problem.lazy(problem.X[order]), problem.lazy(problem.three[order])


@pytest.fixture
def check(sorted_rows, local):
    """Fit with some runtime, and compare the result with that of a fit in this process."""

    def fit_and_compare(**options):
        fitted = LogisticRegression(runtime=dml.Runtime(**options)).fit(*sorted_rows)
        expected = LogisticRegression(runtime=local).fit(*sorted_rows)
        np.testing.assert_allclose(fitted.coef_, expected.coef_, atol=1e-3)
        assert fitted.gap_ <= 1e-6
        assert "gradients of peers, rule='tracking'" in set(fitted.history_["what"])
        return fitted

    return fit_and_compare


@pytest.mark.exhaustive
def test_peers_and_groups_reach_the_optimum(client, check):
    first, second = workers_of(client)
    check(topology="peer-to-peer", mixing=[[0.6, 0.4], [0.4, 0.6]], transport="mq")
    check(topology="hybrid", groups=[[first], [second]])


@pytest.mark.slow
def test_a_peer_that_is_killed_is_replaced(client, check):
    def kill_at_20th_block():
        numbers = count()
        evaluate = block_gradients.BlockEvaluation

        def evaluate_or_die(*arguments):
            if next(numbers) == 20:
                os.kill(os.getpid(), signal.SIGKILL)
            return evaluate(*arguments)

        block_gradients.BlockEvaluation = evaluate_or_die

    client.run(kill_at_20th_block, workers=workers_of(client)[:1])
    fitted = check(topology="peer-to-peer")
    assert "worker-lost" in set(fitted.faults_["kind"])


@pytest.mark.slow
def test_a_rule_that_stops_short_of_the_optimum_says_how_far(client, sorted_rows, local):
    # The gap has a bound only near the optimum, so each peer favors its own rows just a little.
    biased = np.array([[0.51, 0.49], [0.49, 0.51]])
    runtime = dml.Runtime(topology="peer-to-peer", rule="plain", mixing=biased)
    with pytest.warns(ConvergenceWarning, match="biased rule.*only with Runtime.rule='tracking'"):
        fitted = LogisticRegression(runtime=runtime).fit(*sorted_rows)
    found, least = (
        model.history_["objective"].iloc[-1]
        for model in (fitted, LogisticRegression(runtime=local).fit(*sorted_rows))
    )
    assert 1e-6 < found / least - 1.0 <= fitted.gap_


@pytest.mark.slow
def test_weights_and_groups_that_do_not_fit_the_workers_are_refused(client, sorted_rows):
    runtime = dml.Runtime(topology="peer-to-peer", mixing=np.full((3, 3), 1 / 3))
    with pytest.raises(
        IncompatibleError, match=r"shape \(3, 3\), but 2 peers train together.* X has \d+ block"
    ):
        LogisticRegression(runtime=runtime).fit(*sorted_rows)
    runtime = dml.Runtime(topology="hybrid", groups=[["tcp://nowhere:1"]])
    with pytest.raises(ValueError, match="'tcp://nowhere:1' does not exist; the workers are tcp"):
        LogisticRegression(runtime=runtime).fit(*sorted_rows)

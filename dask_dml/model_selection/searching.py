"""scikit-learn's searches and cross-validation, whose fits read lazy rows once."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import field
from pathlib import Path
from typing import Any, Self

import numpy as np
import sklearn.model_selection
from dask.delayed import Delayed
from joblib import parallel_config
from numpy.typing import NDArray
from sklearn.experimental import enable_halving_search_cv  # noqa: F401
from sklearn.model_selection import ParameterSampler, ShuffleSplit, check_cv
from sklearn.model_selection._search import BaseSearchCV
from sklearn.utils import _safe_indexing, check_random_state
from sklearn.utils.validation import _num_samples

from dask_dml.data.ingest.rows import compute_columns
from dask_dml.data.warning import warned_once
from dask_dml.engine.checkpoint import Checkpoint
from dask_dml.errors import IncompatibleError
from dask_dml.model_selection.keeping import Results, keep_rows
from dask_dml.model_selection.sharing import SharedPasses
from dask_dml.parameters import (
    AboveOne,
    Count,
    check_parameters,
    no_effect,
    with_parameters,
    wrong_argument,
)
from dask_dml.rows import open_rows

# Hyperband's first models learn from at least this many rows.
_LEAST_ROWS = 100


class _Search:
    """Fits of a search that read lazy rows once, and go on where an earlier process died."""

    checkpoint: Checkpoint | str | Path | None
    pre_dispatch: Any = "all"  # a parameter of some searches
    _checked_cv_orig: Any

    def fit(self, X: Any, y: Any = None, **params: Any) -> Self:
        """Fit and score all candidates, and then fit the best one to all rows.

        Rows and targets may be anything that the estimators of this package take. `params` are
        further arguments of the estimator's `fit`, and ``groups``.
        """
        given = [v.compute() if isinstance(v, Delayed) else v for v in (X, y, *params.values())]
        with keep_rows(*given) as (features, target, *beside):
            self._search(features, target, dict(zip(params, beside, strict=True)))
        return self

    def _search(self, X: Any, y: Any, params: dict[str, Any]) -> None:
        kept = None
        if self.checkpoint is not None:
            if getattr(self, "random_state", 0) is None:
                raise IncompatibleError(
                    f"{type(self).__name__}(checkpoint=..., random_state=None) would draw other "
                    "candidates when it goes on: give random_state an integer"
                )
            kept = Results(self.checkpoint, X, y, *params.values())
        backend = SharedPasses(kept)
        config = parallel_config(backend=backend)
        backend.__dict__["terminate"] = config.unregister  # the last fit is no part of the search
        try:
            with config, warned_once():
                super().fit(X, y, **params)  # type: ignore[misc]
        except ValueError:
            if backend.failed is not None:  # scikit-learn's error hides the cause in a long text
                backend.failed.raise_error()
            raise


@with_parameters
class _SearchParameters:
    """Parameters of all searches.

    Parameters
    ----------
    checkpoint : Checkpoint, path, URL or None
        Where to keep the results of finished fits. If the search is interrupted, the same call goes
        on after them.
    """

    estimator: Any = field(kw_only=False)
    scoring: Any = None
    n_jobs: int | None = None
    refit: Any = True
    cv: Any = None
    verbose: int = 0
    error_score: Any = np.nan
    return_train_score: bool = False
    checkpoint: Checkpoint | str | Path | None = None


@with_parameters
class GridSearchCV(_SearchParameters, _Search, sklearn.model_selection.GridSearchCV):
    """Search for the best parameters, like scikit-learn's class of this name.

    Lazy rows are read once and kept for all fits, by the workers of the current cluster or else by
    this process. Rows that would fill more than a quarter of the memory go to temporary files.

    `LogisticRegression`, `Ridge`, `Lasso` and `ElasticNet` of this package, alone or as the last
    step of a pipeline, are fitted together if candidates differ in ``C``, ``alpha`` or
    ``l1_ratio``: all candidates and folds advance in the same passes over the rows. Their scores
    are those of separate fits up to `tol`. With `return_train_score` they are fitted one by one.

    Transformers of a pipeline learn from the training rows of each fold, once for all candidates
    that differ in the last step only. If there are others than one `StandardScaler`, folds follow
    one another.

    ``with joblib.parallel_config("dask_dml")`` makes scikit-learn's own searches run like this.

    Examples
    --------
    >>> import numpy as np
    >>> from dask_dml.linear_model import LogisticRegression
    >>> from dask_dml.model_selection import GridSearchCV
    >>> x = np.arange(40.0)[:, None]
    >>> grid = {"C": [1e-6, 1.0]}
    >>> search = GridSearchCV(LogisticRegression(), grid, scoring="neg_log_loss")
    >>> search.fit(x, x[:, 0] % 20 > 10).best_params_
    {'C': 1.0}
    """

    param_grid: Any = field(kw_only=False)
    pre_dispatch: Any = "2*n_jobs"


@with_parameters
class RandomizedSearchCV(_SearchParameters, _Search, sklearn.model_selection.RandomizedSearchCV):
    """Search some parameters at random, like scikit-learn's class of this name.

    See `GridSearchCV` for how rows are read.
    """

    param_distributions: Any = field(kw_only=False)
    n_iter: int = 10
    pre_dispatch: Any = "2*n_jobs"
    random_state: Any = None


@with_parameters
class HalvingRandomSearchCV(
    _SearchParameters, _Search, sklearn.model_selection.HalvingRandomSearchCV
):
    """Search with few rows first and all rows at last, like scikit-learn's class of this name.

    See `GridSearchCV` for how rows are read.
    """

    param_distributions: Any = field(kw_only=False)
    n_candidates: Any = "exhaust"
    factor: float = 3
    resource: str = "n_samples"
    max_resources: Any = "auto"
    min_resources: Any = "smallest"
    aggressive_elimination: bool = False
    cv: Any = 5
    return_train_score: bool = True
    random_state: Any = None

    def fit(self, X: Any, y: Any = None, *, classes: Any = None, **params: Any) -> Self:
        """Search for the best parameters. ``classes`` are those of y, and need not be given."""
        return super().fit(X, y, **params)


SuccessiveHalvingSearchCV = HalvingRandomSearchCV  # its name in dask-ml


@with_parameters
class HyperbandSearchCV(_SearchParameters, _Search, BaseSearchCV):
    """Search at random by Hyperband, which gives the better candidates more rows.

    Successive halving has to choose between many candidates that begin with few rows, and few
    candidates that begin with many. Hyperband tries several such choices, its brackets. The best
    candidate has learnt from all training rows. `GridSearchCV` says how rows are read.

    Parameters
    ----------
    parameters : dict or list of dicts
        Lists of values, or distributions, as in `RandomizedSearchCV`.
    max_iter : int
        The last models learn from this many times as many rows as the first ones.
    aggressiveness : float
        One in this many candidates goes on, with this many times as many rows.
    test_size : float
        Share of the rows to score on, if `cv` is None.
    patience, tol
        As in dask-ml; without effect.

    References
    ----------
    Li, Jamieson, DeSalvo, Rostamizadeh & Talwalkar 2018, "Hyperband: a novel bandit-based approach
    to hyperparameter optimization".

    Examples
    --------
    >>> import dask.array as da
    >>> from dask_dml.linear_model import LogisticRegression
    >>> from dask_dml.model_selection import HyperbandSearchCV
    >>> from scipy.stats import loguniform
    >>> X = da.random.default_rng(0).normal(size=(1_000, 3), chunks=(100, 3))
    >>> search = HyperbandSearchCV(
    ...     LogisticRegression(), {"C": loguniform(1e-6, 1.0)}, max_iter=9, random_state=0
    ... )
    >>> bool(search.fit(X, X[:, 0] > 0).best_score_ > 0.9)
    True
    """

    parameters: Any = field(kw_only=False)
    max_iter: Count = field(default=81, kw_only=False)
    aggressiveness: AboveOne = field(default=3, kw_only=False)
    test_size: float = 0.2
    random_state: Any = None
    patience: Any = no_effect(False)
    tol: Any = no_effect(1e-3)

    def fit(self, X: Any, y: Any = None, *, classes: Any = None, **params: Any) -> Self:
        """Search for the best parameters. ``classes`` are those of y, and need not be given."""
        check_parameters(self)
        has_several = isinstance(self.scoring, list | tuple | set | dict)
        if has_several and not isinstance(self.refit, str):
            raise wrong_argument(self, "refit", "the metric of scoring=... that ranks candidates")
        return super().fit(X, y, **params)

    def _check_input_parameters(self, X: Any, y: Any, split_params: Mapping[str, Any]) -> None:
        """Divide the rows once, so that all models are scored on the same ones."""
        cv = self._checked_cv_orig
        if self.cv is None:
            cv = ShuffleSplit(1, test_size=self.test_size, random_state=self.random_state)
        self._checked_cv_orig = check_cv([*cv.split(X, y, **split_params)])

    def _run_search(self, evaluate_candidates: Callable[..., dict[str, Any]]) -> None:
        random, factor = check_random_state(self.random_state), self.aggressiveness
        splits = [(random.permutation(a), b) for a, b in self._checked_cv_orig.split()]
        n_rows = min(len(train) for train, _ in splits)
        n_steps = math.floor(math.log(self.max_iter, factor) + 1e-9)
        metric = self.refit if isinstance(self.refit, str) else "score"
        for bracket in range(n_steps, -1, -1):
            n_drawn = math.ceil((n_steps + 1) / (bracket + 1) * factor**bracket)
            candidates = [*ParameterSampler(self.parameters, n_drawn, random_state=random)]
            for step in range(n_steps - bracket, n_steps + 1):
                size = max(round(n_rows * factor ** (step - n_steps)), min(n_rows, _LEAST_ROWS))
                cv = check_cv([(np.sort(train[:size]), test) for train, test in splits])
                known = {"iter": step, "n_resources": size, "bracket": bracket}
                more = {name: [value] * len(candidates) for name, value in known.items()}
                found = evaluate_candidates(candidates, cv, more)
                order = np.argsort(-found[f"mean_test_{metric}"][-len(candidates) :], kind="stable")
                candidates = [candidates[k] for k in order[: math.ceil(len(candidates) / factor)]]

    @staticmethod
    def _select_best_index(refit: Any, refit_metric: str, results: dict[str, Any]) -> int:
        if callable(refit):
            return int(BaseSearchCV._select_best_index(refit, refit_metric, results))
        last = np.flatnonzero(np.equal(results["iter"], max(results["iter"])))
        return int(last[results[f"rank_test_{refit_metric}"][last].argmin()])


def cross_val_score(estimator: Any, X: Any, y: Any = None, **options: Any) -> Any:
    """Score an estimator by cross-validation, like scikit-learn's function of this name.

    See `GridSearchCV` for how rows are read.
    """
    with keep_rows(X, y) as rows, parallel_config(backend=SharedPasses()), warned_once():
        return sklearn.model_selection.cross_val_score(estimator, *rows, **options)


def cross_val_predict(
    estimator: Any, X: Any, y: Any = None, *, method: str = "predict", **options: Any
) -> NDArray[Any]:
    """Predict each row by a model that has not seen it, like scikit-learn's function of this name.

    Lazy rows are read once; see `GridSearchCV`. Their predictions are computed.
    """
    settings = {"return_estimator": True, "return_indices": True, "error_score": "raise"}
    with keep_rows(X, y) as (features, target), warned_once():
        with parallel_config(require="sharedmem" if open_rows(features).is_lazy else None):
            fits = sklearn.model_selection.cross_validate(
                estimator, features, target, scoring=_skip_scoring, **settings, **options
            )
        tests = fits["indices"]["test"]
        if not np.array_equal(np.sort(np.concatenate(tests)), np.arange(_num_samples(features))):
            raise ValueError("cross_val_predict(cv=...) must have each row in one test set")
        predicted = [
            compute_columns(rows=getattr(fitted, method)(_safe_indexing(features, test)))["rows"]
            for fitted, test in zip(fits["estimator"], tests, strict=True)
        ]
    return np.concatenate(predicted)[np.argsort(np.concatenate(tests))]


def _skip_scoring(*_: Any) -> float:
    return 0.0

"""scikit-learn's hyperparameter searches and cross-validation, reading lazy data only once."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from copy import copy
from dataclasses import field
from functools import partial, wraps
from itertools import pairwise
from pathlib import Path
from typing import Any, Self

import numpy as np
import scipy.sparse
import sklearn.model_selection
from dask.delayed import Delayed
from joblib import parallel_config
from numpy.typing import NDArray
from sklearn.base import BaseEstimator, clone, is_classifier
from sklearn.experimental import enable_halving_search_cv  # noqa: F401
from sklearn.model_selection import ParameterSampler, ShuffleSplit, check_cv
from sklearn.pipeline import Pipeline
from sklearn.utils import check_random_state
from sklearn.utils.metaestimators import available_if

from dask_dml._call.fit_wrapper import FitsNearWorkers, near_workers
from dask_dml._call.monitoring.leaderboard import Leaderboard
from dask_dml._call.monitoring.stages import report_stage, report_step, track_fits
from dask_dml._call.runtime.study import require_seed
from dask_dml._call.runtime.supervision import supervised
from dask_dml._data.collections.compute import compute
from dask_dml._data.collections.conversion import compute_columns, unwrap_if_array
from dask_dml._data.collections.coordinates import read_coordinates
from dask_dml._data.collections.indexing import count_samples, take
from dask_dml._data.collections.selection import RowSet, Selection
from dask_dml._data.inputs.containers import container_of
from dask_dml._data.inputs.coordinates import check_coordinates, remember_coordinates
from dask_dml._data.inputs.interop import arguments_to_memory, route_weights, takes_lazy_data
from dask_dml._data.inputs.rows import get_parties, open_rows
from dask_dml._data.parties.federated_dataset import PartyColumn
from dask_dml._data.values.masks import widen_and_fill
from dask_dml._distributed.cached_data import cache_data
from dask_dml._engine.checkpoint import Checkpoint
from dask_dml._engine.job_context import current_driver
from dask_dml._math.matrix.operations import stack_rows
from dask_dml._utils.arrays import locate_largest
from dask_dml._utils.batches import chunk_edges
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.compat.sklearn import (
    get_metric,
    get_search_base,
    get_sign,
    with_scorers,
)
from dask_dml._utils.dask_ml_names import init_accepts_dask_ml_arguments
from dask_dml._utils.objects import shorten_reprs, without_keys
from dask_dml._utils.param_validation import (
    AboveOne,
    Count,
    check_parameters,
    no_effect,
    with_parameters,
    wrong_argument,
)
from dask_dml._utils.pipelines import flatten_pipeline, searches_cubes
from dask_dml.core._estimator import draw_seed
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.metrics._nested_models import skip_batch_checks
from dask_dml.metrics._scorer import (
    adapt_to_lazy_data,
    check_party_scoring,
    check_scoring,
    resolve_scoring,
)
from dask_dml.model_selection._candidate_fits import as_row_set
from dask_dml.model_selection._joblib_backend import CountedFolds, SharedPasses
from dask_dml.model_selection._lazy_folds import count_classes
from dask_dml.model_selection._party_splits import resolve_cv
from dask_dml.model_selection._result_store import ResultStore
from dask_dml.wrappers import ParallelPostFit

BaseSearchCV: Any = get_search_base()

# Hyperband trains every model on at least this many samples, if the training set has them.
_MIN_SAMPLES = 100
_NO_PARTITION = (
    "cross_val_predict only works for partitions: cross_val_predict(cv=...) must put each sample "
    "in exactly one test set"
)
_CONVEX_MODULES = ("sklearn.linear_model.", "sklearn.naive_bayes")
# These search parameters hold the candidate values, which may themselves be estimators.
_GRIDS = ("param_grid", "param_distributions", "parameters")


@contextmanager
def _open_data(
    estimator: BaseEstimator, X: Any, y: Any, params: Mapping[str, Any], candidates: Any = None
) -> Iterator[tuple[Any, Any, dict[str, Any]]]:
    """Yield X, y and the fit ``params`` in a form that the estimator and all candidates accept.

    Lazy data is read only once. If the estimator and all candidates accept lazy data, it is cached
    and stays lazy. Otherwise it is loaded into memory.
    """
    X = _compute_if_delayed(X)
    y = _compute_if_delayed(y)
    params = {name: _compute_if_delayed(value) for name, value in params.items()}
    rows = open_rows(X, y)
    stays_lazy = rows.is_lazy and takes_lazy_data([estimator, candidates])
    with ExitStack() as stack:
        if stays_lazy:
            X, y, *metadata = stack.enter_context(cache_data(X, y, *params.values()))
            params = dict(zip(params, metadata, strict=True))
            rows = open_rows(X)  # A dataset has been replaced by its cached copy.
        if rows.dataset is not None:
            X = rows.dataset
            y = rows.dataset.y if y is None else y
            params = route_weights(estimator, X.sample_weight, params)
        if rows.is_pinned:
            y = PartyColumn.wrap(y, X)
            params = {name: PartyColumn.wrap(value, X) for name, value in params.items()}
        if not stays_lazy:
            X, y, params = arguments_to_memory(estimator, X, y, params)
        yield X, y, params


def _compute_if_delayed(value: object) -> Any:
    return compute(value)[0] if isinstance(value, Delayed) else value


@contextmanager
def _raising_original_error(backend: SharedPasses, estimator: object) -> Iterator[None]:
    """If all fits fail, rerun one of them to raise its own error.

    scikit-learn raises a long summary instead, in which our estimator's message is hard to find.
    """
    try:
        yield
    except ValueError:
        if backend.failed is not None and takes_lazy_data(estimator):
            backend.failed.raise_error()
        raise


def _name_metric(scoring: Any, estimator: Any) -> str:
    """Return what the dashboard calls the metric of a search that has only one."""
    if isinstance(scoring, str):
        return scoring
    if scoring is None:
        return _name_own_score(estimator)
    metric = get_metric(scoring)
    prefix = "neg_" if metric is not None and get_sign(scoring) < 0 else ""
    return prefix + getattr(metric or scoring, "__name__", "score")


def _name_own_score(estimator: Any) -> str:
    """Name the metric of an estimator's `score` if it is certain, and otherwise that method."""
    *_, last = flatten_pipeline(estimator) or [estimator]
    module = getattr(getattr(last, "score", None), "__module__", "")
    # An estimator that cross-validates has a `scoring` of its own.
    is_standard = module.startswith(("sklearn.", "dask_dml.")) and not hasattr(last, "cv")
    if is_standard and is_classifier(last):
        return "accuracy"
    return f"{type(estimator).__name__}.score"


def _delegate_to_best_estimator(name: str) -> Any:
    """Create a method that delegates to the best estimator.

    If that estimator only accepts in-memory data, the method applies it to lazy data blockwise.
    """
    inherited = getattr(BaseSearchCV, name)

    @wraps(inherited)
    def method(self: _SearchMixin, X: Any) -> Any:
        check_coordinates(self, X)
        best = getattr(self, "best_estimator_", None)
        if takes_lazy_data(best):
            return inherited(self, X)
        if not open_rows(X).is_lazy:
            return inherited(self, widen_and_fill(X))
        return getattr(ParallelPostFit(best), name)(X)

    def is_available(self: _SearchMixin) -> bool:
        """Offer the method only if scikit-learn's search does."""
        try:
            return bool(getattr(super(_SearchMixin, self), name))
        except AttributeError as error:  # `__cause__` says why, for example refit=False
            raise error.__cause__ or error from None

    return available_if(is_available)(method)


class _SearchMixin(FitsNearWorkers):
    """Mixin for searches that read lazy data once and can resume from a checkpoint."""

    checkpoint: Checkpoint | str | Path | None
    pre_dispatch: Any = "all"  # only some searches expose this as a parameter
    _checked_cv_orig: Any
    estimator: Any
    cv: Any
    scoring: Any
    scorer_: Any
    refit: Any
    multimetric_: bool
    best_index_: int
    best_estimator_: Any
    get_params: Any
    _coordinates = None  # see `remember_coordinates`

    predict = _delegate_to_best_estimator("predict")
    predict_proba = _delegate_to_best_estimator("predict_proba")
    predict_log_proba = _delegate_to_best_estimator("predict_log_proba")
    decision_function = _delegate_to_best_estimator("decision_function")
    transform = _delegate_to_best_estimator("transform")

    def fit(self, X: Any, y: Any = None, **params: Any) -> Self:
        """Fit and score all candidates, then refit the best one on the full data.

        X and y can be of any type that the estimators of this package accept. `params` holds
        ``groups`` for the splitter, and additional arguments for the estimator's `fit`.
        """
        if searches_cubes(self):
            return self._fit_cube(X, y, params)
        grids = [getattr(self, name, None) for name in _GRIDS]
        leaderboard = Leaderboard(_name_metric(self.scoring, self.estimator), self.refit)
        with (
            track_fits(self, leaderboard),
            _open_data(self.estimator, X, y, params, candidates=grids) as opened,
        ):
            self._search(*opened, leaderboard)
        remember_coordinates(self, read_coordinates(X))
        return self

    def _fit_cube(self, X: object, y: object, params: dict[str, Any]) -> Self:
        """Search inside the `Gridded`, since only the rows of a cube can be split into folds."""
        # With this name for the step, the parameters have the same names as in the wrapper.
        steps = Pipeline([("estimator", self.estimator.estimator)])
        search = clone(self).set_params(estimator=steps)
        self._gridded = clone(self.estimator).set_params(estimator=search).fit(X, y, **params)
        vars(self).update(without_keys(vars(self._gridded.estimator_), self.get_params()))
        if self.refit:
            best = self.best_estimator_[0]
            self.best_estimator_ = copy(self._gridded).set_params(estimator=clone(best))
            self.best_estimator_.estimator_ = best
        return self

    def score(self, X: Any, y: Any = None, **params: Any) -> Any:
        """Score the best estimator with `scoring`; `params` is metadata for the scorer."""
        score = self._gridded.score if searches_cubes(self) else self._score_rows
        return score(X, y, **params)

    @supervised
    def _score_rows(self, X: Any, y: Any, **params: Any) -> Any:
        check_coordinates(self, X)
        X = widen_and_fill(X)
        y = unwrap_if_array(y, "y")
        rows = open_rows(X)
        # Without a refitted model, scikit-learn raises the error.
        if not (rows.is_lazy and hasattr(self, "best_estimator_")):
            return BaseSearchCV.score(self, X, y, **params)
        if rows.dataset is not None:
            X = rows.dataset
            y = rows.dataset.y if y is None else y
        if takes_lazy_data(self.best_estimator_):
            return BaseSearchCV.score(self._with_lazy_scorers(), X, y, **params)
        X, y, params = arguments_to_memory(self.best_estimator_, X, y, params)
        return BaseSearchCV.score(self, X, y, **params)

    def _with_lazy_scorers(self) -> Self:
        """Return a copy of this search whose scorers accept lazy data."""
        search = copy(self)
        if isinstance(self.scorer_, dict):
            search.scorer_ = {
                name: adapt_to_lazy_data(scorer) for name, scorer in self.scorer_.items()
            }
        else:
            search.scorer_ = adapt_to_lazy_data(self.scorer_)
        return search

    def _search(
        self, X: object, y: object, params: dict[str, Any], leaderboard: Leaderboard
    ) -> None:
        """Run scikit-learn's `fit` with our joblib backend, which shares work between the fits."""
        check_party_scoring(self.estimator, self.scoring, X)
        require_seed(type(self).__name__, getattr(self, "random_state", 0))
        given_cv = self.cv
        given_scoring = self.scoring
        cv = resolve_cv(self._get_cv(), self.estimator, X, y, params.get("groups"))
        backend = SharedPasses(self._open_result_store(X, y, params), leaderboard)
        config = parallel_config(backend=backend)

        def begin_refit() -> None:
            config.unregister()
            report_stage("fitting the best candidate")

        # joblib calls `terminate` after the last candidate is scored. Unregistering the backend
        # there keeps the final refit from using it.
        backend.__dict__["terminate"] = begin_refit
        with _raising_original_error(backend, self.estimator), config:
            # scikit-learn has no other way to be given the splits and the scorers.
            self.cv = cv
            self.scoring = resolve_scoring(given_scoring)
            try:
                super().fit(X, y, **params)  # type: ignore[misc]
            finally:
                self.cv = given_cv
                self.scoring = given_scoring
                vars(self).pop("_checked_cv_orig", None)  # Lazy folds refer to the data.
        if np.isnan(getattr(self, "best_score_", 0.0)):  # scikit-learn has chosen the first.
            vars(self).pop("best_estimator_", None)
            raise DataError(
                "no candidate has a score on all folds, so none is the best: pass "
                "error_score='raise' to see why. For labels other than 0 and 1, a scorer needs "
                "the positive class, as in make_scorer(f1_score, pos_label=...). A metric such as "
                "roc_auc needs all classes in each fold"
            )
        has_chosen = self.refit or not self.multimetric_
        leaderboard.finish(int(self.best_index_) if has_chosen else None)

    def _get_cv(self) -> Any:
        return self.cv

    def _open_result_store(
        self, X: object, y: object, params: dict[str, Any]
    ) -> ResultStore | None:
        """Return where finished fits are saved: in the checkpoint, or else with the current job."""
        if self.checkpoint is not None:
            is_unseeded = getattr(self, "random_state", 0) is None  # A grid needs no seed.
            if is_unseeded:
                raise IncompatibleError(
                    f"{type(self).__name__}(checkpoint=..., random_state=None) would sample "
                    "different candidates when it resumes: set random_state to an integer"
                )
            from dask_dml._engine.records import open_records  # It imports Zarr.

            return ResultStore(open_records(self.checkpoint), X, y, sorted(params.items()))
        if (driver := current_driver()) is not None:
            return ResultStore(driver.replicas, X, y, sorted(params.items()))
        return None


@with_parameters
class _SearchParameters:
    """Parameters common to all searches.

    Parameters
    ----------
    checkpoint : Checkpoint, path, URL or None
        Where to store the results of finished fits. If the search is interrupted, repeating the
        same call resumes it and skips those fits.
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


@init_accepts_dask_ml_arguments
@with_parameters
class GridSearchCV(_SearchParameters, _SearchMixin, sklearn.model_selection.GridSearchCV):
    """Exhaustive search over a grid of hyperparameters, like scikit-learn's `GridSearchCV`.

    Lazy data is read once and cached for all fits, on the workers of the current cluster or, if
    there is none, in this process. What does not fit in memory goes to temporary files.

    Candidates that differ only in ``C``, ``alpha`` or ``l1_ratio`` are fitted jointly: all of them
    and all folds share the same passes over the data. This applies to this package's
    `LogisticRegression`, `Ridge`, `Lasso` and `ElasticNet`, alone or as the last step of a
    pipeline. The scores match those of separate fits to within `tol`. With `return_train_score`,
    the candidates are fitted one by one.

    The transformers of a pipeline are fitted on the training set of each fold. Candidates that
    differ only in the last step share the fitted transformers, if these are scalers, imputers,
    vectorizers or encoders other than `TargetEncoder`. With other transformers, subclasses or
    custom scorers, each candidate is fitted separately.

    If a candidate contains an estimator from another library, lazy data is loaded into this process
    as pandas, NumPy or SciPy objects. To keep the preceding steps lazy, wrap that estimator in
    `dask_dml.wrappers.ParallelPostFit` or `Incremental`. Custom scorers receive the test set in
    memory.

    Inside ``with joblib.parallel_config("dask_dml")``, scikit-learn's own searches run in the same
    way.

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


@init_accepts_dask_ml_arguments
@with_parameters
class RandomizedSearchCV(
    _SearchParameters, _SearchMixin, sklearn.model_selection.RandomizedSearchCV
):
    """Randomized search over hyperparameters, like scikit-learn's `RandomizedSearchCV`.

    See `GridSearchCV` for how lazy data is read and cached.

    Examples
    --------
    >>> import numpy as np
    >>> from dask_dml.linear_model import Ridge
    >>> from dask_dml.model_selection import RandomizedSearchCV
    >>> from scipy.stats import loguniform
    >>> X = np.random.default_rng(0).normal(size=(100, 2))
    >>> distributions = {"alpha": loguniform(1e-3, 1.0)}
    >>> search = RandomizedSearchCV(Ridge(), distributions, n_iter=3, cv=2, random_state=0)
    >>> round(float(search.fit(X, X[:, 0]).best_score_), 2)
    1.0
    """

    param_distributions: Any = field(kw_only=False)
    n_iter: int = 10
    pre_dispatch: Any = "2*n_jobs"
    random_state: Any = None


@init_accepts_dask_ml_arguments
@with_parameters
class HalvingRandomSearchCV(
    _SearchParameters, _SearchMixin, sklearn.model_selection.HalvingRandomSearchCV
):
    """Randomized search with successive halving, like scikit-learn's `HalvingRandomSearchCV`.

    All candidates are first trained on a few samples. The best ones are then retrained on more and
    more samples. See `GridSearchCV` for how lazy data is read and cached.

    Examples
    --------
    >>> import numpy as np
    >>> from dask_dml.linear_model import Ridge
    >>> from dask_dml.model_selection import HalvingRandomSearchCV
    >>> X = np.random.default_rng(0).normal(size=(90, 2))
    >>> search = HalvingRandomSearchCV(
    ...     Ridge(), {"alpha": [0.01, 10.0, 100.0]}, min_resources=30, cv=2, random_state=0
    ... )
    >>> search.fit(X, X[:, 0]).best_params_
    {'alpha': 0.01}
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
        """Run the search. ``classes`` is not needed, as the classes are inferred from y."""
        starts_tiny = self.resource == "n_samples" and isinstance(self.min_resources, str)
        if starts_tiny and (parties := get_parties(X)) is not None:
            raise IncompatibleError(
                f"min_resources={self.min_resources!r} could leave one of the parties {parties} "
                "with a single row: give a number of rows, or use RandomizedSearchCV"
            )
        return super().fit(X, y, **params)

    @property
    def _samples_lazy_folds(self) -> bool:
        is_listed = isinstance(self.cv, list) and len(self.cv) > 0
        return self.resource == "n_samples" and is_listed and isinstance(self.cv[0][0], Selection)

    def _check_input_parameters(
        self, X: object, y: object, split_params: Mapping[str, Any]
    ) -> None:
        """Keep scikit-learn from loading y, of which it needs only the classes."""
        if self._samples_lazy_folds and is_classifier(self.estimator):
            cells = count_classes(y, self.cv[0][0].row_chunks)
            # It would warn if most labels were distinct.
            y = y if cells is None else np.repeat(cells.classes, 2)
        super()._check_input_parameters(X, y, split_params)

    def _run_search(self, evaluate_candidates: Callable[..., Any], *, callback_ctx: object) -> None:
        """Report each step, and sample lazy folds, since scikit-learn would list their rows."""

        def evaluate(candidates: object, cv: Any, **options: object) -> object:
            report_step(len(self.n_resources_) - 1, self.resource, self.n_resources_[-1])
            if self._samples_lazy_folds:
                seed = draw_seed(check_random_state(self.random_state))
                samples = [
                    [rows.sample(int(cv.fraction * len(rows)), seed) for rows in split]
                    for split in self.cv
                ]
                cv = check_cv(samples)
            return evaluate_candidates(candidates, cv, **options)

        super()._run_search(evaluate, callback_ctx=callback_ctx)


SuccessiveHalvingSearchCV = HalvingRandomSearchCV  # dask-ml's name for this class


@init_accepts_dask_ml_arguments
@with_parameters
class HyperbandSearchCV(_SearchParameters, _SearchMixin, BaseSearchCV):
    """Randomized hyperparameter search with Hyperband, which gives better candidates more data.

    Successive halving must choose between starting many candidates on few samples and starting few
    candidates on many samples. Hyperband tries several of these trade-offs, called brackets. The
    best candidate is chosen among those trained on the full training set. See `GridSearchCV` for
    how lazy data is read and cached.

    Parameters
    ----------
    parameters : dict or list of dicts
        Lists of values, or distributions, as in `RandomizedSearchCV`.
    max_iter : int
        The largest ratio between the numbers of training samples in the last and the first step of
        successive halving. In dask-ml it limits the calls of `partial_fit`, which is never called
        here. So another library's estimator with that method is refused, unless it is in a
        pipeline. scikit-learn's linear and naive Bayes models only get a warning.
    aggressiveness : float
        Halving factor: each step keeps ``1 / aggressiveness`` of the candidates, and trains them on
        ``aggressiveness`` times as many samples.
    test_size : float
        Fraction of the samples to use as the validation set, if `cv` is None.
    patience, tol
        Accepted for compatibility with dask-ml. They have no effect.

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
        """Run the search. ``classes`` is not needed, as the classes are inferred from y."""
        check_parameters(self)
        has_several_metrics = isinstance(self.scoring, list | tuple | set | dict)
        if has_several_metrics and not isinstance(self.refit, str):
            raise wrong_argument(self, "refit", "the metric of scoring=... that ranks candidates")
        self._check_budget()
        return super().fit(X, y, **params)

    def _check_budget(self) -> None:
        """Catch the calls that dask-ml accepts too, and in which `max_iter` limits training."""
        estimator = self.estimator
        if takes_lazy_data(estimator) or not hasattr(estimator, "partial_fit"):
            return
        difference = (
            f"HyperbandSearchCV(max_iter={self.max_iter}) is a ratio of sample sizes, and not "
            f"dask-ml's limit on calls of partial_fit: each {type(estimator).__name__} runs its "
            "whole fit"
        )
        # These have one optimum, so more training only brings them closer to the same model.
        is_convex = type(estimator).__module__.startswith(_CONVEX_MODULES)
        if not is_convex:
            raise IncompatibleError(
                f"{difference}. To limit the epochs, use HalvingRandomSearchCV(resource="
                f"'max_iter', max_resources={self.max_iter}, min_resources=1), with the "
                "estimator's name for them as the resource. To search by sample sizes, pass "
                "make_pipeline(estimator), and prefix the parameters with the step's name"
            )
        warn_at_call_site(
            f"{difference}. If you want that, pass make_pipeline(estimator)", UserWarning
        )

    def _get_cv(self) -> Any:
        if self.cv is None:
            return ShuffleSplit(1, test_size=self.test_size, random_state=self.random_state)
        return self.cv

    def _check_input_parameters(
        self, X: object, y: object, split_params: Mapping[str, Any]
    ) -> None:
        """Split the data once, so that all models are scored on the same validation samples.

        scikit-learn's `fit` sets ``_checked_cv_orig``, and calls this hook before `_run_search`.
        """
        cv = self._checked_cv_orig
        self._checked_cv_orig = check_cv(list(cv.split(X, y, **split_params)))

    def _run_search(self, evaluate_candidates: Callable[..., dict[str, Any]]) -> None:
        """Run several *brackets* of successive halving.

        Each step of a bracket keeps the best of its candidates, and gives them more training rows.
        The last step uses all rows. Bracket b starts b steps before it, with new candidates.
        """
        random = check_random_state(self.random_state)
        factor = self.aggressiveness
        splits = list(self._checked_cv_orig.split())
        samplers = [(_make_sampler(train, random), test) for train, test in splits]
        n_rows = min(len(train) for train, _ in splits)
        min_train_rows = min(n_rows, _MIN_SAMPLES)
        last_step = math.floor(math.log(self.max_iter, factor) + 1e-9)  # log(243, 3) is 4.999...

        for bracket in range(last_step, -1, -1):
            # This number gives all brackets about the same cost.
            n_drawn = math.ceil((last_step + 1) / (bracket + 1) * factor**bracket)
            candidates = list(ParameterSampler(self.parameters, n_drawn, random_state=random))
            for step in range(last_step - bracket, last_step + 1):
                n_candidates = len(candidates)
                n_train_rows = max(round(n_rows * factor ** (step - last_step)), min_train_rows)
                cv = check_cv([(sample(n_train_rows), test) for sample, test in samplers])
                step_info = {"iter": step, "n_resources": n_train_rows, "bracket": bracket}
                more_results = {name: [value] * n_candidates for name, value in step_info.items()}
                report_step(step, "n_samples", n_train_rows)
                all_results = evaluate_candidates(candidates, cv, more_results)

                candidates = self._keep_best(candidates, all_results)

    def _keep_best(self, candidates: list[Any], all_results: dict[str, Any]) -> list[Any]:
        """Return those of the latest step's candidates that go on to the next step."""
        is_named_by_refit = f"mean_test_{self.refit}" in all_results  # only among several metrics
        metric = self.refit if is_named_by_refit else "score"
        # The results cover the whole search so far, and end with those of this step.
        scores = all_results[f"mean_test_{metric}"][-len(candidates) :]
        n_kept = math.ceil(len(candidates) / self.aggressiveness)
        return [candidates[k] for k in locate_largest(scores, n_kept)]

    @staticmethod
    def _select_best_index(refit: Any, refit_metric: str, results: dict[str, Any]) -> int:
        """Choose the best of the candidates that reached the last step, which uses all rows."""
        if callable(refit):
            return int(BaseSearchCV._select_best_index(refit, refit_metric, results))
        finalists = np.flatnonzero(np.equal(results["iter"], max(results["iter"])))
        ranks = results[f"rank_test_{refit_metric}"][finalists]
        return int(finalists[ranks.argmin()])


def _make_sampler(rows: RowSet, random: np.random.RandomState) -> Callable[[int], RowSet]:
    """Return a function that draws a number of the rows, and the same ones for the same number."""
    if isinstance(rows, Selection):
        return partial(rows.sample, seed=draw_seed(random))
    shuffled = random.permutation(rows)
    return lambda n_rows: np.sort(shuffled[:n_rows])


@near_workers
def cross_validate(estimator: BaseEstimator, X: Any, y: Any = None, **options: Any) -> Any:
    """Evaluate metrics by cross-validation, like scikit-learn's `cross_validate`.

    See `GridSearchCV` for how lazy data is read and cached.

    Examples
    --------
    >>> import numpy as np
    >>> from dask_dml.linear_model import Ridge
    >>> from dask_dml.model_selection import cross_validate
    >>> X = np.random.default_rng(0).normal(size=(60, 2))
    >>> results = cross_validate(Ridge(alpha=0.01), X, X[:, 0], cv=3, scoring=["r2"])
    >>> results["test_r2"].round(2).tolist()
    [1.0, 1.0, 1.0]
    """
    backend = SharedPasses()
    with (
        track_fits(cross_validate),
        _open_arguments(estimator, X, y, options) as arguments,
        _raising_original_error(backend, estimator),
        parallel_config(backend),
    ):
        results = sklearn.model_selection.cross_validate(**arguments)
        for side, sets in results.get("indices", {}).items():
            results["indices"][side] = tuple(map(np.asarray, sets))
    for fitted in results.get("estimator", ()):
        remember_coordinates(fitted, read_coordinates(X))
    return results


@near_workers
def cross_val_score(estimator: BaseEstimator, X: Any, y: Any = None, **options: Any) -> Any:
    """Score an estimator by cross-validation, like scikit-learn's `cross_val_score`.

    See `GridSearchCV` for how lazy data is read and cached.

    Examples
    --------
    >>> import numpy as np
    >>> from dask_dml.linear_model import Ridge
    >>> from dask_dml.model_selection import cross_val_score
    >>> X = np.random.default_rng(0).normal(size=(60, 2))
    >>> cross_val_score(Ridge(alpha=0.01), X, X[:, 0], cv=3).round(2).tolist()
    [1.0, 1.0, 1.0]
    """
    backend = SharedPasses()
    with (
        track_fits(cross_val_score),
        _open_arguments(estimator, X, y, options) as arguments,
        _raising_original_error(backend, estimator),
        parallel_config(backend),
    ):
        return sklearn.model_selection.cross_val_score(**arguments)


@near_workers
def cross_val_predict(
    estimator: BaseEstimator, X: Any, y: Any = None, *, method: str = "predict", **options: Any
) -> Any:
    """Generate out-of-fold predictions, like scikit-learn's `cross_val_predict`.

    Lazy data is read only once; see `GridSearchCV`. The predictions are returned in memory, even
    for lazy input.

    Examples
    --------
    >>> import numpy as np
    >>> from dask_dml.linear_model import Ridge
    >>> from dask_dml.model_selection import cross_val_predict
    >>> X = np.arange(1.0, 7.0)[:, None]
    >>> cross_val_predict(Ridge(alpha=1e-6), X, 2 * X[:, 0], cv=3).round(2).tolist()
    [2.0, 4.0, 6.0, 8.0, 10.0, 12.0]
    """
    with track_fits(cross_val_predict), _open_arguments(estimator, X, y, options) as arguments:
        if open_rows(arguments["X"]).is_lazy:
            return _predict_lazy_folds(method=method, **arguments)
        try:
            with parallel_config(backend=CountedFolds()):
                return sklearn.model_selection.cross_val_predict(method=method, **arguments)
        except ValueError as error:
            if "only works for partitions" in str(error):
                raise ValueError(_NO_PARTITION) from None
            raise


@contextmanager
def _open_arguments(
    estimator: BaseEstimator, X: object, y: object, options: Mapping[str, Any]
) -> Iterator[dict[str, Any]]:
    """Open the data with `_open_data`, and yield all arguments for scikit-learn's function."""
    # `groups` must be cached or loaded like the fit parameters, so add it to them. The key "" is
    # used because it cannot clash with a parameter name.
    metadata = {**(options.get("params") or {}), "": options.get("groups")}
    with _open_data(estimator, X, y, metadata) as (features, target, params):
        data = {"X": features, "y": target, "groups": params.pop(""), "params": params}
        if "scoring" in options:
            check_party_scoring(estimator, options["scoring"], features)
            data["scoring"] = resolve_scoring(options["scoring"])
        cv = resolve_cv(options.get("cv"), estimator, features, target, data["groups"])
        yield {**options, "estimator": estimator, "cv": cv, **data}


def _predict_lazy_folds(
    estimator: BaseEstimator, X: object, y: object, method: str, **options: Any
) -> Any:
    """Fit a model on each training set; return the test predictions in the order of X's rows."""
    results = _fit_folds(estimator, X, y, options)
    test_sets = [as_row_set(test, is_lazy=True) for test in results["indices"]["test"]]
    n_rows = count_samples(X)
    # For each row, the position of its prediction among those of all folds.
    original_order = np.full(n_rows, -1)
    edges = chunk_edges(map(len, test_sets))
    for test, span in zip(test_sets, pairwise(edges), strict=True):
        original_order[np.asarray(test)] = np.arange(*span)
    if edges[-1] != n_rows or original_order.min() < 0:
        raise ValueError(_NO_PARTITION)
    is_by_class = method in ("predict_proba", "predict_log_proba", "decision_function")
    classes = None
    if is_by_class and open_rows(X).is_pinned:
        classes = np.unique(np.concatenate([fitted.classes_ for fitted in results["estimator"]]))
    elif is_by_class and y is not None:
        classes = np.unique(compute_columns(y=y)["y"])
    parts = []
    for fitted, test in zip(results["estimator"], test_sets, strict=True):
        skip_batch_checks(fitted)
        part = container_of(getattr(fitted, method)(take(X, test))).load()
        part = part if scipy.sparse.issparse(part) else np.asarray(part)
        if classes is not None and len(fitted.classes_) < len(classes):
            part = _pad_missing_classes(np.asarray(part), fitted.classes_, classes, method)
        parts.append(part)
    return stack_rows(parts)[original_order]


def _pad_missing_classes(
    scores: NDArray[Any], seen: NDArray[Any], classes: NDArray[Any], method: str
) -> NDArray[Any]:
    """Give the classes that a model has not ``seen`` the lowest score, as scikit-learn does."""
    missing = np.setdiff1d(classes, seen).tolist()
    problem = f"a training fold lacks the classes [{shorten_reprs(missing)}]: use a stratified cv"
    if scores.shape[1:] != seen.shape:
        raise ValueError(f"{method} does not give one column for each class, and {problem}")
    warn_at_call_site(problem, RuntimeWarning)
    lowest = 0.0 if method == "predict_proba" else np.finfo(scores.dtype).min
    padded = np.full((len(scores), len(classes)), lowest, scores.dtype)
    padded[:, np.searchsorted(classes, seen)] = scores
    return padded


def _fit_folds(estimator: BaseEstimator, X: object, y: object, options: dict[str, Any]) -> Any:
    """Fit a model on each training set; return the "estimator" and "indices" of all folds."""
    no_metrics = with_scorers(check_scoring(scoring=["r2"]), {})  # An empty list is refused.
    with parallel_config(backend=SharedPasses()):
        return sklearn.model_selection.cross_validate(
            estimator,
            X,
            y,
            scoring=no_metrics,
            return_estimator=True,
            return_indices=True,
            error_score="raise",
            **options,
        )

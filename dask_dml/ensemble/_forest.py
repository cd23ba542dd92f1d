"""Random forests: averages of trees grown on bootstrap samples and random feature subsets."""

from __future__ import annotations

import math
from dataclasses import field, replace
from numbers import Integral, Real
from typing import Any, Literal, Self

import numpy as np
from numpy.typing import NDArray
from scipy.special import pdtrc
from sklearn.base import is_classifier
from sklearn.utils.validation import check_is_fitted

from dask_dml._engine.data_summary import DataSummary
from dask_dml._loss.kernels import make_loss_evaluator
from dask_dml._loss.losses import BrierLoss, Loss, SquaredLoss
from dask_dml._utils.param_validation import (
    Count,
    Fraction,
    Zero,
    no_effect,
    with_parameters,
    wrong_argument,
)
from dask_dml._utils.threads import HelperThreads
from dask_dml.ensemble._base import TreeClassifier, TreeEstimator, TreeRegressor, round_mantissa
from dask_dml.ensemble._block_state import InitBlockState, LossSums, Objective, TreeBlockState
from dask_dml.ensemble._booster import EnsembleSolver
from dask_dml.ensemble._grower import GrownTree
from dask_dml.ensemble._kernels.histograms import OUT_OF_BAG
from dask_dml.ensemble._kernels.scores import TRAINING
from dask_dml.ensemble._predictor import Ensemble, Trees
from dask_dml.errors import IncompatibleError

# A sample appears at most this many times in one tree's bootstrap sample. This cap affects about 1
# in 100,000 samples.
_MAX_DRAWS = 7
# - `_GROWING_BYTES`: memory budget for all the trees that are grown at the same time.
# - `_TREE_ROW_BYTES`: bytes that one tree needs per sample.
# - `_LEAF_BIN_BYTES`: bytes that one leaf needs per histogram bin.
_GROWING_BYTES, _TREE_ROW_BYTES, _LEAF_BIN_BYTES = 256e6, 12, 48
_CLASS_BASELINE = 0.5  # A classifier's trees predict the difference of a class fraction from this.
_FUNCTIONS = {"sqrt": math.sqrt, "log2": math.log2}


class ForestBlockState(TreeBlockState):
    """A block's training state for a random forest.

    Every tree is fitted to the target minus a constant baseline. For classification, the target is
    a 0/1 indicator of one class. The raw predictions are out-of-bag: for each sample, they sum only
    the trees that were not trained on it.
    """

    _updated_groups = slice(OUT_OF_BAG, OUT_OF_BAG + 1)
    _pickled = (*TreeBlockState._pickled, "_n_votes")

    def _reset_raw_predictions(self) -> None:
        self._raw_predictions = np.zeros((len(self._baseline), len(self._is_validation)))
        self._n_votes = np.zeros(len(self._is_validation), np.int32)

    def _add_trees(self, bins: Any, trees: Trees, first: int, objective: Objective) -> None:
        n_outputs, one = len(self._raw_predictions), objective._replace(n_parallel_trees=1)
        for start in range(first, len(trees), n_outputs):
            votes = np.zeros_like(self._raw_predictions)
            batch = trees.take(start, start + n_outputs)
            batch.add_predictions(bins, objective.n_narrow, votes)
            is_out_of_bag = self._draw(one, start)[0] == 0
            self._raw_predictions += votes * is_out_of_bag
            self._n_votes += is_out_of_bag

    def _add_leaves(self, t: int, tree: GrownTree) -> None:
        super()._add_leaves(t, tree)
        if t % len(self._raw_predictions) == 0:
            start, stop = self._spans[t][0, OUT_OF_BAG]  # Node 0 is the root.
            self._n_votes[self._sample_indices[t, start:stop]] += 1

    def _compute_gradients(self, objective: Objective, draws: NDArray[np.uint8]) -> LossSums:
        """Compute the gradients at the baseline, and the loss of the out-of-bag predictions."""
        target: NDArray[Any] = self._encoded.target
        weight = self._encoded.weight
        baseline, has_votes = objective.baseline[:, None], self._n_votes > 0
        oob_predictions = baseline + self._raw_predictions / np.maximum(self._n_votes, 1)
        if target.dtype == np.int32:  # For classification, we report the zero-one loss.
            loss = objective.loss.inverse_link(oob_predictions.T).argmax(axis=1) != target
        else:
            loss = np.square(oob_predictions[0] - target)
        w = np.ones(len(target)) if weight is None else weight
        sums = LossSums.zeros(len(self._gradient_buffer))
        sums.loss[TRAINING], sums.weight[TRAINING] = (loss * w)[has_votes].sum(), w[has_votes].sum()
        at_baseline = np.broadcast_to(baseline, oob_predictions.shape).T
        terms = make_loss_evaluator(objective.loss)(at_baseline, target, 2)
        self._store_gradients(terms, w, draws, 0, sums)
        return sums


@with_parameters
class BaseForest(TreeEstimator):
    """Base class of the random forests.

    Parameters
    ----------
    n_estimators : int
        Number of trees. With more than two classes, this many trees are grown for each class.
    max_leaf_nodes : int or None
        Maximum number of leaves per tree. The leaves with the highest gain are split first. Unlike
        scikit-learn, this estimator has a limit by default, because a histogram is kept in this
        process for every leaf that may still be split. On datasets of 10,000 samples, the limit
        made little difference to accuracy. On much larger datasets, a higher limit may help.
    min_samples_split : int
        Minimum number of samples required to split a node.
    min_weight_fraction_leaf : float
        Minimum fraction of the total sample weight per leaf.
    min_impurity_decrease, ccp_alpha : 0.0
        Only 0.0 is supported. Use `max_leaf_nodes` to limit the size of the trees.
    max_features : "sqrt", "log2", int, float or None
        Number or fraction of the features that is sampled for each split. None uses all features.
    bootstrap : bool
        Whether each tree is grown on a bootstrap sample instead of the whole dataset.
    max_samples : int, float or None
        Expected size of each bootstrap sample, as a number or as a fraction of the samples. None
        means the size of the training set.

    Attributes
    ----------
    oob_score_ : float
        Out-of-bag accuracy or R2, where each training sample is predicted only by the trees that
        did not see it. It is cheap and therefore always computed. It is NaN if ``bootstrap`` is
        False.
    """

    n_estimators: Count = field(default=100, kw_only=False)
    max_leaf_nodes: Count | None = 1000
    min_samples_split: Count = 2
    min_samples_leaf: Count = 1
    min_weight_fraction_leaf: Fraction = 0.0
    min_impurity_decrease: Zero = 0.0
    ccp_alpha: Zero = 0.0
    max_features: Any = 1.0
    bootstrap: bool = True
    max_samples: Any = None
    oob_score: bool = no_effect(False)
    n_jobs: Any = no_effect(None)

    _fitted_numbers = ("n_iter", "n_passes", "oob_score")
    _max_iter_name = "n_estimators"

    def fit(self, X: Any, y: Any = None, sample_weight: Any = None) -> Self:
        """Fit the forest.

        Parameters
        ----------
        X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
            Training data of shape (n, p). Missing values (NaN) are supported.
        y : array-like, dask array or Series of shape (n,); omit if X is a dataset
        sample_weight : array-like, dask array or Series of shape (n,), optional

        Returns
        -------
        self

        Raises
        ------
        DataError
            If the target has missing values.
        """
        state, summary = self._grow(X, y, sample_weight, self._make_solver)
        # Prediction adds up the trees, as in boosting. Dividing the leaf values by the number of
        # trees turns that sum into an average.
        trees = replace(state.trees, values=state.trees.values / self.n_estimators)
        self._ensemble = replace(self._ensemble, trees=trees)
        # `state.value` is the out-of-bag mean squared error or error rate. Dividing the former by
        # the variance gives R2. Accuracy needs no such division, so a classifier divides by 1.
        variance = 1.0 if is_classifier(self) else float(summary.target_moments.variance)
        self.oob_score_ = 1.0 - state.value / (variance if variance > 0.0 else 1.0)
        return self

    def _make_solver(
        self, summary: DataSummary, initial: Ensemble, seed: int, helpers: HelperThreads
    ) -> EnsembleSolver:
        encoder, mean = self._encode(summary)
        loss = self._get_loss()
        baseline, pure_value = round_mantissa(loss.best_constant(mean)), math.inf
        if is_classifier(self):
            baseline, pure_value = np.full(loss.n_outputs, _CLASS_BASELINE), _CLASS_BASELINE
        binner, trees = initial.binner, initial.trees
        if len(trees):
            baseline = initial.baseline
            trees = replace(trees, values=trees.values * self.n_iter_)
        n_rows, n_columns = summary.n_rows, len(binner.columns)
        n_leaves = min(self.max_leaf_nodes or math.inf, n_rows // self.min_samples_leaf + 1)
        leaf_bytes = _LEAF_BIN_BYTES * int(binner.offsets[-1])
        tree_bytes = _TREE_ROW_BYTES * n_rows + leaf_bytes * n_leaves
        n_parallel_trees = int(_GROWING_BYTES / (tree_bytes * len(baseline)))
        n_parallel_trees = min(max(n_parallel_trees, 1), self.n_estimators)
        # In a large bootstrap sample, the number of times a row is drawn is Poisson distributed.
        fraction = self._resolve_count("max_samples", n_rows) / n_rows
        draws = pdtrc(np.arange(_MAX_DRAWS), fraction) if self.bootstrap else np.ones(1)
        draw_fractions = np.asarray(draws, np.float64)
        parameters = self._tree_parameters(
            binner,
            len(baseline),
            min_hessian_to_split=self.min_weight_fraction_leaf * summary.weight,
            feature_fraction=self._resolve_count("max_features", n_columns) / n_columns,
            min_samples_split=self.min_samples_split,
            pure_value=pure_value,
        )
        return EnsembleSolver(
            Objective(loss, baseline, binner.n_narrow, draw_fractions, seed, n_parallel_trees),
            parameters,
            encoder,
            InitBlockState(ForestBlockState, summary.row_chunks, 0.0, seed),
            helpers,
            self._max_iter,
            trees,
            np.empty((0, 2)),
        )

    def _check_arguments(self) -> None:
        super()._check_arguments()
        for name in ("max_features", "max_samples"):
            self._resolve_count(name, 1)
        if self.max_samples is not None and not self.bootstrap:
            raise IncompatibleError(
                f"{type(self).__name__}(max_samples={self.max_samples}) needs bootstrap=True: "
                "without it, each tree is grown on all samples"
            )

    def _resolve_count(self, name: str, n: int) -> int:
        """Convert the parameter ``name`` to a number of samples or features out of ``n``."""
        wanted: Any = getattr(self, name)
        if wanted is None:
            return n
        if isinstance(wanted, str) and wanted in _FUNCTIONS:
            return max(int(_FUNCTIONS[wanted](n)), 1)
        is_count = isinstance(wanted, Integral)
        if is_count and wanted >= 1:
            return min(int(wanted), n)
        if isinstance(wanted, Real) and not is_count and 0.0 < float(wanted) <= 1.0:
            return max(int(float(wanted) * n), 1)
        expected = "an integer >= 1, a number above 0 and at most 1, 'sqrt', 'log2' or None"
        raise wrong_argument(self, name, expected)


@with_parameters
class RandomForestClassifier(BaseForest, TreeClassifier):
    """A random forest classifier: independently grown trees that vote on the class.

    Training is deterministic: the same data, parameters and seed give the same trees on any number
    of workers.

    Parameters
    ----------
    criterion : "gini"
        Measure of the quality of a split.

    Attributes
    ----------
    n_classes_ : int

    Examples
    --------
    >>> from dask_dml.ensemble import RandomForestClassifier
    >>> X = [[x] for x in range(100)]
    >>> y = [x > 50 for x in range(100)]
    >>> model = RandomForestClassifier(n_estimators=10).fit(X, y)
    >>> model.predict([[10], [90]]).tolist()
    [False, True]
    """

    criterion: Literal["gini"] = "gini"
    max_features: Any = "sqrt"

    @property
    def n_classes_(self) -> int:
        """Number of classes."""
        check_is_fitted(self)
        return len(self.classes_)

    def _get_loss(self) -> Loss:
        n_classes = len(self.classes_)
        return BrierLoss(n_classes if n_classes > 2 else 1)

    def predict_log_proba(self, X: Any) -> Any:
        """Predict class log-probabilities, shape (n, K)."""
        with np.errstate(divide="ignore"):
            return np.log(self.predict_proba(X))


@with_parameters
class RandomForestRegressor(BaseForest, TreeRegressor):
    """A random forest regressor: independently grown trees whose predictions are averaged.

    Training is deterministic: the same data, parameters and seed give the same trees on any number
    of workers.

    Parameters
    ----------
    criterion : "squared_error"
        Measure of the quality of a split.

    Examples
    --------
    >>> from dask_dml.ensemble import RandomForestRegressor
    >>> X = [[x] for x in range(100)]
    >>> y = [1.0 if x < 50 else 3.0 for x in range(100)]
    >>> model = RandomForestRegressor(n_estimators=10).fit(X, y)
    >>> model.predict([[10], [90]]).round(2).tolist()
    [1.0, 3.0]
    """

    criterion: Literal["squared_error"] = "squared_error"

    def _get_loss(self) -> Loss:
        return SquaredLoss()

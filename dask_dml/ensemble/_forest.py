"""Random forests: trees that grow on random rows and columns, and vote."""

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

from dask_dml._engine.data_summary import Survey
from dask_dml._loss.losses import SquaredLoss
from dask_dml._utils.param_validation import (
    Count,
    Share,
    Zero,
    no_effect,
    with_parameters,
    wrong_argument,
)
from dask_dml._utils.threads import HelperThreads
from dask_dml.ensemble._base import TreeClassifier, TreeEstimator, TreeRegressor, round_off
from dask_dml.ensemble._block_state import GrowingRows, KeepRows, LossSums, Objective
from dask_dml.ensemble._booster import EnsembleSolver
from dask_dml.ensemble._grower import GrownTree
from dask_dml.ensemble._kernels.scores import keep_derivatives
from dask_dml.ensemble._predictor import Ensemble, Link, Trees, apply_link
from dask_dml.errors import IncompatibleError

# Most times that a row is drawn for a tree; more are rarer than once in 100,000 rows.
_MOST_DRAWS = 7
# Memory of the trees that grow at a time, and what a tree takes of it for a row and for each bin of
# a leaf.
_GROWING_BYTES, _TREE_ROW_BYTES, _LEAF_BIN_BYTES = 256e6, 12, 48
_UNDECIDED = 0.5  # baseline of each class
_FUNCTIONS = {"sqrt": math.sqrt, "log2": math.log2}


class VotingRows(GrowingRows):
    """The rows of a block while the trees of a forest grow on them.

    All trees learn the difference from the baseline: an output learns the target, or the share of
    one class. Scores add up the predictions of the trees that have not seen the row.
    """

    _scored = slice(1, 2)
    _pickled = (*GrowingRows._pickled, "_n_votes")

    def _clear_scores(self) -> None:
        self._scores = np.zeros((len(self._baseline), len(self._is_held_out)))
        self._n_votes = np.zeros(len(self._is_held_out), np.int32)

    def _add_trees(self, bins: Any, trees: Trees, first: int, objective: Objective) -> None:
        n_outputs, one = len(self._scores), objective._replace(n_members=1)
        for start in range(first, len(trees), n_outputs):
            votes = np.zeros_like(self._scores)
            own = trees.take(start, start + n_outputs)
            own.add_predictions(bins, objective.n_narrow, votes)
            is_unseen = self._draw(one, start)[0] == 0
            self._scores += votes * is_unseen
            self._n_votes += is_unseen

    def _add_leaves(self, t: int, tree: GrownTree) -> None:
        super()._add_leaves(t, tree)
        if t % len(self._scores) == 0:
            self._n_votes[self._order[t, self._spans[t][0, 1, 0] :]] += 1

    def _find_derivatives(self, objective: Objective, draws: NDArray[np.uint8]) -> LossSums:
        """Compute the derivatives at the baseline, and the loss of the scores."""
        target: NDArray[Any] = self._encoded.target
        weight = self._encoded.weight
        baseline, is_voted, none = objective.baseline[:, None], self._n_votes > 0, np.empty((0, 0))
        scores = baseline + self._scores / np.maximum(self._n_votes, 1)
        if target.dtype == np.int32:  # classes, for which the loss counts mistakes
            classes = np.arange(len(baseline)) if len(baseline) > 1 else np.arange(1, 2)
            gradient = baseline - (target == classes[:, None])
            loss = apply_link("share", scores.T).argmax(axis=1) != target
        else:
            gradient, loss = baseline - target, np.square(scores[0] - target)
        w = np.ones(len(target)) if weight is None else weight
        one, measures = np.ones_like(gradient), np.zeros((len(self._memory), 3, 2))
        keep_derivatives(w, gradient, one, none, w, draws, 0, self._memory, measures)
        self._is_packed = False
        sums = [[(loss * w)[is_voted].sum(), 0.0], [w[is_voted].sum(), 0.0]]
        return LossSums(np.array(sums), measures, float((w * gradient**2).sum()))


@with_parameters
class BaseForest(TreeEstimator):
    """Base of the random forests.

    Parameters
    ----------
    n_estimators : int
        Number of trees; with more than two classes, each class has as many.
    max_leaf_nodes : int or None
        Most leaves of a tree. Leaves grow where the gain is largest. There is a limit by default,
        unlike in scikit-learn, since each open leaf keeps sums for all bins in the memory of this
        process. On tables of 10,000 rows, predictions were about as good. With many more rows, a
        higher limit may pay off.
    min_samples_split : int
        Fewest rows of a node that is split.
    min_weight_fraction_leaf : float
        Least share of the weights in a leaf.
    min_impurity_decrease, ccp_alpha : 0.0
        Other values are refused: limit the size of the trees by `max_leaf_nodes`.
    max_features : "sqrt", "log2", int, float or None
        Number of columns that is drawn for each split, or their share; None takes all.
    bootstrap : bool
        Whether each tree grows from rows that are drawn with replacement, and not from all.
    max_samples : int, float or None
        Mean number of rows that is drawn for each tree, or their share; None draws as many as there
        are.

    Attributes
    ----------
    oob_score_ : float
        Accuracy or R2 on the rows of the fit, each predicted by the trees that have not seen it.
        It is always computed, as it costs little; NaN without ``bootstrap``.
    """

    n_estimators: Count = field(default=100, kw_only=False)
    max_leaf_nodes: Count | None = 1000
    min_samples_split: Count = 2
    min_samples_leaf: Count = 1
    min_weight_fraction_leaf: Share = 0.0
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
        """Grow the trees.

        Parameters
        ----------
        X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
            Rows of shape (n, p). Values may be missing (NaN).
        y : array-like, dask array or Series of shape (n,); left out with a dataset
        sample_weight : array-like, dask array or Series of shape (n,), optional

        Returns
        -------
        self

        Raises
        ------
        DataError
            If the target has missing values.
        """
        state, survey = self._grow(X, y, sample_weight, self._make_solver)
        # Predictions are sums over trees, as in boosting.
        trees = replace(state.trees, values=state.trees.values / self.n_estimators)
        self._ensemble = replace(self._ensemble, trees=trees)
        variance = 1.0  # the loss of classes is the share of mistakes
        if not is_classifier(self):
            assert state.found is not None
            shift = survey.target_moment1 / survey.weight - state.baseline[0]
            variance = state.found.scatter / survey.weight - shift**2
        self.oob_score_ = 1.0 - state.value / (variance if variance > 0.0 else 1.0)
        return self

    def _make_solver(
        self, survey: Survey, first: Ensemble, seed: int, helpers: HelperThreads
    ) -> EnsembleSolver:
        encoder, mean = self._encode(survey)
        baseline, pure_value = round_off(mean), math.inf
        if is_classifier(self):
            n_outputs = len(mean) if len(mean) > 2 else 1
            baseline, pure_value = np.full(n_outputs, _UNDECIDED), _UNDECIDED
        binner, trees = first.binner, first.trees
        if len(trees):
            baseline = first.baseline
            trees = replace(trees, values=trees.values * self.n_iter_)
        n_rows, n_columns = survey.n_rows, len(binner.columns)
        n_leaves = min(self.max_leaf_nodes or math.inf, n_rows // self.min_samples_leaf + 1)
        leaf_bytes = _LEAF_BIN_BYTES * int(binner.offsets[-1])
        tree_bytes = _TREE_ROW_BYTES * n_rows + leaf_bytes * n_leaves
        n_members = int(_GROWING_BYTES / (tree_bytes * len(baseline)))
        n_members = min(max(n_members, 1), self.n_estimators)
        # Drawing many rows with replacement takes each of them a Poisson number of times.
        share = self._count("max_samples", n_rows) / n_rows
        draws = pdtrc(np.arange(_MOST_DRAWS), share) if self.bootstrap else np.ones(1)
        drawn = np.asarray(draws, np.float64)
        parameters = self._tree_parameters(
            binner,
            len(baseline),
            min_curvature=self.min_weight_fraction_leaf * survey.weight,
            share_of_columns=self._count("max_features", n_columns) / n_columns,
            min_rows_to_split=self.min_samples_split,
            pure_value=pure_value,
        )
        return EnsembleSolver(
            Objective(SquaredLoss(), baseline, binner.n_narrow, drawn, seed, n_members),
            parameters,
            encoder,
            KeepRows(VotingRows, survey.row_chunks, 0.0, seed),
            helpers,
            self._max_iter,
            trees,
            np.empty((0, 2)),
        )

    def _check_arguments(self) -> None:
        super()._check_arguments()
        for name in ("max_features", "max_samples"):
            self._count(name, 1)
        if self.max_samples is not None and not self.bootstrap:
            raise IncompatibleError(
                f"{type(self).__name__}(max_samples={self.max_samples}) needs bootstrap=True: "
                "without it, each tree grows from all rows"
            )

    def _count(self, name: str, n: int) -> int:
        """Return the number of rows or columns, out of ``n``, that a parameter asks for."""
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
        words = "an integer >= 1, a number above 0 and at most 1, 'sqrt', 'log2' or None"
        raise wrong_argument(self, name, words)


@with_parameters
class RandomForestClassifier(BaseForest, TreeClassifier):
    """Trees that grow apart from each other and vote on the class of a row.

    The same rows, arguments and seed give the same trees on any number of workers.

    Parameters
    ----------
    criterion : "gini"
        Measure of a split.

    Attributes
    ----------
    n_classes_ : int

    Examples
    --------
    >>> from dask_dml.ensemble import RandomForestClassifier
    >>> X = [[x] for x in range(100)]
    >>> model = RandomForestClassifier().fit(X, [x[0] > 50 for x in X])
    >>> model.predict([[10], [90]])
    array([False,  True])
    """

    criterion: Literal["gini"] = "gini"
    max_features: Any = "sqrt"

    @property
    def n_classes_(self) -> int:
        """Number of classes."""
        check_is_fitted(self)
        return len(self.classes_)

    @property
    def _link(self) -> Link:
        return "share"

    def predict_log_proba(self, X: Any) -> Any:
        """Return the logarithms of the probabilities of the classes for rows (n, K)."""
        with np.errstate(divide="ignore"):
            return np.log(self.predict_proba(X))


@with_parameters
class RandomForestRegressor(BaseForest, TreeRegressor):
    """Trees that grow apart from each other, and whose predictions are averaged.

    The same rows, arguments and seed give the same trees on any number of workers.

    Parameters
    ----------
    criterion : "squared_error"
        Measure of a split.

    Examples
    --------
    >>> from dask_dml.ensemble import RandomForestRegressor
    >>> X = [[x] for x in range(100)]
    >>> model = RandomForestRegressor().fit(X, [x[0] // 50 for x in X])
    >>> model.predict([[10], [90]]).tolist()
    [0.0, 1.0]
    """

    criterion: Literal["squared_error"] = "squared_error"

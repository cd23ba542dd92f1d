"""The models with which an exported pipeline may end, as expressions."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial, reduce
from operator import add
from typing import Any

import numpy as np
from numpy.typing import NDArray
from sklearn.base import BaseEstimator, is_classifier

from dask_dml._data.values.category_names import read_codes
from dask_dml._math.matrix.categorical import NO_CATEGORY
from dask_dml._tools.export.expressions import (
    MIN_TOTAL_WEIGHT,
    Expression,
    GraphOutputs,
    Nodes,
    SplitNode,
    argmax,
    clip,
    constant,
    dot,
    equals,
    exp,
    fill,
    finite,
    if_less,
    if_missing,
    lookup,
    normalize,
    sigmoid,
    softmax,
    tree,
)
from dask_dml._tools.export.features import (
    CannotExportError,
    StepFeatures,
    as_number,
    map_categories,
    nan_if_negative,
)
from dask_dml._tools.export.rounding import check_scores, check_thresholds
from dask_dml._tools.export.spellings import list_spellings
from dask_dml._tools.export.transformers import (
    PROJECTIONS,
    check_precision,
    multiply_centered,
    transform,
)
from dask_dml._utils.objects import index_by_value
from dask_dml.cluster import KMeans
from dask_dml.ensemble import RandomForestRegressor
from dask_dml.ensemble._base import TreeEstimator
from dask_dml.ensemble._predictor import Ensemble
from dask_dml.linear_model import SGDClassifier
from dask_dml.linear_model._predict import FittedLinearModel
from dask_dml.privacy._estimators import PrivateModel
from dask_dml.privacy._schema import Range

_WORD_BITS = 64


def translate_model(model: BaseEstimator, features: StepFeatures) -> GraphOutputs:
    """Return the outputs of one of our fitted models."""

    def checked(scores: Sequence[Expression]) -> list[Expression]:
        """Make the scores missing for the rows that fail a check; see `RawTable`."""
        if not isinstance(model, TreeEstimator):  # Their thresholds are checked instead.
            check_scores(scores, features.table.roundings)
        checks = features.table.checks
        if not checks:
            return list(scores)
        zero_if_valid = dot(checks, [1.0] * len(checks))
        return [score + zero_if_valid for score in scores]

    _check_last_step(model, features)
    if isinstance(model, PROJECTIONS):
        return GraphOutputs(checked(transform(model, features).as_numbers()), is_matrix=True)
    if isinstance(model, KMeans):
        scores = checked(_score_clusters(model, features))
        return GraphOutputs([argmax(scores)], labels=np.arange(len(scores), dtype=np.int32))
    if isinstance(model, TreeEstimator):
        return _finish_trees(model, checked(_score_trees(model, features)))
    if isinstance(model, PrivateModel):
        return _translate_private(model, features)
    return _finish_linear(model, checked(_score_linear(model, features)))


def _check_last_step(model: BaseEstimator, features: StepFeatures) -> None:
    kinds = (*PROJECTIONS, KMeans, TreeEstimator, FittedLinearModel, PrivateModel)
    if not (isinstance(model, kinds) and type(model).__module__.startswith("dask_dml.")):
        raise CannotExportError(
            "the last step must be one of dask_dml's linear models, boosted trees, forests, KMeans "
            "or PCA. Use one of these, or predict in Python"
        )
    if len(features.columns) != model.n_features_in_:
        raise CannotExportError(
            f"it takes {model.n_features_in_} features, but the steps before it give "
            f"{len(features.columns)}: fit the pipeline as a whole"
        )


def _score_linear(model: FittedLinearModel, features: StepFeatures) -> list[Expression]:
    model._check_whole("be exported")
    numbers = features.as_numbers()
    coef = np.atleast_2d(model.coef_)
    intercepts = np.broadcast_to(model.intercept_, len(coef))
    return [finite(dot(numbers, weights) + intercepts[k]) for k, weights in enumerate(coef)]


def _for_each_class(scores: Sequence[Expression]) -> Sequence[Expression]:
    """Give the first of two classes, which has no score of its own, the score 0."""
    # Unlike a constant, the product is missing whenever the score is.
    return [scores[0] * 0.0, scores[0]] if len(scores) == 1 else scores


def _score_clusters(model: KMeans, features: StepFeatures) -> list[Expression]:
    """Return ``x @ c - c @ c / 2`` for each center c, which is highest for the nearest one.

    Both x and c are taken relative to the mean of the centers, which avoids cancellation.
    """
    mean = model.cluster_centers_.mean(axis=0, dtype=np.float64)
    centers = model.cluster_centers_ - mean
    products = multiply_centered(features, mean, centers)
    return [x - 0.5 * center @ center for x, center in zip(products, centers, strict=True)]


def _finish_linear(model: BaseEstimator, scores: Sequence[Expression]) -> GraphOutputs:
    """Turn a linear model's scores into its predictions and probabilities."""
    if not is_classifier(model):
        is_log = hasattr(model, "_deviance") and model._deviance().link == "log"
        means = list(map(exp, scores)) if is_log else scores
        return GraphOutputs(means, is_matrix=np.ndim(model.coef_) == 2)
    probabilities: Sequence[Expression] = ()
    if isinstance(model, SGDClassifier) and hasattr(model, "predict_proba"):
        to_probability = sigmoid if model.loss == "log_loss" else _modified_huber_probability
        probabilities = one_versus_rest(list(map(to_probability, scores)))
    elif hasattr(model, "predict_proba"):
        probabilities = softmax(_for_each_class(scores))
    index = argmax(_for_each_class(scores))
    return GraphOutputs([index], labels=model.classes_, probabilities=probabilities, scores=scores)


def _modified_huber_probability(score: Expression) -> Expression:
    return (clip(score, -1.0, 1.0) + 1.0) * 0.5


def one_versus_rest(probabilities: Sequence[Expression]) -> list[Expression]:
    """Normalize the "this class or another" probabilities of the classes, so that they sum to 1.

    A binary model has only one probability, that of the second class.
    """
    if len(probabilities) == 1:
        return [constant(1.0) - probabilities[0], probabilities[0]]
    total = reduce(add, probabilities)
    # If all are zero, the classes are equally likely.
    weights = [if_less(total, MIN_TOTAL_WEIGHT, then=1.0, otherwise=p) for p in probabilities]
    return normalize(weights)


def _translate_private(model: PrivateModel, features: StepFeatures) -> GraphOutputs:
    """Translate a differentially private linear model, which encodes its raw columns itself."""
    inputs = _read_private_inputs(model, features)
    terms = []
    for input_index, low, high, mean, _ in model._features:
        x = inputs[input_index]
        if low < high:  # a number
            terms.append(fill(clip(x, low, high), mean))
        elif low == high:  # the indicator of the category with this code
            terms.append(equals(x, low))
        else:  # NaN bounds: the indicator of a missing value
            terms.append(if_missing(x, then=1.0, otherwise=0.0))
    coef = np.ravel(model.coef_).tolist()
    if not terms:
        # The noise has hidden all columns. `dot` needs a term, so it gets one with the weight 0.
        terms = [if_missing(inputs[0], then=0.0, otherwise=0.0)]
    score = dot(terms, coef or [0.0]) + float(np.ravel(model.intercept_)[0])

    target = model._target
    if isinstance(target, Range):
        return GraphOutputs([clip(score, target.low, target.high)])
    return _finish_linear(model, [score])


def _read_private_inputs(model: PrivateModel, features: StepFeatures) -> list[Expression]:
    """Return each raw column as a number, or as the code of its category."""
    inputs = []
    for raw, domain in zip(features.columns, model._columns.values(), strict=True):
        if isinstance(domain, Range):
            inputs.append(as_number(raw))
        else:
            spellings = list_spellings(domain.codes)
            inputs.append(map_categories(raw, spellings, partial(map, domain.get_code)))
    return inputs


# -- trees ----------------------------------------------------------------------------------------


def _finish_trees(model: BaseEstimator, scores: Sequence[Expression]) -> GraphOutputs:
    """Turn the summed leaf values into the model's predictions and probabilities."""
    if isinstance(model, RandomForestRegressor):
        return GraphOutputs(
            [clip(scores[0], model._target_range.lowest, model._target_range.highest)]
        )
    if not is_classifier(model):
        return GraphOutputs([exp(scores[0]) if model._link == "log" else scores[0]])
    if len(model.classes_) == 1:
        probabilities = [scores[0] * 0.0 + 1.0]  # Unlike a constant, this can be missing.
    elif model._link == "logit":
        probabilities = softmax(_for_each_class(scores))
    else:  # A forest's scores are probabilities already.
        votes = [clip(score, 0.0, 1.0) for score in scores]
        is_binary = len(votes) == 1
        probabilities = [constant(1.0) - votes[0], *votes] if is_binary else normalize(votes)
    return GraphOutputs(
        [argmax(probabilities)],
        labels=model.classes_,
        probabilities=probabilities,
        scores=scores if hasattr(model, "decision_function") else (),
        is_exact=model._link != "logit",  # Runtimes differ in the last bit of `exp`.
    )


def _score_trees(model: TreeEstimator, features: StepFeatures) -> list[Expression]:
    """Add up the trees in the same order as `predict`, so that ties between classes stay ties."""
    model._check_whole("be exported")
    if model._has_offset:
        raise CannotExportError(
            "it was fitted with an offset. For a rate, fit y / exposure with "
            "sample_weight=exposure instead"
        )
    ensemble = model._ensemble
    columns = _read_tree_features(model, features)
    trees = ensemble.trees
    # The first node's column makes sure that there is an operand, even if no tree has a split.
    used_columns = np.union1d(trees.columns[trees.is_split], trees.columns[:1]).tolist()
    operands = tuple(columns[c] for c in used_columns)
    splits = _list_splits(ensemble, used_columns)

    # A tree's nodes are consecutive, and each has a value for every output that the tree adds to.
    scores = [constant(value) for value in ensemble.baseline]
    values = trees.values.reshape(len(splits), -1)
    ends = [*trees.roots[1:, 0], len(splits)]  # A tree ends at the root of the next one.
    for (root, first_output), end in zip(trees.roots.tolist(), ends, strict=True):
        for output, node_values in enumerate(values[root:end].T.tolist(), start=first_output):
            pairs = zip(splits[root:end], node_values, strict=True)
            nodes: Nodes = [leaf if split is None else split for split, leaf in pairs]
            scores[output] += tree(operands, nodes)
    return scores


def _read_tree_features(model: TreeEstimator, features: StepFeatures) -> list[Expression]:
    """Return the features that the trees test: numbers as they are, and categories as bins."""
    numbers = _read_tree_inputs(model, features)
    # The binner reorders the features, and leaves out those that cannot be split.
    binner = model._ensemble.binner
    trees = model._ensemble.trees
    split_columns = set(trees.columns[trees.is_split].tolist())
    tree_features = []
    for position, input_index in enumerate(binner.columns.tolist()):
        n_edges = binner.sizes[position] - 1  # Bin 0, for missing values, has no edge.
        start = binner.starts[position]
        edges = binner.edges[start : start + n_edges]
        if binner.is_category[position]:
            # The edges of such a feature are its categories. Bin 0 is for all other values.
            bins = {category: index for index, category in enumerate(edges.tolist(), start=1)}
            tree_features.append(lookup(numbers[input_index], bins, other=0, missing=0))
        else:
            thresholds = edges[:-1]  # The highest bin has no upper edge.
            if features.table.has_guessed_dtype:
                check_precision(numbers[input_index], thresholds)
            if position in split_columns:
                check_thresholds(numbers[input_index], thresholds, features.table.roundings)
            tree_features.append(numbers[input_index])
    return tree_features


def _read_tree_inputs(model: TreeEstimator, features: StepFeatures) -> list[Expression]:
    """Return each input of the model as a number, or as the code of its category."""
    numbers = []
    for input_index, feature in enumerate(features.columns):
        codes = model._categories._codes.get(input_index)
        if codes is None:
            numbers.append(as_number(feature))
        else:
            numbers.append(map_categories(feature, list_spellings(codes), partial(_encode, codes)))
    return numbers


def _encode(codes: dict[str, int], values: list[Any]) -> list[float]:
    return nan_if_negative(read_codes(values, codes, other=NO_CATEGORY, missing=NO_CATEGORY))


def _list_splits(ensemble: Ensemble, used: Sequence[int]) -> list[SplitNode | None]:
    """Convert each node's set of bins to a test, or to None for a leaf.

    Children are numbered within their tree, and features by their position in ``used``. A split is
    stored as a bitset of the bins that go left, in which bin 0 is for missing values.
    """
    binner = ensemble.binner
    trees = ensemble.trees
    bits = np.unpackbits(trees.words.astype("<u8").view(np.uint8), bitorder="little").view(np.bool_)
    root_of_node = trees.roots[trees.tree_of_node, 0]
    left_children = (trees.children - root_of_node).tolist()
    operand_of_column = index_by_value(used)
    splits: list[SplitNode | None] = [None] * len(left_children)
    for node in np.flatnonzero(trees.is_split).tolist():
        column = int(trees.columns[node])
        first_bit = _WORD_BITS * trees.rules[node]  # `rules` has offsets into `words`.
        goes_left = bits[first_bit : first_bit + binner.sizes[column]]
        left = left_children[node]
        right = left + 1

        # The test lists the categories that go left, so those should be the minority. For numbers
        # it is `x <= threshold`, so the lowest ones, in bin 1, must go left.
        swaps_sides = goes_left.mean() > 0.5 if binner.is_category[column] else not goes_left[1]
        if swaps_sides:
            goes_left = ~goes_left
            left, right = right, left

        splits[node] = SplitNode(
            operand_of_column[column],
            _make_split_test(ensemble, column, goes_left),
            is_missing_left=bool(goes_left[0]),
            left=left,
            right=right,
        )
    return splits


def _make_split_test(
    ensemble: Ensemble, column: int, goes_left: NDArray[np.bool_]
) -> float | tuple[int, ...]:
    """Return the bins of the categories that go left, or the largest number that does."""
    binner = ensemble.binner
    if binner.is_category[column]:
        return tuple(np.flatnonzero(goes_left).tolist())
    all_numbers_go_left = goes_left[-1]
    if all_numbers_go_left:
        return math.inf
    last_left_edge = np.count_nonzero(goes_left[1:]) - 1  # Bin 0 has no edge.
    return float(binner.edges[binner.starts[column] + last_left_edge])

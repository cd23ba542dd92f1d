"""The models with which an exported pipeline may end, as expressions."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial, reduce
from operator import add
from typing import Any

import numpy as np
from sklearn.base import is_classifier

from dask_dml._data.dtypes import read_codes
from dask_dml._export.expressions import (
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
from dask_dml._export.features import (
    CannotExportError,
    StepFeatures,
    as_number,
    map_categories,
    nan_if_negative,
)
from dask_dml._export.spellings import list_spellings
from dask_dml._export.transformers import (
    PROJECTIONS,
    check_precision,
    multiply_centered,
    transform,
)
from dask_dml._matrix.categorical import NO_CATEGORY
from dask_dml.cluster import KMeans
from dask_dml.ensemble import RandomForestRegressor
from dask_dml.ensemble._base import TreeEstimator
from dask_dml.ensemble._predictor import Ensemble
from dask_dml.linear_model import SGDClassifier
from dask_dml.linear_model._predict import FittedLinearModel
from dask_dml.privacy._estimators import PrivateModel
from dask_dml.privacy._schema import Range


def translate_model(model: Any, features: StepFeatures) -> GraphOutputs:
    """Return the outputs of one of our fitted models."""

    def checked(scores: Sequence[Expression]) -> list[Expression]:
        checks = features.table.checks
        check = dot(checks, [1.0] * len(checks)) if checks else None
        return [score if check is None else score + check for score in scores]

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
    if isinstance(model, PROJECTIONS):
        return GraphOutputs(checked(transform(model, features).as_numbers()), is_matrix=True)
    if isinstance(model, KMeans):
        scores = checked(_score_clusters(model, features))
        return GraphOutputs([argmax(scores)], labels=np.arange(len(scores), dtype=np.int32))
    if isinstance(model, TreeEstimator):
        return _finish_trees(model, checked(_score_trees(model, features)))
    if isinstance(model, PrivateModel):
        return _translate_private(model, features)
    model._check_whole("be exported")
    numbers = features.as_numbers()
    coef = np.atleast_2d(model.coef_)
    rows = zip(coef, np.broadcast_to(model.intercept_, len(coef)), strict=True)
    return _finish_linear(model, checked([finite(dot(numbers, w) + b) for w, b in rows]))


def _for_each_class(scores: Sequence[Expression]) -> Sequence[Expression]:
    """Give the first of two classes, which has no score of its own, the score 0."""
    return [scores[0] * 0.0, scores[0]] if len(scores) == 1 else scores


def _score_clusters(model: KMeans, features: StepFeatures) -> list[Expression]:
    """Return scores that are highest for the nearest center."""
    mean = model.cluster_centers_.mean(axis=0, dtype=np.float64)
    centers = model.cluster_centers_ - mean
    products = multiply_centered(features, mean, centers)
    return [x - 0.5 * center @ center for x, center in zip(products, centers, strict=True)]


def _finish_linear(model: Any, scores: Sequence[Expression]) -> GraphOutputs:
    if not is_classifier(model):
        is_log = hasattr(model, "_deviance") and model._deviance().link == "log"
        means = [*map(exp, scores)] if is_log else scores
        return GraphOutputs(means, is_matrix=np.ndim(model.coef_) == 2)
    probabilities: Sequence[Expression] = ()
    if isinstance(model, SGDClassifier) and hasattr(model, "predict_proba"):
        to_share = sigmoid if model.loss == "log_loss" else _modified_huber_share
        probabilities = one_versus_rest([*map(to_share, scores)])
    elif hasattr(model, "predict_proba"):
        probabilities = softmax(_for_each_class(scores))
    index = argmax(_for_each_class(scores))
    return GraphOutputs([index], labels=model.classes_, probabilities=probabilities, scores=scores)


def _modified_huber_share(score: Expression) -> Expression:
    return (clip(score, -1.0, 1.0) + 1.0) * 0.5


def one_versus_rest(shares: Sequence[Expression]) -> list[Expression]:
    """Turn each class's own probability, or that of the second of two, into a distribution."""
    if len(shares) == 1:
        return [constant(1.0) - shares[0], shares[0]]
    total = reduce(add, shares)
    return normalize([if_less(total, 1e-300, 1.0, share) for share in shares])


def _translate_private(model: PrivateModel, features: StepFeatures) -> GraphOutputs:
    columns = []
    for raw, column in zip(features.columns, model._columns.values(), strict=True):
        if isinstance(column, Range):
            columns.append(as_number(raw))
        else:
            spellings = list_spellings(column.codes)
            columns.append(map_categories(raw, spellings, partial(map, column.get_code)))
    terms = []
    for j, low, high, mean, _ in model._features:
        x = columns[j]
        if low < high:
            terms.append(fill(clip(x, low, high), mean))
        else:
            terms.append(equals(x, low) if low == high else if_missing(x, 1.0, 0.0))
    # A term with no effect keeps the sum valid if the noise has hidden all columns.
    terms = terms or [if_missing(columns[0], 0.0, 0.0)]
    coef = np.ravel(model.coef_).tolist()
    score = dot(terms, coef or [0.0]) + float(np.ravel(model.intercept_)[0])
    if isinstance(target := model._target, Range):
        return GraphOutputs([clip(score, target.low, target.high)])
    return _finish_linear(model, [score])


# -- trees ----------------------------------------------------------------------------------------


def _finish_trees(model: Any, scores: Sequence[Expression]) -> GraphOutputs:
    if isinstance(model, RandomForestRegressor):
        return GraphOutputs(
            [clip(scores[0], model._target_range.lowest, model._target_range.highest)]
        )
    if not is_classifier(model):
        return GraphOutputs([exp(scores[0]) if model._link == "log" else scores[0]])
    if len(model.classes_) == 1:
        probabilities = [scores[0] * 0.0 + 1.0]
    elif model._link == "logit":
        probabilities = softmax(_for_each_class(scores))
    else:
        votes = [clip(score, 0.0, 1.0) for score in scores]
        is_binary = len(votes) == 1
        probabilities = [constant(1.0) - votes[0], *votes] if is_binary else normalize(votes)
    return GraphOutputs(
        [argmax(probabilities)],
        labels=model.classes_,
        probabilities=probabilities,
        scores=scores if hasattr(model, "decision_function") else (),
    )


def _score_trees(model: TreeEstimator, features: StepFeatures) -> list[Expression]:
    """Add up the trees in the same order as `predict`, so that ties between classes stay ties."""
    if model._has_offset:
        raise CannotExportError(
            "it was fitted with an offset. For a rate, fit y / exposure with "
            "sample_weight=exposure instead"
        )
    ensemble = model._ensemble
    columns = _read_tree_features(model, features)
    trees = ensemble.trees
    used = np.union1d(trees.columns[trees.is_split], trees.columns[:1]).tolist()
    operands = tuple(columns[c] for c in used)
    nodes = _list_splits(ensemble, used)
    scores = [*map(constant, ensemble.baseline)]
    values = trees.values.reshape(len(nodes), -1)
    ends = [*trees.roots[1:, 0], len(nodes)]
    for (root, first_output), end in zip(trees.roots.tolist(), ends, strict=True):
        for output, leaves in enumerate(values[root:end].T.tolist(), first_output):
            own: Nodes = [split or v for split, v in zip(nodes[root:end], leaves, strict=True)]
            scores[output] += tree(operands, own)
    return scores


def _read_tree_features(model: TreeEstimator, features: StepFeatures) -> list[Expression]:
    """Return the binner's features: numbers as they are, and the bins of categorical ones."""
    numbers = []
    for j, feature in enumerate(features.columns):
        if (codes := model._categories._codes.get(j)) is None:
            numbers.append(as_number(feature))
        else:
            numbers.append(map_categories(feature, list_spellings(codes), partial(_encode, codes)))
    binner = model._ensemble.binner
    columns = []
    for c, j in enumerate(binner.columns.tolist()):
        edges = binner.edges[binner.starts[c] :][: binner.sizes[c] - 1]
        if binner.is_category[c]:
            bins = {category: b for b, category in enumerate(edges.tolist(), 1)}
            columns.append(lookup(numbers[j], bins, 0, 0))
        else:
            check_precision(numbers[j], edges[:-1])
            columns.append(numbers[j])
    return columns


def _encode(codes: dict[str, int], values: list[Any]) -> list[float]:
    return nan_if_negative(read_codes(values, codes, NO_CATEGORY, NO_CATEGORY))


def _list_splits(ensemble: Ensemble, used: Sequence[int]) -> list[SplitNode | None]:
    """Convert each node's set of bins to a test, or to None for a leaf.

    Children are numbered within their tree, and features by their position in ``used``.
    """
    binner = ensemble.binner
    trees = ensemble.trees
    bits = np.unpackbits(trees.words.astype("<u8").view(np.uint8), bitorder="little").view(np.bool_)
    children = (trees.children - trees.roots[trees.tree_of_node, 0]).tolist()
    positions = {column: position for position, column in enumerate(used)}
    splits: list[SplitNode | None] = [None] * len(children)
    for node in np.flatnonzero(trees.is_split).tolist():
        c = int(trees.columns[node])
        first = 64 * trees.rules[node]
        goes_left = bits[first : first + binner.sizes[c]]
        sides = [children[node], children[node] + 1]
        # We list the smaller set of categories, and put the lowest numbers on the left.
        if goes_left.mean() > 0.5 if binner.is_category[c] else not goes_left[1]:
            goes_left = ~goes_left
            sides = sides[::-1]
        test: float | tuple[int, ...] = math.inf
        if binner.is_category[c]:
            test = tuple(np.flatnonzero(goes_left).tolist())
        elif not goes_left[-1]:
            test = float(binner.edges[binner.starts[c] + np.count_nonzero(goes_left[1:]) - 1])
        splits[node] = SplitNode(positions[c], test, bool(goes_left[0]), *sides)
    return splits

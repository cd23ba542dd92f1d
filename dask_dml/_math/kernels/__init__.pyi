# The C++ sources document the kernels. Every array must be C-ordered and have exactly its dtype.

from collections.abc import Sequence
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.encoding.category_counts import CountArrays
from dask_dml._data.encoding.target_sums import Lines
from dask_dml._data.values.parse_text import Vocabulary
from dask_dml._data.values.texts import StringBuffers
from dask_dml._engine.solvers.linear_sums.dense_sums import GramPlan, LinearModel, Targets
from dask_dml._math.loss.compiled import CompiledLoss, TermArrays
from dask_dml._math.matrix.coded_rows import CodedRows, TableLayout
from dask_dml._math.matrix.csr_rows import CsrRows
from dask_dml._math.matrix.sampling import Subsample
from dask_dml._utils.typing import Array
from dask_dml.cluster._nearest_centers import AssignmentArrays
from dask_dml.cluster._seeding import Points
from dask_dml.ensemble._bagging import CellFormat, ForestRules, GrowForest
from dask_dml.ensemble._binning import BinLayout, Binner
from dask_dml.ensemble._block_state import BlockArrays, Partition
from dask_dml.ensemble._boosting_queries import BuildHistograms
from dask_dml.ensemble._gradients import (
    BlockTargets,
    BoostedBlock,
    BoostingSums,
    Derivatives,
    GradientStore,
    SplitSettings,
    UnroundedBlock,
)
from dask_dml.ensemble._grower import (
    FlatTrees,
    GrownTrees,
    Growth,
    NodeTable,
    Splits,
    TreeParameters,
)
from dask_dml.ensemble._local_growth import GrowTrees
from dask_dml.ensemble._predictor import MoveTable, TreeArrays
from dask_dml.ensemble._quantization import Integers, ScaleRule
from dask_dml.ensemble._shap import FeaturePaths
from dask_dml.ensemble._sparse_histograms import SparseHistograms
from dask_dml.ensemble._thresholds import BinSettings, Distribution
from dask_dml.linear_model._objective.local_steps import StepTotals, Visits
from dask_dml.linear_model._objective.sparse_steps import GainRule
from dask_dml.linear_model._objective.step_rule import StepRule

INSTRUCTION_SET: Literal["avx2", "baseline"]
SOURCE_DIGEST: int

def supports_avx2() -> bool: ...

# loss/losses.cpp

MAX_RAW_PREDICTION: int
SQUARED_LOSS: int
LOGISTIC_LOSS: int
MULTINOMIAL_LOSS: int
POISSON_LOSS: int
GAMMA_LOSS: int
TWEEDIE_LOSS: int
SQUARED_HINGE_LOSS: int
SQUARED_EPSILON_INSENSITIVE_LOSS: int
HUBER_LOSS: int

def evaluate_loss(
    loss: CompiledLoss, raw_prediction: Array, target: Array, terms: TermArrays
) -> None: ...

# matrix/moments.cpp

LANES: int
SUM: int
SUM_SQUARES: int
MINIMUM: int
MAXIMUM: int

def sum_standardized_squares(
    X: NDArray[np.floating], means: Array, precisions: Array, sums: Array
) -> None: ...
def add_columns(X: NDArray[np.floating], weight: Array, batch_rows: int, sums: Array) -> None: ...

# matrix/products.cpp

def add_product(left: Array, panels: Array, out: Array) -> None: ...
def center_and_mirror(upper: Array, half: Array, center: Array) -> None: ...

# matrix/sparse.cpp

def order_stored_values(X: CsrRows, order: NDArray[np.int64]) -> None: ...
def put_csr_scores(
    X: CsrRows, shift: Array, coef: Array, constant: Array, scores: Array
) -> None: ...
def add_csr_gradient(X: CsrRows, shift: Array, residuals: Array, gradient: Array) -> None: ...
def add_csr_gram(X: CsrRows, shift: Array, hessians: Array, gram: Array) -> None: ...
def count_leading_rows(X: CsrRows, count: NDArray[np.int64]) -> None: ...
def add_csr_moments(
    X: CsrRows, weight: Array, moments: Array, count: NDArray[np.int64]
) -> None: ...

# matrix/codes.cpp

NO_CATEGORY: int

def put_coded_scores(
    X: CodedRows, shift: Array, coef: Array, constant: Array, scores: Array
) -> None: ...
def add_coded_gradient(
    X: CodedRows, shift: Array, shifted_ones: Array, residuals: Array, gradient: Array
) -> None: ...
def add_coded_gram(
    X: CodedRows, layout: TableLayout, shift: Array, hessians: Array, table: Array
) -> None: ...
def count_codes(X: CodedRows, weight: Array, total: Array, count: NDArray[np.int64]) -> None: ...

# matrix/keys.cpp

def rank_columns(
    indices: NDArray[np.integer],
    n_columns: int,
    columns: NDArray[np.int64],
    positions: NDArray[np.integer],
) -> int: ...
def locate_in_union(
    left: NDArray[np.int64],
    right: NDArray[np.int64],
    left_positions: NDArray[np.int64],
    right_positions: NDArray[np.int64],
) -> int: ...
def add_statistics(
    positions: NDArray[np.int64],
    mean: Array,
    scatter: Array,
    lower: Array,
    upper: Array,
    weight: float,
    earlier_weight: float,
    has_earlier_rows: bool,
    total: Array,
) -> None: ...

# tables/

def hash_texts(texts: StringBuffers, keys: NDArray[np.uint64]) -> None: ...
def factorize_texts(
    texts: StringBuffers,
    is_null: NDArray[np.bool_],
    codes: NDArray[np.int32],
    distinct: StringBuffers,
) -> int: ...
def take_texts(texts: StringBuffers, indices: NDArray[np.int64], taken: StringBuffers) -> None: ...
def measure_texts(texts: StringBuffers, indices: NDArray[np.int64]) -> int: ...
def mark_parsable(
    texts: StringBuffers, known: Vocabulary, may_parse: NDArray[np.bool_]
) -> None: ...
def write_patterns(texts: StringBuffers, max_bytes: int, patterns: StringBuffers) -> None: ...
def describe_values(columns: Array, out: Array) -> None: ...
def pool_sets(columns: Lines, destinations: NDArray[np.int32], pooled: Lines) -> None: ...
def compute_set_moments(
    sums: Lines, powers: Array, folds: NDArray[np.int64], shift: float, moments: Array
) -> None: ...

N_EXTRA_SETS: int

def sort_categories(column: CountArrays, codes: NDArray[np.int32], room: CountArrays) -> None: ...
def merge_categories(left: CountArrays, right: CountArrays, room: CountArrays) -> int: ...
def keep_categories(
    all: CountArrays, is_kept: NDArray[np.bool_], n_columns: int, room: CountArrays
) -> int: ...
def count_rows(codes: NDArray[np.int32], counts: NDArray[np.int64]) -> None: ...
def add_to_hashes(
    codes: NDArray[np.int32], terms: NDArray[np.uint64], hashes: NDArray[np.uint64]
) -> None: ...

# linear/dense_sums.cpp

def add_dense_sums(
    X: NDArray[np.floating],
    targets: Targets,
    model: LinearModel,
    max_rows: int,
    first_subblock: int,
    plan: GramPlan,
    loss_sum: float,
    gradient: Array,
    grams: Array,
) -> float: ...

# linear/wide_sums.cpp

def add_wide_sums(
    X: NDArray[np.floating],
    targets: Targets,
    model: LinearModel,
    max_rows: int,
    loss_sum: float,
    gradient: Array,
) -> float: ...
def write_dense_scores(
    X: NDArray[np.floating], center: Array, theta: Array, max_rows: int, scores: Array
) -> None: ...
def add_dense_gradient(
    X: NDArray[np.floating], center: Array, residual: Array, max_rows: int, gradient: Array
) -> None: ...

# linear/steps.cpp

SGD_LOG: int
SGD_HINGE: int
SGD_SQUARED_HINGE: int
SGD_HUBER: int
SGD_INSENSITIVE: int
SGD_SQUARED_INSENSITIVE: int
CONSTANT_RATE: int
OPTIMAL_RATE: int
INVERSE_RATE: int
PASSIVE_RATE: int
PASSIVE_SQUARED_RATE: int

def run_steps(
    X: NDArray[np.floating] | CsrRows,
    visits: Visits,
    rule: StepRule,
    class_weight: Array,
    clock: float,
    pace: float,
    state: Array,
    totals: StepTotals,
) -> None: ...

# linear/gains.cpp

def weigh_change(
    rule: GainRule,
    weight: float,
    usage: NDArray[np.float32],
    before: Array,
    idle: Array,
    walked: Array,
) -> None: ...

# cluster/dense_assignment.cpp

NEAREST_TILE_ROWS: int

def assign_dense(
    X: NDArray[np.floating],
    weight: Array,
    origin: Array,
    centers: Array,
    out: AssignmentArrays,
) -> None: ...

# cluster/sparse_assignment.cpp

def choose_seeds(
    points: Points, weight: Array, trials: Array, swaps: Array, centers: NDArray[np.int64]
) -> None: ...
def assign_csr(
    X: CsrRows, weight: Array, shift: Array, centers: Array, out: AssignmentArrays
) -> None: ...

# recommendation/factors.cpp

def solve_factors(
    indptr: NDArray[np.int64],
    indices: NDArray[np.int64],
    weights: Array,
    targets: Array,
    other: NDArray[np.float32],
    diagonal: Array,
    mean_square: Array,
    factors: NDArray[np.float32],
    losses: Array,
) -> None: ...

# recommendation/ranking.cpp

def keep_best(
    tile: NDArray[np.float32],
    items: NDArray[np.int64],
    indptr: NDArray[np.int64],
    excluded: NDArray[np.int64],
    scores: NDArray[np.float32],
    best: NDArray[np.int64],
) -> None: ...

# trees/sampling.cpp

def rank_rows(rows: NDArray[np.uint64], offset: int) -> None: ...
def mark_sampled(subsample: Subsample, first: int, is_sampled: NDArray[np.bool_]) -> None: ...

# trees/gradients.cpp

TRAINING: int
VALIDATION: int
N_EXPONENTS: int

def draw_samples(store: GradientStore, subsample: Subsample | None) -> None: ...
def store_gradients(derivatives: Derivatives, start: int, store: GradientStore) -> None: ...
def compute_gradients(
    loss: CompiledLoss, raw_predictions: Array, targets: BlockTargets, store: GradientStore
) -> None: ...
def summarize_gradients(store: GradientStore) -> None: ...
def quantize_gradients(
    contributions: NDArray[np.int32], first: int, seed: int, scales: NDArray[Any]
) -> None: ...
def add_boosting_sums(total: BoostingSums, added: BoostingSums) -> None: ...
def count_exponents(derivatives: NDArray[np.float32], counts: NDArray[np.int64]) -> None: ...

# trees/partition.cpp

SPLIT_COLUMN: int
IN_BAG: int
OUT_OF_BAG: int

def init_sample_indices(is_drawn: NDArray[np.bool_], partition: Partition) -> None: ...
def add_leaf_values(
    partition: Partition,
    first_group: int,
    leaves: NDArray[np.int64],
    outputs: NDArray[np.int64],
    values: Array,
    raw_predictions: Array,
) -> None: ...

# trees/scales.cpp

def choose_scales(
    gradient_stats: Array,
    magnitudes: NDArray[np.int64],
    training_weight: float,
    rule: ScaleRule,
    scales: NDArray[Any],
) -> None: ...

# trees/open_blocks.cpp

HESSIANS: int

def build_level(
    request: BuildHistograms,
    blocks: Sequence[BlockArrays],
    n_done: Sequence[int],
    unrounded: Sequence[UnroundedBlock],
    layout: BinLayout,
    histograms: Integers | SparseHistograms,
    n_threads: int,
) -> None: ...
def finish_and_start_trees(
    blocks: Sequence[BoostedBlock],
    layout: BinLayout,
    n_done: Sequence[int],
    splits: Splits,
    last: GrownTrees,
    loss: CompiledLoss,
    subsample: Subsample | None,
    run_edges: Sequence[int],
    n_threads: int,
) -> None: ...
def partition_samples(
    blocks: Sequence[BlockArrays],
    layout: BinLayout,
    n_done: Sequence[int],
    splits: Splits,
    n_threads: int,
) -> None: ...
def build_histograms(
    blocks: Sequence[BlockArrays],
    layout: BinLayout,
    scales: NDArray[Any],
    nodes: NDArray[np.int64],
    histograms: Integers,
) -> None: ...

# trees/splits.cpp

CHILDREN_PER_BUILT_NODE: int

def find_best_splits(
    built: NDArray[np.int64],
    pool: Integers,
    first_slot: int,
    sparse: SparseHistograms | None,
    table: NodeTable,
    first_child: int,
    features: TreeParameters,
    settings: SplitSettings,
    scales: NDArray[Any],
    n_threads: int,
) -> None: ...

# trees/selection.cpp

def split_best_nodes(growth: Growth) -> None: ...
def bound_children(growth: Growth, parents: NDArray[np.int64]) -> None: ...
def flatten_trees(growth: Growth, shrinkage: float, flat: FlatTrees) -> None: ...
def find_min_gain(gains: Array) -> float: ...
def plant_roots(growth: Growth, paths: NDArray[np.uint64], max_value: float) -> None: ...

# trees/boosting.cpp

def grow_trees(
    query: GrowTrees, blocks: Sequence[BoostedBlock], is_quantized: bool, n_threads: int
) -> int: ...

# trees/bootstrap.cpp

def draw_bootstrap(rates: Array, first: int, seed: int, draws: NDArray[np.int32]) -> None: ...

# trees/sparse_histograms.cpp

N_REQUEST_COLUMNS: int

def reserve_cells(
    blocks: Sequence[BlockArrays],
    layout: BinLayout,
    cell_format: CellFormat,
    nodes: NDArray[np.int64],
    starts: NDArray[np.int64],
) -> None: ...
def build_sparse_histograms(
    blocks: Sequence[BlockArrays],
    weights_and_targets: Sequence[NDArray[np.int64]],
    layout: BinLayout,
    cell_format: CellFormat,
    nodes: NDArray[np.int64],
    cells: NDArray[np.int64],
    starts: NDArray[np.int64],
    n_threads: int,
) -> None: ...
def add_sparse_histograms(
    one: SparseHistograms,
    other: SparseHistograms,
    count_bits: int,
    cells: NDArray[np.int64],
    starts: NDArray[np.int64],
) -> None: ...

# trees/bagging.cpp

def request_nodes(growth: Growth, rules: ForestRules, request: NDArray[np.int64]) -> int: ...
def split_purest_nodes(
    growth: Growth, rules: ForestRules, histograms: SparseHistograms, n_threads: int
) -> bool: ...
def grow_forest(
    query: GrowForest,
    blocks: Sequence[BlockArrays],
    weights_and_targets: Sequence[NDArray[np.int64]],
    n_threads: int,
) -> None: ...

# trees/thresholds.cpp

UNSPLITTABLE: int

def count_distinct(column: Array, n_rows: int, values: Array, counts: NDArray[np.int64]) -> int: ...
def divide_distribution(
    feature: Distribution, settings: BinSettings, ends: NDArray[np.int64], thresholds: Array
) -> int: ...
def learn_thresholds(
    values: NDArray[Any],
    starts: NDArray[np.int64],
    settings: BinSettings,
    thresholds: Array,
    lengths: NDArray[np.int64],
) -> None: ...

# trees/bins.cpp

NARROW_BINS: int

def copy_columns(rows: NDArray[Any], first_column: int, columns: NDArray[Any]) -> None: ...
def map_to_bins(X: NDArray[Any], binner: Binner, bins: NDArray[np.uint8]) -> None: ...
def map_stored_values_to_bins(
    values: Array, features: NDArray[np.int64], binner: Binner, bins: NDArray[np.uint8]
) -> None: ...

# trees/predictions.cpp

MAX_SLOTS: int

def build_moves(trees: TreeArrays, bitset_ends: NDArray[np.int64], table: MoveTable) -> None: ...
def add_predictions(
    bins: NDArray[np.uint8],
    layout: BinLayout,
    trees: TreeArrays,
    table: MoveTable,
    raw_predictions: Array,
) -> None: ...

# trees/shapley.cpp

def trace_feature_paths(trees: TreeArrays, weights: Array, paths: FeaturePaths) -> None: ...
def add_shap_values(
    bins: NDArray[np.uint8],
    layout: BinLayout,
    trees: TreeArrays,
    paths: FeaturePaths,
    points: Array,
    shap_values: Array,
) -> None: ...

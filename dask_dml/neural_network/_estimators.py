"""`TorchClassifier` and `TorchRegressor`, which train any PyTorch module by local SGD."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import field, replace
from functools import cache, cached_property, partial
from typing import TYPE_CHECKING, Any, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray
from scipy.special import softmax
from sklearn.base import ClassifierMixin, RegressorMixin, is_classifier
from sklearn.exceptions import ConvergenceWarning
from sklearn.utils.validation import check_is_fitted

from dask_dml._call.runtime.supervision import supervised
from dask_dml._data.blocks.block_source import DaskSource, Source, merge_column_blocks
from dask_dml._data.blocks.shuffle.plan import USUAL_BLOCKS, ShufflePlan
from dask_dml._data.inputs.rows import Rows, open_rows
from dask_dml._engine.data_summary import DataSummary, DataSummaryQuery
from dask_dml._engine.sgd.local_sgd import DescentProgress, LocalSGD
from dask_dml._engine.sgd.schedule import BlockSchedule
from dask_dml._engine.sgd.shortfall import (
    MAX_EXCESS,
    extrapolate,
    falls_without_end,
    has_barely_begun,
)
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.param_validation import (
    Count,
    NotNegative,
    Positive,
    with_parameters,
    wrong_argument,
)
from dask_dml._utils.serialization import require
from dask_dml._utils.typing import Array
from dask_dml.core._custom import BlockFormat, check_sample_shape, map_rows, open_samples
from dask_dml.core._divergence import SMALL_LOSS, has_diverged
from dask_dml.core._estimator import Estimator, RunParameters, draw_seed
from dask_dml.core._run import Run
from dask_dml.core._scoring import score_predictions
from dask_dml.core._sgd import adapt_to_blocks, explain_schedule, plan_shuffle
from dask_dml.core._validation_set import (
    PIPELINE_RECIPE,
    reading_validation_set,
    warn_of_first_round,
)
from dask_dml.errors import DataError, DataWarning, FitError, IncompatibleError
from dask_dml.neural_network._criterion import Criterion
from dask_dml.neural_network._network import (
    Module,
    Network,
    Weights,
    get_weights,
    import_torch,
    single_threaded,
)
from dask_dml.neural_network._probe import Probe, probe
from dask_dml.neural_network._replica import (
    AddRecipeSlot,
    MeasureLoss,
    Recipe,
    Replica,
    TrainReplica,
)
from dask_dml.neural_network._solver import (
    NetworkSolver,
    NetworkState,
    WithValidationSet,
    make_divergence_error,
    replay_scheduler,
)

if TYPE_CHECKING:
    from dask_dml._math.matrix.operations import BlockMatrix

_ROUNDS_PER_EPOCH = 4  # There are more if there are many blocks, and fewer if the blocks are small.
_MIN_LOCAL_STEPS = 16  # An epoch is not divided into rounds of fewer steps.
_MAX_OUTER_MOMENTUM = 0.7
_DECAY_FRACTION = 0.3  # By default, the learning rate falls to zero during this part of the fit.
_DECAYED_FRACTION = 0.1  # A schedule that ends below this is checked for having ended too soon.
# A fit of more floating-point operations than this takes seconds, and is worth several workers.
_COSTLY_FLOPS = 3e10
# A step takes as long as this many operations, plus this many for each trainable parameter.
_STEP_FLOPS = 3e6
_UPDATE_FLOPS = 50.0
# Replicas get less far side by side than in turn, which shows if the fit has few steps. By default
# there are at least two, and more only if each then takes this many steps in all.
_MIN_REPLICA_STEPS = 1_000
# Blocks of unequal size get a warning if they slow the largest one by more than this factor.
_MAX_SLOWDOWN = 2.0


class _InitialModule(NamedTuple):
    """The module that a fit starts from."""

    network: Network
    module: Module
    probe: Probe


@with_parameters
class _TorchEstimator(RunParameters, Estimator):
    """Base class of the estimators that train a PyTorch module.

    Parameters
    ----------
    make_module : callable
        Returns a new `torch.nn.Module` on the CPU. The module gets batches of samples in their
        original shape, as floats. If X holds integers and the module has an embedding layer, it
        gets them as int64. Parameters with ``requires_grad=False`` are sent to each worker only
        once. Layers with only such parameters stay in evaluation mode, with all their parts.
    epochs : int
        The number of passes over the data.
    batch_size : int
        The number of samples in each step of a replica.
    learning_rate : float
        The learning rate of AdamW, as you would choose it for a single process. It is multiplied by
        the square root of the number of replicas.
    lr_scheduler : callable, optional
        Takes an optimizer and returns a PyTorch scheduler, which is stepped after each epoch.
        ``ReduceLROnPlateau`` gets the validation loss, or else the training loss. By default, the
        rate is constant and then falls to zero during the last 30 % of the fit, so that its mean
        is `learning_rate`.
    criterion : torch.nn.Module, its class, or callable, optional
        The loss, called as ``criterion(outputs, targets)``. It returns the loss of each sample, or
        their mean or sum if there is no `sample_weight`. A regressor's outputs and targets have the
        shape of y. A classifier's targets are int64 class indices, or floats for a single logit.
    weight_decay : float
        AdamW's weight decay.
    early_stopping : bool
        Whether to stop when the validation loss no longer falls, and keep the best epoch's weights.
    validation_fraction : float
        The fraction of the samples that early stopping sets aside, unless `fit` is given `X_val`.
    n_iter_no_change : int
        The number of epochs without a lower validation loss after which early stopping stops.
    warm_start : bool
        Whether to start from the weights of the previous fit. The optimizer and the learning rate
        start afresh, and `make_module` decides which parameters are frozen.
    shuffle : bool
        Whether to first shuffle the samples into equal blocks. Turn this off to save the time if
        they are stored in random order. Federated data is never shuffled. Each block's mini-batches
        are drawn at random in any case.
    max_replicas : int, optional
        The maximum number of blocks that train at the same time, each on a replica of the module.
        More replicas keep more workers busy, but may need more epochs. The default is 2 for a fit
        of fewer than 4,000 steps, 4 for fewer than 8,000, and otherwise 8. The result does not
        depend on the number of workers.
    random_state : int, RandomState or None
        Seed for the initial weights, shuffling and dropout. Results are reproducible even if this
        is None.

    Attributes
    ----------
    module_ : torch.nn.Module
        The trained module, in evaluation mode.
    loss_ : float
        The mean loss of `module_` on the training samples.
    sample_shape_ : tuple of int
    n_iter_ : int
        The number of epochs.
    """

    make_module: Callable[[], Any] = field(kw_only=False)
    epochs: Count = 10
    batch_size: Count = 32
    learning_rate: Positive = 1e-3
    lr_scheduler: Callable[[Any], Any] | None = None
    criterion: Any = None
    weight_decay: NotNegative = 0.0
    early_stopping: bool = False
    validation_fraction: Positive = 0.1
    n_iter_no_change: Count = 3
    warm_start: bool = False
    shuffle: bool = True
    max_replicas: Count | None = None
    random_state: Any = None

    _fitted_numbers = ("n_iter", "n_passes", "loss")
    _is_placed_by_size = False  # The module decides how much work a byte is; see `_is_costly`.

    def fit(
        self,
        X: Any,
        y: Any = None,
        sample_weight: Any = None,
        *,
        X_val: Any = None,
        y_val: Any = None,
    ) -> Self:
        """Train the module.

        Parameters
        ----------
        X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
            Samples of any shape, such as (n, p) or (n, channels, height, width).
        y : array-like, dask array or Series of shape (n,)
            The targets; for a regressor also of shape (n, T). Omit them for a dataset.
        sample_weight : array-like, dask array or Series of shape (n,), optional
        X_val, y_val : like X and y, optional
            A validation set, whose loss after each epoch is recorded in `history_`. If it is lazy,
            it stays on the workers.

        Warns
        -----
        ConvergenceWarning
            If the loss ends a little above its start, or `lr_scheduler` has ended training early.
        DataWarning
            If the blocks differ, and their rows are not shuffled.

        Raises
        ------
        IncompatibleError
            If the module does not accept the samples, or its outputs do not match the targets or
            the criterion.
        DataError
            If the validation set has other features or classes than the training set.
        FitError
            If training diverges.
        """
        self._check_arguments()
        rows, form = self._open_samples(X, y, sample_weight)
        if X_val is None and y_val is not None:
            raise IncompatibleError("y_val is given without X_val: pass both, or neither")
        seed = draw_seed(self.random_state)
        has_integers = _holds_integers(X if rows.dataset is None else rows.dataset.X)
        # The module is built once, as soon as the opened source reveals the shape of a sample.
        build_initial = cache(partial(self._build_initial, has_integers=has_integers, seed=seed))

        def get_initial(source: Source) -> _InitialModule:
            return build_initial(form.shape or (len(source.feature_names),))

        with (
            single_threaded(),
            self._open_run(
                rows,
                # Small data is trained on in this process, unless the network is costly.
                may_fetch=lambda source: not self._is_costly(source, get_initial(source)),
                plan_shuffle=lambda source: self._plan_shuffle(source, get_initial(source), seed),
                inputs={"X_val": X_val, "y_val": y_val, "the form of X": [form, has_integers]},
            ) as run,
        ):
            initial = get_initial(run.source)
            summary = run.summarize(DataSummaryQuery(self._target_kind, run.source.feature_names))
            recipe = self._make_recipe(initial, summary.total)
            schedule = self._make_schedule(
                run, summary.total, seed, has_validation_set=X_val is not None
            )
            solver = self._make_solver(
                recipe, schedule, initial, has_validation_set=X_val is not None
            )
            validating_run = self._add_validation(
                run, X_val, y_val, training=rows, recipe=recipe, summary=summary.total
            )
            run.executor.derive(AddRecipeSlot())
            measure_loss = partial(_measure_training_loss, run, recipe, schedule)
            initial_vector = solver.descent.query.state.ravel()
            # This also sends the recipe to the workers, so that no round has to.
            first_loss = measure_loss(initial_vector)
            spec = run.describe("local SGD with AdamW", why=explain_schedule(run, schedule))
            state, passes = validating_run.train(solver, spec, summary)
            loss = measure_loss(state.vector)
            warning = self._diagnose(solver, state, measure_loss, first_loss=first_loss, loss=loss)
        Replica(initial.module).load(state.vector)
        self.module_ = initial.module
        self.loss_ = loss
        self.n_iter_ = state.n_iter
        self.n_passes_ = passes + 2.0  # The loss was measured before and after training.
        self.sample_shape_ = initial.network.shape
        self._takes_ids = initial.network.takes_ids
        self._target_shape = (len(summary.total.targets),) if summary.total.targets else ()
        if recipe.criterion.classes is not None:
            self.classes_ = recipe.criterion.classes
        if warning:
            warn_at_call_site(warning, ConvergenceWarning)
        if (
            state.best_parameters is not None
            and np.argmin(state.validation_losses) == 0
            and state.n_iter > 1
        ):
            warn_of_first_round(self, has_given_set=X_val is not None)
        return self

    def _diagnose(
        self,
        solver: NetworkSolver,
        state: NetworkState,
        measure_loss: Callable[[Array], float],
        first_loss: float,
        loss: float,
    ) -> str:
        """Return the message of a `ConvergenceWarning` or "". Raises if the fit has failed."""
        if not math.isfinite(loss):
            raise make_divergence_error(state.n_iter)
        start = solver.descent.query.state.ravel()

        def measure_all(points: Iterable[Array]) -> Array:
            return np.array([measure_loss(point) for point in points])

        if loss < 0.0 and falls_without_end(measure_all, start, state.vector - start):
            raise IncompatibleError(
                f"criterion has no lower bound: it is {loss:.4g}, and keeps falling in the "
                "direction that training took. Check its sign"
            )
        change = f"{type(self).__name__}'s loss went from {first_loss:.4g} to {loss:.4g}"
        if loss > first_loss + MAX_EXCESS * abs(first_loss):
            message = f"{change}: lower learning_rate, or standardize X and y"
            if has_diverged(loss, first_loss, floor=SMALL_LOSS):
                raise FitError(f"training has diverged. {message}")
            return message
        last_rate = solver.get_learning_rate(state)
        if last_rate < _DECAYED_FRACTION * self.learning_rate:
            # Has the scheduler ended training too soon? Try a point further in the same direction.
            further_loss = measure_loss(extrapolate(start, state.vector))
            if has_barely_begun(first_loss, loss, further_loss, tol=MAX_EXCESS * abs(loss)):
                return (
                    f"{change} and is still falling steeply, but lr_scheduler has reduced the rate "
                    f"to {last_rate:.2g}: let it decay more slowly, or raise learning_rate"
                )
        return ""

    @property
    def _is_warm(self) -> bool:
        return self.warm_start and hasattr(self, "module_")

    def _open_samples(
        self, X: object, y: object, sample_weight: object
    ) -> tuple[Rows, BlockFormat]:
        rows, form = open_samples(self, X, y, sample_weight)
        if self._is_warm:
            check_sample_shape(self, form)
            self._open_rows(rows.X)  # compares the names of the features
        # float32 holds 8-bit and 16-bit integers exactly, in half the memory of float64.
        X = rows.X
        if isinstance(X, np.ndarray) and X.dtype.itemsize <= 2 and _holds_integers(X):
            rows = replace(rows, X=X.astype(np.float32))
        return rows, form

    def _build_initial(
        self, shape: tuple[int, ...], has_integers: bool, seed: int
    ) -> _InitialModule:
        """Build and probe the module to train. With a warm start, it has the previous weights."""
        if self._is_warm:
            self._feature_schema.check_width(math.prod(shape))
            has_integers = self._takes_ids
        network = Network(self.make_module, shape)
        module = network.build(get_weights(self.module_) if self._is_warm else None, seed)
        network = network.adapt_to(module, has_integers, seed)
        return _InitialModule(network, module, probe(network, module))

    def _is_costly(self, source: Source, initial: _InitialModule) -> bool:
        """Whether training takes long enough to be worth several workers.

        We count operations instead of timing them, because the answer affects the fitted model.
        """
        step_flops = _STEP_FLOPS + _UPDATE_FLOPS * initial.probe.n_trainable
        # The backward pass takes twice as long as the forward pass.
        row_flops = 3.0 * initial.probe.sample_flops + step_flops / self.batch_size
        return self.epochs * sum(source.row_chunks) * row_flops > _COSTLY_FLOPS

    def _plan_shuffle(
        self, source: Source, initial: _InitialModule, seed: int
    ) -> ShufflePlan | None:
        """Plan how to shuffle the rows into new blocks, or return None to keep the blocks."""
        if not self.shuffle:
            return None
        n_rows = sum(source.row_chunks)
        n_replicas = self._count_replicas(n_rows)
        # Small data may come as one block, which only one worker could train on.
        min_batch_rows = max(self.batch_size, 2)  # `TrainReplica` skips a single row.
        has_batch_per_replica = n_rows >= n_replicas * min_batch_rows
        must_split = self._is_costly(source, initial) and has_batch_per_replica
        return plan_shuffle(
            source,
            seed,
            n_usual=max(n_replicas, 2),
            min_blocks=n_replicas if must_split else 1,
        )

    def _count_replicas(self, n_rows: int) -> int:
        """Return how many copies of the network train in parallel.

        The default is the largest of 2, 4 and `USUAL_BLOCKS` that leaves each copy enough steps.
        """
        if self.max_replicas is not None:
            return int(self.max_replicas)
        n_steps = self.epochs * n_rows / self.batch_size
        affordable = [n for n in (4, USUAL_BLOCKS) if n * _MIN_REPLICA_STEPS <= n_steps]
        return max(affordable, default=2)

    def _make_recipe(self, initial: _InitialModule, summary: DataSummary) -> Recipe:
        if max(summary.row_chunks) < 2:
            raise DataError("X has only 1 sample in each block: pass more rows, or larger chunks")
        return Recipe(
            network=initial.network,
            weights=get_weights(initial.module),
            criterion=self._make_criterion(initial.probe, summary),
            weight_decay=float(self.weight_decay),
            mean_weight=summary.weight / summary.n_rows,
        )

    def _make_criterion(self, probed: Probe, summary: DataSummary) -> Criterion:
        """Check that the module's outputs suit the targets, and return the loss between them."""
        raise NotImplementedError

    def _make_schedule(
        self, run: Run, summary: DataSummary, seed: int, has_validation_set: bool
    ) -> BlockSchedule:
        """Plan which blocks train in each round, and warn if their sizes are very unequal."""
        holds_out = self.early_stopping and not has_validation_set
        if holds_out and (1.0 - self.validation_fraction) * max(summary.row_chunks) < 2:
            raise DataError(
                f"validation_fraction={self.validation_fraction} leaves too few of "
                f"{summary.n_rows} rows to train on: lower it, or pass more rows"
            )
        schedule = BlockSchedule(
            row_chunks=summary.row_chunks,
            batch_size=int(self.batch_size),
            seed=seed,
            max_replicas=int(self.max_replicas or USUAL_BLOCKS),
            validation_fraction=float(self.validation_fraction) if holds_out else 0.0,
        )
        schedule = adapt_to_blocks(run, summary, schedule)
        # With fewer replicas, more blocks take turns. We allow that only if the blocks are alike,
        # since they would otherwise undo each other's work.
        if schedule.are_blocks_alike:
            schedule = self._limit_round_size(schedule, summary)

        max_rows_at_full_rate = max(schedule.max_full_rows, float(schedule.batch_size))
        slowdown = max(summary.row_chunks) / max_rows_at_full_rate
        if slowdown > _MAX_SLOWDOWN:
            warn_at_call_site(
                f"{type(self).__name__}: the blocks are so unequal in size that the largest must "
                f"learn {slowdown:.0f} times more slowly, or its rows would count for too much. "
                "Use shuffle=True or equal chunks, or raise epochs",
                DataWarning,
            )
        return schedule

    def _limit_round_size(self, schedule: BlockSchedule, summary: DataSummary) -> BlockSchedule:
        """Limit the replicas and the steps of a round, aiming at `_ROUNDS_PER_EPOCH` rounds."""
        n_replicas = self._count_replicas(summary.n_rows)
        n_blocks = int(np.count_nonzero(summary.row_chunks))
        steps_per_replica = schedule.n_steps / min(n_replicas, n_blocks)
        local_steps = math.ceil(max(steps_per_replica / _ROUNDS_PER_EPOCH, _MIN_LOCAL_STEPS))
        return replace(schedule, max_replicas=n_replicas, max_local_steps=local_steps)

    def _make_solver(
        self,
        recipe: Recipe,
        schedule: BlockSchedule,
        initial: _InitialModule,
        has_validation_set: bool,
    ) -> NetworkSolver:
        replica = Replica(initial.module)
        vector = replica.flatten()
        end_of_fit = 1.0 + self.epochs * schedule.n_steps  # Steps are counted from 1.
        decay_interval = (1.0 - _DECAY_FRACTION) * end_of_fit, end_of_fit
        query = TrainReplica(
            schedule=schedule,
            state=vector[None, None],
            recipe=recipe,
            embeddings=tuple((span, len(table)) for table, span in replica.locate_embeddings()),
            decay=decay_interval if self.lr_scheduler is None else None,
        )
        momentum = _choose_outer_momentum(initial.probe, vector, n_replicas=len(schedule.groups[0]))
        eta = float(self.learning_rate)
        if query.decay is not None and not self.early_stopping:
            # Keep the mean rate at `learning_rate`. Early stopping seldom reaches the decay.
            eta /= 1.0 - _DECAY_FRACTION / 2.0
        # With this `tol`, every epoch counts as progress. Early stopping is up to `NetworkSolver`.
        progress = DescentProgress(tol=-math.inf, max_iter=int(self.epochs), eta=eta)
        return NetworkSolver(
            descent=LocalSGD(query=query, progress=progress, outer_momentum=momentum),
            lr_scheduler=self.lr_scheduler,
            has_validation=has_validation_set or self.early_stopping,
            patience=self.n_iter_no_change if self.early_stopping else math.inf,
        )

    def _add_validation(
        self, run: Run, X: object, y: object, training: Rows, recipe: Recipe, summary: DataSummary
    ) -> Run:
        """Return a run that can also measure the loss on the validation set X, if there is one."""
        if X is None:
            return run
        source = self._open_validation_set(run, X, y, training, recipe)
        executor = run.open_validation(source)
        query = DataSummaryQuery(self._target_kind, source.feature_names)
        with reading_validation_set():
            validation_summary = executor.run_round(query).total
        if recipe.criterion.classes is not None:
            recipe.criterion.check_labels(validation_summary.classes, "y_val", known_from="y")
        elif len(validation_summary.split_targets()) != len(summary.split_targets()):
            raise DataError(
                f"y_val has {len(validation_summary.split_targets())} columns, but y has "
                f"{len(summary.split_targets())}: pass the same targets"
            )
        executor.derive(AddRecipeSlot())
        return replace(run, executor=WithValidationSet(run.executor, executor))

    def _open_validation_set(
        self, run: Run, X: object, y: object, training: Rows, recipe: Recipe
    ) -> Source:
        """Open X_val and y_val, and check that they have the columns of the training set."""
        if isinstance(X, tuple):
            raise IncompatibleError("X_val is a tuple: pass the samples as X_val, and y_val apart")
        with reading_validation_set():
            rows, form = open_samples(self, X, y)
        rows.require_poolable("X_val")
        if rows.y is None:
            raise IncompatibleError("X_val is given without y_val: pass both, or neither")
        with reading_validation_set():
            source = run.load_validation(rows.source(self))
            if isinstance(source, DaskSource) and source.columns.n_parts > 1:
                source = merge_column_blocks(source, is_recut=False)
        shape = form.shape or (len(source.feature_names),)
        has_other_names = None not in (rows.names, training.names) and rows.names != training.names
        if shape != recipe.network.shape or has_other_names:
            raise DataError(
                f"the features of X_val are {rows.names or shape}, but those of X are "
                f"{training.names or recipe.network.shape}: prepare both alike. "
                f"{PIPELINE_RECIPE}"
            )
        target_names = list(getattr(rows.y, "columns", ()))
        expected_names = list(getattr(training.y, "columns", ()))
        if target_names and expected_names and target_names != expected_names:
            raise DataError(
                f"y_val has the columns {target_names}, but y has {expected_names}: pass the same"
            )
        return source

    @supervised
    def score(self, X: Any, y: Any = None, sample_weight: Any = None) -> float:
        """Return the accuracy of a classifier, or the R2 of a regressor; see `fit`."""
        rows = open_rows(X, y, sample_weight)
        y, weight = rows.target_and_weight(self)
        return score_predictions(self, y, self.predict(X), weight)

    def _map_outputs(self, finish: Callable[[Array], NDArray[Any]], X: object) -> Any:
        """Apply ``finish`` to the module's outputs for each block, lazily if X is lazy."""
        check_is_fitted(self)
        width = len(self.classes_) if is_classifier(self) else math.prod(self._target_shape)
        predict = _BlockPredictor(self._network, get_weights(self.module_), finish)
        return map_rows(self, predict, X, meta=finish(np.zeros((1, width))))

    @property
    def _network(self) -> Network:
        return Network(self.make_module, self.sample_shape_, self._takes_ids)

    @property
    def _max_iter(self) -> int:
        return int(self.epochs)

    def _check_arguments(self) -> None:
        super()._check_arguments()
        if not callable(self.make_module) or isinstance(self.make_module, import_torch().nn.Module):
            expected = "a function that returns a new module, such as lambda: nn.Linear(4, 2)"
            raise wrong_argument(self, "make_module", expected, TypeError)
        if not (self.criterion is None or callable(self.criterion)):
            expected = "a loss such as nn.L1Loss(), a function of (outputs, targets), or None"
            raise wrong_argument(self, "criterion", expected, TypeError)
        if self.validation_fraction >= 1.0:
            raise wrong_argument(self, "validation_fraction", "a number between 0 and 1")
        if self.lr_scheduler is not None:
            # A trial run reports a faulty scheduler before any data is read.
            replay_scheduler(self.lr_scheduler, self.learning_rate, losses=(), epochs=self.epochs)

    def _state(self) -> dict[str, Any]:
        content = import_torch("safetensors.numpy").save(get_weights(self.module_))
        return super()._state() | {
            "safetensors": np.frombuffer(content, np.uint8),
            "sample_shape": self.sample_shape_,
            "target_shape": self._target_shape,
            "takes_ids": self._takes_ids,
        }

    def _restore(self, state: dict[str, Any]) -> None:
        super()._restore(state)
        self.sample_shape_ = tuple(state["sample_shape"])
        self._target_shape = tuple(state["target_shape"])
        require(np.prod(self.sample_shape_) == self.n_features_in_, "sample_shape")
        try:
            weights = import_torch("safetensors.numpy").load(state["safetensors"].tobytes())
        except import_torch("safetensors").SafetensorError as error:
            raise ValueError(str(error)) from error
        self.module_ = Network(self.make_module, self.sample_shape_).build(weights)
        self._takes_ids = bool(state["takes_ids"])


def _choose_outer_momentum(probed: Probe, vector: NDArray[Any], n_replicas: int) -> NDArray[Any]:
    """Return the momentum between rounds, for each entry of a replica's ``vector``."""
    # The average of R replicas should move R times as far as one. A higher learning rate gives
    # a factor of sqrt(R), and momentum m gives another of 1 / (1 - m). Buffers, such as running
    # means, come last in the vector and get no momentum.
    needed_momentum = 1.0 - 1.0 / math.sqrt(n_replicas)
    momentum = np.zeros_like(vector)
    momentum[: probed.n_trainable] = min(needed_momentum, _MAX_OUTER_MOMENTUM)
    return momentum


def _measure_training_loss(
    run: Run, recipe: Recipe, schedule: BlockSchedule, vector: Array
) -> float:
    return run.run_query(MeasureLoss(recipe, vector, schedule, "training")).mean


def _holds_integers(X: Any) -> bool:
    dtypes = X.dtypes if hasattr(X, "iloc") and X.ndim == 2 else [getattr(X, "dtype", None)]
    return all(getattr(dtype, "kind", "") in ("i", "u") for dtype in dtypes)


class _BlockPredictor:
    """Predicts blocks. It holds plain weights, so that refitting does not change lazy results."""

    def __init__(
        self, network: Network, weights: Weights, finish: Callable[[Array], NDArray[Any]]
    ) -> None:
        self._network = network
        self._weights = weights
        self._finish = finish

    def __reduce__(self) -> tuple[Any, ...]:
        return _BlockPredictor, (self._network, self._weights, self._finish)

    @cached_property
    def _module(self) -> Module:
        return self._network.build(self._weights)

    def __call__(self, X: BlockMatrix) -> NDArray[Any]:
        outputs = self._network.predict(self._module, X)
        if not np.isfinite(outputs).all():
            raise DataError("the module's outputs are NaN or infinite: scale X as in training")
        return self._finish(outputs)


@with_parameters
class TorchClassifier(ClassifierMixin, _TorchEstimator):
    """Trains a PyTorch module as a classifier, by default on the cross-entropy.

    The module returns one logit for each class, in the order of `classes_`. For two classes, it may
    instead return the logit of the second. A module that ends in a sigmoid or softmax is refused.

    Attributes
    ----------
    classes_ : ndarray of shape (n_classes,)

    Notes
    -----
    In each round, a few blocks train a replica of the module on their own rows, and the updates are
    averaged with momentum (Douillard et al. 2023, "DiLoCo"). Only CPUs are supported.

    Examples
    --------
    >>> import numpy as np
    >>> from dask_dml.neural_network import TorchClassifier
    >>> from torch import nn
    >>> images = np.random.default_rng(0).random((1_000, 1, 4, 4), np.float32)
    >>> labels = np.where(images[:, 0, 0, 0] > 0.5, "bright", "dark")
    >>> def make_module():
    ...     return nn.Sequential(nn.Flatten(), nn.Linear(16, 2))
    >>> model = TorchClassifier(make_module, learning_rate=0.05).fit(images, labels)
    >>> model.score(images, labels) > 0.9
    True
    """

    score = _TorchEstimator.score

    def predict(self, X: Any) -> Any:
        """Return the most probable class of each sample, shape (n,); lazy if X is lazy."""
        check_is_fitted(self)
        return self._map_outputs(partial(_predict_labels, self.classes_), X)

    def predict_proba(self, X: Any) -> Any:
        """Return the class probabilities, float64 of shape (n, n_classes); lazy if X is lazy."""
        return self._map_outputs(_compute_probabilities, X)

    def _make_criterion(self, probed: Probe, summary: DataSummary) -> Criterion:
        classes = self.classes_ if self._is_warm else summary.classes
        criterion = Criterion.from_argument(self.criterion, classes)
        criterion.check_labels(summary.classes, "y", known_from="the fit that warm_start continues")
        criterion.check_logits(probed.ending)
        n_classes = len(classes)
        n_outputs = probed.n_outputs
        if n_classes < 2:
            raise DataError(f"y has only one class, {summary.classes.tolist()}: pass two or more")
        is_binary_logit = n_outputs == 1 and n_classes == 2
        if n_outputs != n_classes and not is_binary_logit:
            raise IncompatibleError(
                f"the module returns {n_outputs} outputs for each sample, but y has {n_classes} "
                f"classes: give its last layer {n_classes} outputs"
            )
        return criterion


def _compute_probabilities(logits: Array) -> Array:
    if logits.shape[1] == 1:  # A single logit is relative to the first class.
        logits = np.hstack([np.zeros_like(logits), logits])
    return np.asarray(softmax(logits, axis=1))


def _predict_labels(classes: NDArray[Any], logits: NDArray[Any]) -> NDArray[Any]:
    return np.asarray(classes[_compute_probabilities(logits).argmax(axis=1)])


@with_parameters
class TorchRegressor(RegressorMixin, _TorchEstimator):
    """Trains a PyTorch module as a regressor, by default on the squared error.

    The module returns one output for each target. As in plain PyTorch, training works best if X and
    y are standardized. See `TorchClassifier` for the method.

    Examples
    --------
    >>> import numpy as np
    >>> from dask_dml.neural_network import TorchRegressor
    >>> from torch import nn
    >>> X = np.random.default_rng(0).normal(size=(1_000, 2))
    >>> model = TorchRegressor(lambda: nn.Linear(2, 1), learning_rate=0.05).fit(X, X @ [2.0, -1.0])
    >>> model.predict([[1.0, 1.0]]).round(1)
    array([1.])
    """

    _is_multi_output = True

    score = _TorchEstimator.score

    def predict(self, X: Any) -> Any:
        """Return the predictions, float64 of shape (n,) or (n, T) like y; lazy if X is lazy."""
        check_is_fitted(self)
        return self._map_outputs(partial(_reshape_rows, self._target_shape), X)

    def _make_criterion(self, probed: Probe, summary: DataSummary) -> Criterion:
        n_outputs = probed.n_outputs
        n_targets = len(summary.targets) or 1  # `targets` is empty if y is 1-D.
        if n_outputs != n_targets:
            raise IncompatibleError(
                f"the module returns {n_outputs} outputs for each sample, but y has {n_targets} "
                f"columns: give its last layer {n_targets} outputs"
            )
        return Criterion.from_argument(self.criterion, classes=None)


def _reshape_rows(shape: tuple[int, ...], outputs: NDArray[Any]) -> NDArray[Any]:
    return outputs.reshape(len(outputs), *shape)

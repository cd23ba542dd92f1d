"""What all estimators that train by local SGD do about blocks that are not alike.

The average of the blocks' results is only good if each block is a fair sample of the rows. So the
rows are shuffled into equal blocks. Where that is not allowed, the blocks are compared, and if they
differ, the fit warns and by default averages more often.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from dask_dml._data.blocks.block_source import Source
from dask_dml._data.blocks.parties.access import MIN_GROUP_ROWS
from dask_dml._data.blocks.shuffle.plan import (
    USUAL_BLOCKS,
    ShufflePlan,
    count_shuffled_blocks,
)
from dask_dml._engine.data_summary import DataSummary
from dask_dml._engine.sgd.block_differences import CompareBlocks, list_differences
from dask_dml._engine.sgd.schedule import BlockSchedule
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml.core._run import Run
from dask_dml.errors import DataWarning

# Blocks that differ take at most this many steps in a round, before they drift too far apart.
_FEW_STEPS = 20


def plan_shuffle(
    source: Source, seed: int, n_usual: int = USUAL_BLOCKS, min_blocks: int = 1
) -> ShufflePlan | None:
    """Return how to shuffle a source, or None if it is one block or its rows may not move."""
    n_blocks = max(count_shuffled_blocks(source, n_usual), min_blocks)
    is_one_block = n_blocks == 1 and np.count_nonzero(source.row_chunks) == 1
    if is_one_block or source.columns.is_owned:
        return None
    return ShufflePlan(sum(source.row_chunks), n_blocks, seed)


def adapt_to_blocks(
    run: Run, summary: DataSummary, schedule: BlockSchedule, local_steps: int | None = None
) -> BlockSchedule:
    """Warn if the blocks differ, and return a schedule that suits them.

    ``local_steps`` is the user's choice of `BlockSchedule.max_local_steps`, if there is one.
    """
    if run.source.columns.is_owned:
        # A step on one row is a multiple of that row. With the hinge loss, most rows take no step,
        # so even a part of ten rows often shows a single one.
        schedule = replace(schedule, min_part_rows=MIN_GROUP_ROWS, starts_with_short_parts=False)
    if local_steps is not None:
        schedule = replace(schedule, max_local_steps=local_steps)
    if run.is_shuffled or np.count_nonzero(summary.row_chunks) == 1:
        return schedule
    scatter = run.run_query(CompareBlocks.from_summary(summary))
    differences = list_differences(summary, scatter, run.source.feature_names)
    if not differences:
        return schedule
    if run.source.columns.is_owned:
        remedy = (
            "Rows cannot be shuffled between parties, so prefer an exact model, such as "
            "LogisticRegression or Ridge"
        )
    else:
        remedy = "Call fit with shuffle=True, or store the rows in random order"
    warn_at_call_site(
        f"{run.history.estimator}: the blocks differ in {' and '.join(differences)}, as if the "
        f"rows were sorted, so the average of their SGD steps may be far from the best model. "
        + remedy,
        DataWarning,
    )
    few_steps = max(_FEW_STEPS, schedule.min_local_steps)
    return replace(schedule, max_local_steps=local_steps or few_steps, are_blocks_alike=False)


def explain_schedule(run: Run, schedule: BlockSchedule) -> str:
    """Say what was done about the order of the rows, for ``history_``."""
    if run.is_shuffled:
        n_blocks = len(schedule.row_chunks)
        into = "one block" if n_blocks == 1 else f"{n_blocks} equal blocks"
        return f"the rows were shuffled into {into}"
    if schedule.are_blocks_alike:
        return ""
    return f"the blocks differ, so they take at most {schedule.max_local_steps:g} steps at a time"

"""What the key and the annotations of a task say about it.

Task keys have the form ("dml-NAME-RUN", numbers ...). For a task that evaluates blocks, the numbers
are its round, shard and attempt. With vertical partitioning, an attempt consists of several tasks,
which are distinguished by two more numbers.
"""

from __future__ import annotations

import re
from collections.abc import Hashable, Sequence
from typing import Any, Protocol

from dask.typing import Key

KEY_PREFIX = "dml-"
# The annotation that a supervised scope gives to its tasks.
SUPERVISED = "dml-supervised"
# Kinds of tasks that load, upload or move a block. One for several blocks is named for the first.
_BLOCK_TASKS = ("dml-load", "dml-send", "dml-cut", "dml-move")
# The name of a task that fits one candidate of a search.
SEARCH_FIT = "search-fit"
# A run's identifier has 12 digits, unlike the tokens in the names of our data chunks.
_FIT_TASK = re.compile(rf"{KEY_PREFIX}.+-[0-9a-f]{{12}}\b|{SEARCH_FIT}-")


class AnnotatedTask(Protocol):
    """The record of a task on the scheduler, or on a worker."""

    key: Key
    annotations: dict[str, Any] | None


def is_dml_key(key: Hashable) -> bool:
    """Whether a Dask key starts with "dml-", like those of this package's tasks and data chunks."""
    return isinstance(key, tuple) and isinstance(key[0], str) and key[0].startswith(KEY_PREFIX)


def is_fit_task(key: Hashable) -> bool:
    """Whether a task is a part of a fit's run, or a whole fit of a search."""
    return isinstance(key, tuple) and _FIT_TASK.match(str(key[0])) is not None


def is_supervised(task: AnnotatedTask) -> bool:
    """Whether a task was sent from inside a supervised scope."""
    return SUPERVISED in (task.annotations or ()) or is_fit_task(task.key)


def task_kind_of(key: Any) -> str:
    """Return the kind of a fit's task, which is its name without the run identifier."""
    kind, _, _run_id = str(key[0]).rpartition("-")
    return kind


def attempt_of(key: Any) -> tuple[int, int] | None:
    """Return the shard and attempt numbers of a task that evaluates blocks, or else None."""
    if not is_dml_key(key):
        return None
    match key:
        case (_name, _round, shard, attempt, *_):
            return int(shard), int(attempt)
    return None


def block_of(run_id: str, key: Sequence[Any]) -> int | None:
    """Return the number of the block that the task ``key`` loads, uploads or moves.

    Returns None for other kinds of tasks, and for tasks of other runs.
    """
    is_of_run = str(key[0]).endswith(f"-{run_id}")
    return int(key[1]) if is_of_run and task_kind_of(key) in _BLOCK_TASKS else None

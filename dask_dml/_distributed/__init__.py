"""Evaluation of queries on a Dask cluster. Without a cluster, `_engine.local_executor` is used.

Each of these modules uses only those below it:

- `audit`: wraps a `ClusterExecutor`, and names a worker whose answers are wrong.
- `executor`: `ClusterExecutor` turns each query into a *round*, which evaluates it on every block.
- `rebalancer`: after a round, reassigns blocks if workers have left, joined or slowed down.
- `round`: runs one round to completion. `_faults.recovery` decides what to repeat.
- `dispatcher` and `vertical_partitions`: make the tasks and calls of a round.
- `block_recovery`: decides which blocks must be moved or recomputed.
- `block_table`: loads and moves blocks, and records where they are.
- `chunk_loaders`: knows how to read a chunk again.
- `placement`: decides which worker holds which block, within the limits of its memory.
- `context`: the fit's connection to the cluster, which knows nothing of blocks or rounds.

Before all this, `first_read` loads chunks whose lengths are unknown, and keeps them for the fit.
"""

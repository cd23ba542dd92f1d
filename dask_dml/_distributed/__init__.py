"""Evaluation of queries on a Dask cluster. Without a cluster, `_engine.local_executor` is used.

- `ClusterExecutor.run_round` (in `executor`) starts a *round*, which evaluates one query on every
  block of the data. `ClusterRound` runs the round to completion.
- `ClusterExecutor.choose_workers` assigns blocks to workers with `load_balancer.assign_blocks`.
- If a worker dies, `RoundRecovery` (in `retries`) retries its blocks on other workers within the
  same round. Afterwards, `ClusterExecutor._redistribute` reassigns those blocks permanently.
"""

"""Dask workers that answer the queries of a fit. Without a cluster, `_engine.local_executor` does.

- `ClusterExecutor.ask` (in `cluster`) runs a round, and `ClusterRound` sees it through.
- `ClusterExecutor.choose_workers` gives each block to a worker, by `placement.assign_blocks`.
- If a worker dies, `RoundRecovery` (in `recovery`) has others evaluate its blocks in that round.
  After the round, `ClusterExecutor._redistribute` moves its blocks to other workers.
"""

"""Detects workers that hang, die or are about to be lost, and moves their work elsewhere.

Every computation on a cluster goes through a `scope`. This package lies below the readers and
writers, so that they cannot compute without it.

Detecting a hung worker
-----------------------
1. `worker_plugins`: the nanny notices within a second that its worker's process is stopped.
2. `scheduler_plugin`: the fault monitor on the scheduler receives the nanny's report. If a process
   hangs while still running, the monitor notices that its heartbeats are late, and pings it.
3. `detection`: the worker becomes *suspect*. If its process is stopped, it is declared *dead* after
   3 s. If the process is running, the worker remains suspect until it responds.
4. `watch_loop`: Dask stops assigning tasks to a suspect. `recovery.replacement` evicts a dead
   worker, and its nanny starts a new one. Each step is published as a `FaultEvent`.
5. `monitor_client`: the fit receives the event and gives the work to other workers.
   For a plain graph Dask does that, helped by `recovery.graphs`.

`FaultPolicy` has the thresholds, and ``docs/distributed/fault-tolerance.md`` the guarantees. Some
losses can be anticipated, either from a cloud's preemption notice (`preemption`) or from the
worker's memory usage (`detection`). Such a worker is *drained*: its data is copied to other workers
in advance.
"""

"""Notices workers that hang, die or are about to be lost, and takes their work away.

Noticing a hung worker
----------------------
1. `worker_plugins`: a nanny sees within a second that its worker's process is stopped.
2. `scheduler_plugin`: the fault monitor on the scheduler takes the report. A process may also run
   and hang. Then Dask's heartbeats are late, and the monitor probes the worker.
3. `membership`: the worker is *suspect*. If its process is stopped, it is *dead* after 3 s. If the
   process runs, the worker stays suspect until it answers.
4. `scheduler_plugin`: Dask gives no tasks to a suspect, and evicts a dead worker, whose nanny
   starts a new one. Each step is published as a `FaultEvent`.
5. `monitor`: the fit receives the event, and gives the work to other workers.

`policy` has the thresholds, and ``docs/faults.md`` says what users are promised. Losses that can be
foreseen come from the notices of clouds (`preemption`), and from a prediction by the memory in use
(`membership`). Such a worker is *drained*: its data is copied to others before it is lost.
"""

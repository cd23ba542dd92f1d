"""Audits, which catch a worker that miscalculates by having another one repeat some of its work.

1. With its sums, a worker sends *receipts*: checksums of its answers for a few blocks (`receipts`).
2. The driver decides which blocks get one, and when they are audited (`schedule`).
3. Another worker reads each of these blocks and *reruns* the query (`rerun`, `auditor`).
4. If the checksums differ, several workers rerun it, and the majority decides (`verdict`).

`AuditedExecutor` in `dask_dml._distributed.audit` does all this around another executor. What the
fit does about a faulty worker is up to `dask_dml._call.runtime.restart`.
"""

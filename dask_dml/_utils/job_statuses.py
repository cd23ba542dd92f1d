"""The statuses of a job, which its folder and the dashboard show too."""

QUEUED = "queued"
RUNNING = "running"
FINISHED = "finished"
FAILED = "failed"
CANCELLED = "cancelled"
ENDED = (FINISHED, FAILED, CANCELLED)
STATUSES = (QUEUED, RUNNING, *ENDED)
# No cluster lists a job with this status, since its own is gone.
LOST = "lost"

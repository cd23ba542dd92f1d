"""Jobs: calls, such as fits, that a worker drives for a client that is far away or gone.

- In the client, `api` has `submit`, and `placement` decides whether a blocking call becomes a job.
  Both start it with `submission`, and follow it with the `Job` of `handle`. `lookup` finds the
  jobs that a cluster already has.
- On the scheduler, `board` queues the jobs, restarts lost drivers and keeps the results.
- On a worker, `driver` makes the call, and `replicas` keeps the state for its successor. If the
  job has an `output`, the state goes to storage, and so do the status, the log and the model.

`messages` has what the three send each other.

If a distant client ran the training loop, hundreds of rounds would each cross its link twice. The
scheduler keeps track of the jobs, because no other process outlasts both client and workers.
"""

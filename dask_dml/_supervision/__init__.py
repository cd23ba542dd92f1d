"""The client's side of fault tolerance, which every computation on a cluster goes through.

It lies below the readers and writers, so that they cannot compute without it. The plugins that it
talks to are in `dask_dml._distributed.faults`.
"""

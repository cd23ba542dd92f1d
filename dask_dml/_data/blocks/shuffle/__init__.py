"""Shuffling rows across blocks into equal blocks, which local SGD needs to be alike.

A `ShufflePlan` says where each row goes. There are three ways to get it there, with equal results:

- `in_memory`, for arrays in this process;
- `by_tasks`, in which a cluster's workers send each other rows;
- `through_cache`, which needs the memory for only a few blocks.
"""

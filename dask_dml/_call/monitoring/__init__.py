"""Monitoring of fits: the history, progress bars and a page in the Dask dashboard.

`dashboard_client` sends the history of each running fit to the scheduler a few times per second.
There, a `Board` keeps the most recent fits, and `DashboardPlugin` serves them as JSON, as
Prometheus metrics, and as a page. A model report ends with the same cards as that page.
"""

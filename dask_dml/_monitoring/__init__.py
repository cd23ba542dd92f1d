"""Monitoring of fits: the history, progress bars and a page in the Dask dashboard.

`dashboard_client` sends the history of each running fit to the scheduler a few times per second.
There, a `Board` keeps the most recent fits, and `DashboardPlugin` serves them as JSON, as
Prometheus metrics, and as the page `dashboard.html`, which renders them in the browser. A model
report is the same page saved as a file.
"""

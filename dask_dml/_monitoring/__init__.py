"""The page about fits in the Dask dashboard.

`sender.py` takes the histories of fits to the scheduler, a few times a second. There, a
`Board` keeps the last fits, and `DashboardPlugin` serves them as JSON, as Prometheus metrics, and
as the page `page.html`, which draws them in the browser. Reports of models are the same page in a
file.
"""

"""The HTML of profiles, reports and the dashboard, which needs no JavaScript to be read.

`rendering.render` fills the Jinja templates of this folder, and escapes all values. Every chart is
a macro of `charts.html`, for which `axes` computes the positions.
"""

"""Fills the templates of this folder."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING

from dask.utils import format_bytes

from dask_dml._utils.html import axes, formats

if TYPE_CHECKING:
    from jinja2 import Environment

# Jupyter typesets text between dollar signs. These classes turn that off in MathJax 2 and 3.
_NO_MATH = "tex2jax_ignore mathjax_ignore"


def wrap_for_notebook(html: str) -> str:
    """Return the HTML of a cell's output, in which a text such as "$5-$9" is not a formula."""
    return f'<div class="{_NO_MATH}" style="overflow-x: auto">{html}</div>'


def render(template: str, **values: object) -> str:
    """Return the HTML of a template such as "report.html". All values are escaped."""
    return _make_environment().get_template(template).render(values)


@cache
def _make_environment() -> Environment:
    from jinja2 import Environment, PackageLoader

    environment = Environment(
        loader=PackageLoader("dask_dml", "_utils/html"),
        autoescape=True,
        auto_reload=False,
        trim_blocks=True,
        lstrip_blocks=True,
        extensions=["jinja2.ext.do"],
    )
    environment.policies["json.dumps_kwargs"] = {}  # Keys keep their order.
    environment.filters |= {
        "number": formats.format_number,
        "score": formats.format_score,
        "whole": formats.format_whole,
        "counted": formats.format_count,
        "percent": formats.format_percent,
        "duration": formats.format_duration,
        "date": formats.format_date,
        "clock": formats.format_clock,
        "describe_gap": formats.describe_gap,
        "shortened": formats.shorten_names,
        "bytes": format_bytes,
    }
    environment.globals |= {
        "Axis": axes.Axis,
        "line": axes.make_line,
        "trace": axes.trace,
        "stack_dots": axes.stack_dots,
        "zip": zip,
    }
    return environment

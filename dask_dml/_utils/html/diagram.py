"""scikit-learn's diagram of an estimator, for notebooks."""

from __future__ import annotations

from sklearn.utils import estimator_html_repr

from dask_dml._utils.html.rendering import wrap_for_notebook


class DiagramMixin:
    """Mixin for estimators, whose diagram shows a feature such as "$5-$9" as text."""

    def _html_repr(self) -> str:
        return wrap_for_notebook(estimator_html_repr(self))

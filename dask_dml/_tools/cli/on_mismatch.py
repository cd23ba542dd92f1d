"""The option --on-mismatch of the commands that apply a saved model."""

from __future__ import annotations

import click
from sklearn.base import BaseEstimator

from dask_dml._data.models.persistence import load_model
from dask_dml._utils.pipelines import walk_steps

on_mismatch_option = click.option(
    "--on-mismatch",
    type=click.Choice(["auto", "raise", "warn"]),
    help="What to do if files do not match the training data; by default the model's setting.",
)


def load_with_on_mismatch(path: str, on_mismatch: str | None) -> BaseEstimator:
    """Load a model, and give its vectorizers this setting, if there is one."""
    model = load_model(path)
    if on_mismatch is None:
        return model
    vectorizers = [step for step in walk_steps(model) if hasattr(step, "on_mismatch")]
    if not vectorizers:
        raise click.UsageError(f"--on-mismatch needs a TableVectorizer, but {path} has none")
    for vectorizer in vectorizers:
        vectorizer.set_params(on_mismatch=on_mismatch)
    return model

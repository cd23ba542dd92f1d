"""PyTorch for tests. It is optional and slow to import, so collecting tests must not load it."""

from importlib import import_module
from importlib.util import find_spec

from support.requirements import skip_unless_in_ci


def require_torch():
    if find_spec("torch") is None:
        skip_unless_in_ci("PyTorch is not installed: `make .venv/.stamp-torch`")
    return import_module("torch")


def nn():
    return import_module("torch.nn")


def make_convolutional():
    """A module for 8 x 8 digits, with buffers and with dropout."""
    layers = nn()
    return layers.Sequential(
        *(layers.Conv2d(1, 8, 3), layers.BatchNorm2d(8), layers.ReLU(), layers.Flatten()),
        *(layers.Dropout(0.1), layers.Linear(288, 10)),
    )

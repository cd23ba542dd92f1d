"""What tests need beyond Python packages: a browser, a message broker, a pretrained model."""

from __future__ import annotations

import os
from typing import NoReturn

import pytest


def skip_unless_in_ci(reason: str) -> NoReturn:
    """Skip a test whose requirement is missing; in CI, where nobody would notice, fail it."""
    if os.environ.get("CI"):
        pytest.fail(f"{reason}. CI must provide it; elsewhere this test is skipped")
    pytest.skip(reason)

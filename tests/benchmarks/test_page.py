"""The generated page of benchmarks."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path

import pytest


@pytest.fixture
def page(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parent)
    return import_module("page")


def test_the_page_shows_every_stored_benchmark(page):
    parts = page.load_parts()
    assert set(parts) <= set(page.NAMES)
    assert page.PAGE.read_text(encoding="utf-8") == page.format_page(parts)


def test_the_page_mentions_no_targets(page):
    text = page.format_page(page.load_parts()).replace("TargetEncoder", "")
    assert "target" not in text.lower()

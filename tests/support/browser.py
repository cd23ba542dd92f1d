"""Opens pages in the browser of the system."""

from __future__ import annotations

import shutil
from contextlib import contextmanager

from support.requirements import skip_unless_in_ci

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")


@contextmanager
def open_page():
    """Yield a page of a browser, which must not report anything on its console."""
    if CHROMIUM is None:
        skip_unless_in_ci("there is no chromium: apt install chromium")
    from playwright.sync_api import sync_playwright

    messages = []
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
        page = browser.new_page()
        page.on("console", lambda message: messages.append(message.text))
        page.on("pageerror", lambda error: messages.append(str(error)))
        yield page
        browser.close()
    assert messages == []

"""The dashboard page in a browser, without a scheduler."""

import pytest
from support.browser import open_page

from dask_dml._utils.html.rendering import render

# The first request fails, and later ones get an answer that leaves nothing to draw.
FETCH = """
window.requests = 0;
window.fetch = async () => {
  if (++window.requests === 1) throw new TypeError("Failed to fetch");
  return new Response("");
};
"""


@pytest.mark.slow
def test_polling_resumes_after_a_failed_request(tmp_path):
    (tmp_path / "page.html").write_text(render("dashboard.html", pages=()), encoding="utf-8")
    with open_page() as page:
        page.add_init_script(FETCH)
        page.goto((tmp_path / "page.html").as_uri())
        page.wait_for_function("window.requests > 2")
        assert page.evaluate("getComputedStyle(document.getElementById('main')).opacity") == "1"
        assert page.get_by_role("alert").count() == 0

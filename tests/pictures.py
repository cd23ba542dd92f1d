"""Redraws the pictures in docs/images by running the pages that show them.

    python tests/pictures.py

`tests/benchmarks/private_models.py` draws the one of privacy, and architecture.svg is made by hand.
"""

from __future__ import annotations

import os
import re
import shutil
from contextlib import chdir, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from support.browser import open_page
from test_docs import ROOT, STEP, run_commands

IMAGES = ROOT / "docs" / "images"
KEEP_TITLE_AND_EFFECTS = """() => {
  const sections = [...document.querySelectorAll("section")];
  const effects = sections.find((each) => each.textContent.startsWith("Effects of the features"));
  [...effects.querySelector(".small").children].slice(4).forEach((each) => each.remove());
  document.querySelector("main").replaceChildren(sections[0], effects);
}"""


@contextmanager
def run_page(name, until):
    """Run a page's examples in an empty folder, up to the first that has the text ``until``."""
    names = {"__name__": "__main__"}
    with TemporaryDirectory() as folder, chdir(folder):
        for language, code in STEP.findall((ROOT / "docs" / name).read_text("utf-8")):
            if language == "bash":
                run_commands(re.findall("^dask dml (.*)", code.replace("\\\n", ""), re.MULTILINE))
            else:
                exec(code, names)
            if until in code:
                break
        yield names


def draw_tutorial():
    with (
        run_page("getting-started/tutorial.md", until="dashboard_link") as names,
        names["client"] as client,
        open_page() as page,
    ):
        page.set_viewport_size({"width": 1200, "height": 600})
        page.goto(client.dashboard_link.replace("status", "dml"))
        page.wait_for_selector("svg")
        page.screenshot(path=IMAGES / "dashboard.png", full_page=True)

        report = Path("late.html").resolve().as_uri()
        page.goto(report)
        effects = page.locator("section", has_text="Effects of the features").bounding_box()
        top = {"x": 0, "y": 0, "width": 1200, "height": effects["y"] + effects["height"] + 10}
        page.screenshot(path=IMAGES / "report.png", full_page=True, clip=top)

        narrow = page.context.browser.new_page(
            viewport={"width": 830, "height": 600}, device_scale_factor=1.5
        )
        narrow.goto(report)
        narrow.evaluate(KEEP_TITLE_AND_EFFECTS)
        narrow.locator("main").screenshot(path=IMAGES / "late_flights.png")


def main():
    os.environ["MLFLOW_DISABLE_TELEMETRY"] = "true"
    draw_tutorial()
    with run_page("production/deployment.md", until="drift.plot()") as names:
        names["drift"].plot().savefig(IMAGES / "drift.png")
    with run_page("data/xarray.md", until="components.png"):
        shutil.copy("components.png", IMAGES)


if __name__ == "__main__":
    main()

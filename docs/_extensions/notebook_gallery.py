"""Sphinx extension that adds the notebooks, which live outside `docs/`, and their thumbnails."""

from __future__ import annotations

import base64
import json
from pathlib import Path

from sphinx.application import Sphinx
from sphinx.errors import ExtensionError


def read_thumbnail(notebook: Path) -> bytes:
    """Return the stored plot of the cell that is tagged "thumbnail"."""
    for cell in json.loads(notebook.read_text("utf-8"))["cells"]:
        if "thumbnail" in cell["metadata"].get("tags", ()):
            for output in cell["outputs"]:
                if image := output.get("data", {}).get("image/png"):
                    return base64.b64decode("".join(image))
    raise ExtensionError(f'{notebook.name} has no thumbnail. Tag a cell with a plot "thumbnail".')


def copy_notebooks(app: Sphinx) -> None:
    """Write each notebook and its thumbnail to `docs/generated`."""
    generated = Path(app.srcdir) / "generated"
    generated.mkdir(exist_ok=True)
    for notebook in (Path(app.srcdir).parent / "notebooks").glob("*.ipynb"):
        # Links to the guide are relative, and the copy is in another folder.
        text = notebook.read_text("utf-8").replace("](../docs/", "](../")
        (generated / notebook.name).write_text(text, "utf-8")
        (generated / f"{notebook.stem}.png").write_bytes(read_thumbnail(notebook))


def setup(app: Sphinx) -> dict[str, bool]:
    """Register the extension."""
    app.connect("builder-inited", copy_notebooks)
    return {"parallel_read_safe": True}

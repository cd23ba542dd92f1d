"""Keeps text from users' files from acting as commands to a terminal."""

from __future__ import annotations

import re

# The C0 and C1 control characters and DEL. A carriage return is harmless only before a line feed.
_CONTROLS = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]|\r(?!\n)")
_CONTROLS_OR_LAYOUT = re.compile(r"[\x00-\x1f\x7f-\x9f]")


def escape_controls(text: str) -> str:
    r"""Spell control characters as in Python, such as ``\x1b``, but keep line breaks and tabs."""
    return _CONTROLS.sub(_spell, text)


def escape_cell(text: str) -> str:
    """Like `escape_controls`, for a name or value that must stay in its line and column."""
    return _CONTROLS_OR_LAYOUT.sub(_spell, text)


def _spell(control: re.Match[str]) -> str:
    return control[0].encode("unicode_escape").decode()

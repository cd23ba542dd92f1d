"""Measured figures, their targets, and the file that stores them."""

from __future__ import annotations

import json
import math
import os
import platform
import sys
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from itertools import groupby
from pathlib import Path

DOCS = Path(__file__).resolve().parent.parent.parent / "docs"
KEPT = Path(__file__).with_name("figures.json")


def format_number(number: float, digits: int = 3) -> str:
    """Round to significant digits. Thousands are written out, and not as powers of ten."""
    rounded = float(f"{number:.{digits}g}")
    return f"{rounded:g}"


@dataclass(frozen=True)
class Figure:
    """A measured figure and its upper limit, which is infinite if nothing is promised."""

    what: str
    value: float
    unit: str
    target: float
    detail: str

    @property
    def reached(self) -> bool:
        return self.value <= self.target

    def format(self, number: float) -> str:
        """Format the value or the target, with its unit."""
        digits = 4 if abs(self.value - 1.0) < 0.02 else 3  # ratios of losses differ little from 1
        return f"{format_number(number, digits)} {self.unit}".rstrip()

    def row_with_target(self) -> tuple[str, ...]:
        target = "none"
        mark = ""
        if math.isfinite(self.target):
            target = f"at most {self.format(self.target)}"
            mark = "yes" if self.reached else "**no**"
        return self.what, self.format(self.value), target, mark, self.detail


@dataclass(frozen=True)
class Contender:
    """Result of one program at one task. `remark` says why if there are no seconds."""

    work: str
    program: str
    seconds: float | None
    gap: float | None
    remark: str

    def row(self) -> tuple[str, ...]:
        seconds = "" if self.seconds is None else f"{self.seconds:.3g} s"
        gap = "" if self.gap is None else f"{self.gap:.0e}"
        return self.program, seconds, gap, self.remark


@dataclass(frozen=True)
class Part:
    """Results of one benchmark, and the command and machine that gave them."""

    figures: list[Figure]
    contenders: list[Contender] = field(default_factory=list)
    measured: str = ""

    def stamped(self, name: str, scale: float) -> Part:
        """Add the command, the day and the machine."""
        command = f"python tests/benchmarks/run.py {name}"
        command += "" if scale == 1.0 else f" --scale {scale:g}"
        machine = f"{os.cpu_count()} cores, {_processor()}, Python {platform.python_version()}"
        return Part(
            self.figures, self.contenders, f"`{command}`, {datetime.now(UTC):%Y-%m-%d}, {machine}"
        )


def _processor() -> str:
    """The processor's own name, where the system tells it."""
    try:
        lines = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
    except OSError:
        lines = []
    names = [line.split(":")[1].strip() for line in lines if line.startswith("model name")]
    return names[0] if names else platform.machine()


def format_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a table in Markdown."""
    rule = ["---"] * len(header)
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, rule, *rows))


def format_contenders(contenders: list[Contender]) -> list[str]:
    """Return a titled table for each task."""
    header = ("Program", "Time", "Relative gap", "Notes")
    return [
        f"**{work}**\n\n{format_table(header, map(Contender.row, group))}"
        for work, group in groupby(contenders, key=lambda contender: contender.work)
    ]


def format_with_targets(parts: dict[str, Part]) -> str:
    """Format parts for developers, who also see the targets."""
    rows = [figure.row_with_target() for part in parts.values() for figure in part.figures]
    blocks = [format_table(("what", "measured", "target", "reached", "how"), rows)]
    for part in parts.values():
        blocks += format_contenders(part.contenders)
    blocks += ["Measured by:", "\n".join(f"- {part.measured}" for part in parts.values())]
    return "\n\n".join(blocks)


def load_parts() -> dict[str, Part]:
    """Return the kept parts, by the names of their benchmarks."""
    kept = json.loads(KEPT.read_text(encoding="utf-8"))
    return {name: _part(plain) for name, plain in kept.items()}


def keep(parts: dict[str, Part], order: list[str]) -> None:
    """Add parts to the kept ones or replace them, and drop those that are not in ``order``."""
    merged = load_parts() | parts
    kept = {name: asdict(merged[name]) for name in order if name in merged}
    KEPT.write_text(f"{json.dumps(kept, indent=1)}\n", encoding="utf-8")


def _part(plain: dict) -> Part:
    return Part(
        [Figure(**figure) for figure in plain["figures"]],
        [Contender(**contender) for contender in plain["contenders"]],
        plain["measured"],
    )


def say(text: str) -> None:
    """Print progress to stderr."""
    sys.stderr.write(f"{text}\n")

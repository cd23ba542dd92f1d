"""The public page of the stored figures. It shows results, and never our targets.

`python tests/benchmarks/page.py` writes it again, without measuring anything.
"""

from __future__ import annotations

import re
from collections import Counter

from figures import DOCS, Contender, Part, format_contenders, format_table, load_parts

PAGE = DOCS / "background/performance_figures.md"

_VERSION = re.compile(r"[\w-]+ \d+(\.\d+)+")

LINEAR = "Linear models, library by library"
# The headings of the page, each with the names of its benchmarks.
SECTIONS = {
    "Where other libraries are faster": ("sweep",),
    LINEAR: (
        "logistic", "logistic-independent", "wide", "wide-independent", "separable", "small",
        "multinomial", "multinomial-independent", "poisson", "poisson-independent", "ridge",
        "lasso", "l1-logistic", "orders", "orders-poisson", "orders-gamma", "orders-ridge",
        "sparse-1", "sparse-10", "sparse-100",
    ),
    "SGD, kernels and cross-validation": ("steps", "kernel", "folds"),
    "Boosted trees": (
        "boosting-large", "boosting-one-core", "boosting-flights", "boosting-dask",
        "boosting-small", "boosting-sparse",
        "trees-predictions", "trees-waiting", "trees-memory",
    ),
    "Random forests": ("forests", "forests-classes"),
    "Accuracy on real tables": (
        "tables", "tables-rows", "tables-large", "trees-defaults", "trees-tables", "tables-linear",
    ),
    "Clustering": ("kmeans-lloyd", "kmeans-defaults"),
    "Dimensionality reduction": ("pca", "pca-float32", "svd"),
    "Neural networks": ("networks", "networks-cost", "networks-fine-tuning"),
    "Recommenders": ("als-movielens", "als-large", "als-request"),
    "Differential privacy": ("private-models", "private-rare-outcomes"),
    "Reading and encoding files": (
        "clicks", "months", "clicks-decoding", "clicks-files", "wide-table", "codecs",
        "stored-tables", "stored-clicks", "clicks-csv", "files-growth",
    ),
    "Object storage": ("storage", "lakes"),
    "Encoding rules": ("encoding-tables", "encoding-ids", "encoding-rules"),
    "Date features": ("dates",),
    "Memory and large data": (
        "memory", "streaming", "wide-columns", "clicks-large-linear", "clicks-large-trees",
        "clicks-identical-linear", "clicks-identical-trees", "workers-1gb", "workers-1gb-default",
        "workers-512mb", "texts",
    ),
    "Gridded data": ("cube",),
    "A billion rows": ("billion",),
    "Scaling and communication": (
        "rows", "workers", "round", "rounds", "layouts", "bytes", "wires",
    ),
    "Many workers": ("scaling", "worker-sizes"),
    "Synchronous and asynchronous training": ("asynchronous", "combinations", "topologies"),
    "Large sparse models": ("hashed", "hashed-memory", "hashed-faults"),
    "Federated learning": ("parties", "party-trees", "study"),
    "Fault tolerance": ("recovery", "server", "watching", "supervision", "scheduler", "audits"),
    "Reports and monitoring": ("report", "profile", "leaks", "drift", "dashboard"),
    "Serving and exports": ("single-rows", "exports"),
    "Small, everyday work": (
        "everyday-scripts", "everyday-fits", "everyday-client", "everyday-worker", "everyday-job",
    ),
    "Startup": ("cold-worker", "help", "import"),
}  # fmt: skip
NAMES = [name for names in SECTIONS.values() for name in names]


def format_page(parts: dict[str, Part]) -> str:
    """Format the sections that have results in Markdown."""
    blocks = ["<!-- Written by tests/benchmarks/page.py. Do not edit. -->"]
    ((machine, _),) = Counter(_split_stamp(part)[2] for part in parts.values()).most_common(1)
    blocks.append(f"Unless a section names another machine, it was measured on: {machine}.")
    for heading, names in SECTIONS.items():
        measured = [parts[name] for name in names if name in parts]
        if measured:
            blocks += _format_section(heading, measured, machine)
    return "\n\n".join(blocks) + "\n"


def _split_stamp(part: Part) -> list[str]:
    """Return the arguments of a benchmark's command, its day and its machine."""
    command, day, machine = part.measured.split(", ", 2)
    return [command.strip("`").partition("run.py ")[2], day, machine]


def _format_stamps(parts: list[Part], usual_machine: str) -> str:
    arguments_by_run: dict[str, list[str]] = {}
    for arguments, day, machine in map(_split_stamp, parts):
        run = day if machine == usual_machine else f"{day}, {machine}"
        arguments_by_run.setdefault(run, []).append(f"`{arguments}`")
    runs = [f"{', '.join(arguments)} ({run})" for run, arguments in arguments_by_run.items()]
    return f"Benchmarks: {'; '.join(runs)}."


def _format_section(heading: str, parts: list[Part], usual_machine: str) -> list[str]:
    blocks = [f"### {heading}"]
    if heading == LINEAR:
        # Their figures only repeat the contenders' times, once for each target.
        header = ("Task", "dask_dml", "Fastest other", "Its gap", "Our time over its", "The others")
        rows = [_compare_with_fastest(*part.contenders) for part in parts]
        blocks += [format_table(header, rows), _list_versions(parts)]
    else:
        figures = [figure for part in parts for figure in part.figures]
        rows = [(figure.what, figure.format(figure.value), figure.detail) for figure in figures]
        blocks.append(format_table(("Measurement", "Result", "Details"), rows))
        for part in parts:
            blocks += format_contenders(part.contenders)
    return [*blocks, _format_stamps(parts, usual_machine)]


def _compare_with_fastest(ours: Contender, *peers: Contender) -> tuple[str, ...]:
    """Return a row with the fastest peer, however far from the optimum it stopped."""
    our_time = f"{ours.seconds:.3g} s"
    finished = sorted((peer for peer in peers if peer.seconds), key=lambda peer: peer.seconds)
    unfinished = [f"{peer.program} {peer.remark}" for peer in peers if not peer.seconds]
    times = [f"{peer.seconds:.3g} s, {peer.program}" for peer in finished]
    others = "; ".join(times[1:] + unfinished)
    if not finished:
        return ours.work, our_time, "", "", "", others
    ratio = ours.seconds / finished[0].seconds
    return ours.work, our_time, times[0], f"{finished[0].gap:.0e}", f"{ratio:.2f} x", others


def _list_versions(parts: list[Part]) -> str:
    remarks = [contender.remark for part in parts for contender in part.contenders]
    versions = {found[0] for remark in remarks if (found := _VERSION.match(remark))}
    return f"Versions: {', '.join(sorted(versions))}."


def write_page() -> None:
    PAGE.write_text(format_page(load_parts()), encoding="utf-8")


if __name__ == "__main__":
    write_page()

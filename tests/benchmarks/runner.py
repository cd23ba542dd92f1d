"""Lists the benchmarks, and runs those that the command line of run.py names."""

from __future__ import annotations

import argparse
import json
import sys
import time
from dataclasses import asdict, replace
from functools import partial

import audits
import billion
import cold_start
import components
import costs
import cubes
import dashboard
import dates
import default_pipeline
import drift
import encoding_rules
import everyday
import exports
import far_client
import file_costs
import grids
import growth
import hashed_ids
import lakes
import layouts
import networks
import parquet
import parties
import party_trees
import private_models
import profiles
import recommenders
import recovery
import reports
import scaling
import simulated_fleet
import small_workers
import storage
import stored_tables
import streaming
import study
import sweep
import texts
import topologies
import tree_defaults
import tree_workers
import trees
import waiting
from comparison import Comparison
from figures import Part, format_with_targets, keep, say
from months import bench_months
from page import NAMES, PAGE, write_page
from reading import bench_codecs
from tables import bench_tables
from tree_tables import bench_tree_tables
from works import WORKS, Work


def bench_work(work: Work, scale: float, python: str) -> Part:
    """Compare our fit of a work with those of other programs, or time ours alone without them."""
    work = work if python else replace(work, peers=(), targets=())
    return Comparison(work, int(work.n_rows * scale), python).run()


def main(description: str) -> int:
    parser = argparse.ArgumentParser(description=description)
    modules = (
        costs,
        streaming,
        billion,
        layouts,
        growth,
        recovery,
        audits,
        scaling,
        simulated_fleet,
        waiting,
        hashed_ids,
        topologies,
        parquet,
        file_costs,
        small_workers,
        parties,
        party_trees,
        study,
        storage,
        stored_tables,
        lakes,
        texts,
        dashboard,
        trees,
        tree_workers,
        tree_defaults,
        components,
        cubes,
        profiles,
        reports,
        dates,
        default_pipeline,
        drift,
        encoding_rules,
        far_client,
        exports,
        networks,
        recommenders,
        cold_start,
        everyday,
    )
    own = {name: bench for module in modules for name, bench in module.BENCHES.items()}
    beside = {name: partial(bench_work, work) for name, work in WORKS.items()}
    beside["codecs"] = bench_codecs
    beside["tables-linear"] = bench_tables
    beside["months"] = bench_months
    beside |= everyday.BESIDE | grids.BESIDE | recommenders.BESIDE | private_models.BESIDE
    beside["trees-tables"] = bench_tree_tables
    beside |= parquet.BESIDE | encoding_rules.BESIDE | scaling.BESIDE | hashed_ids.BESIDE
    beside |= default_pipeline.BESIDE | sweep.BESIDE
    names = [*beside, *own]
    if unmatched := set(names) ^ set(NAMES):
        parser.error(
            f"list {sorted(unmatched)} both here and in SECTIONS of page.py, or in neither"
        )
    parser.add_argument(
        "names", nargs="*", choices=[[], *names], metavar="NAME", help=", ".join(names)
    )
    parser.add_argument("--scale", type=float, default=1.0, help="factor on all numbers of rows")
    parser.add_argument("--peers", default=sys.executable, help="interpreter of other programs")
    parser.add_argument(
        "--own", action="store_true", help="leave the other programs out, and the parts about them"
    )
    parser.add_argument("--write", action="store_true", help=f"put the figures into {PAGE.name}")
    parser.add_argument("--json", action="store_true", help="print JSON")
    arguments = parser.parse_args()
    python = "" if arguments.own else arguments.peers
    benches = own | {name: partial(bench, python=python) for name, bench in beside.items()}
    available = [*WORKS, *own] if arguments.own else names
    chosen = arguments.names or [name for name in available if name not in billion.BENCHES]
    parts: dict[str, Part] = {}
    for name in chosen:
        start_s = time.perf_counter()
        say(f"{name} ...")
        parts[name] = benches[name](arguments.scale).stamped(name, arguments.scale)
        say(f"{name}: {time.perf_counter() - start_s:.0f} s")
        is_skipped = not (parts[name].figures or parts[name].contenders)
        if arguments.write and not is_skipped:
            # As soon as it is there, so that a bench that fails later takes nothing away.
            keep({name: parts[name]}, names)
            write_page()
            if name == "scaling":
                scaling.draw(parts[name])
    if arguments.json:
        print(json.dumps({name: asdict(part) for name, part in parts.items()}, indent=1))
    else:
        print(format_with_targets(parts))
    return 0 if all(f.reached for part in parts.values() for f in part.figures) else 1

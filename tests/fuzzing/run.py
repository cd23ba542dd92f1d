"""Try random inputs until the time is over, and print the seed of each attempt that failed.

python tests/fuzzing/run.py NAME [--seconds 600] [--attempts N] [--seed 0]

NAME is a module beside this file. Its function ``attempt(random, folder)`` makes one attempt with
a random generator, in an empty folder. An exception is a failure, such as an AssertionError. So is
an attempt that does not end within three minutes. If the module counts its ``OUTCOMES``, they are
printed at the end.
"""

from __future__ import annotations

import argparse
import faulthandler
import signal
import sys
import time
import traceback
import warnings
from importlib import import_module
from pathlib import Path
from pkgutil import iter_modules
from tempfile import TemporaryDirectory

import numpy as np

LIMIT_S = 180


def is_right(attempt, seed: int) -> bool:
    """Whether an attempt ends without an exception; otherwise print it and the seed."""
    # Shows the seed also if compiled code hangs, which hears no alarm.
    print(f"\rseed {seed}", end="", file=sys.stderr, flush=True)
    faulthandler.dump_traceback_later(LIMIT_S + 10, exit=True)
    signal.alarm(LIMIT_S)
    try:
        with TemporaryDirectory(prefix="fuzzing-") as folder, warnings.catch_warnings():
            warnings.simplefilter("ignore")
            attempt(np.random.default_rng(seed), Path(folder))
    except Exception:  # noqa: BLE001 - whatever was raised is a finding
        print(f"\nseed {seed} failed:\n{traceback.format_exc()}", flush=True)
        return False
    finally:
        signal.alarm(0)
        faulthandler.cancel_dump_traceback_later()
    return True


def raise_timeout(*_) -> None:
    raise TimeoutError(f"no end after {LIMIT_S} s")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    names = [each.name for each in iter_modules([str(Path(__file__).parent)]) if each.name != "run"]
    parser.add_argument("name", choices=names)
    parser.add_argument("--seconds", type=float, default=600.0, help="0 makes one attempt")
    parser.add_argument("--attempts", type=int, help="stop after this many, even if time is left")
    parser.add_argument("--seed", type=int, default=0, help="of the first attempt; then it rises")
    given = parser.parse_args()
    sys.path.append(str(Path(__file__).parents[1]))  # for `support`
    module = import_module(given.name)
    signal.signal(signal.SIGALRM, raise_timeout)
    seed = given.seed
    failed = []
    end_s = time.monotonic() + given.seconds
    while seed == given.seed or time.monotonic() < end_s:
        if not is_right(module.attempt, seed):
            failed.append(seed)
        seed += 1
        if seed - given.seed == given.attempts:
            break
    print(f"\n{given.name}: {seed - given.seed} attempts, {len(failed)} failures")
    for outcome, count in sorted(getattr(module, "OUTCOMES", {}).items()):
        print(f"{count:7,} {outcome}")
    if failed:
        print(f"Repeat one with: python {sys.argv[0]} {given.name} --seconds 0 --seed {failed[0]}")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())

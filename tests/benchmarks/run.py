"""Measures what dask_dml promises, beside other programs, on one machine.

    python tests/benchmarks/run.py [NAME ...] [--scale S] [--peers PYTHON] [--write]

Without names, everything but "billion" is measured. Figures of other names stay on the page.
Prints tables on stdout, progress on stderr, and ends with status 1 when a target is missed.
``--write`` stores the figures in figures.json, and shows them without their targets in
docs/background/performance_figures.md. The other programs run under the interpreter PYTHON, which
`make bench` makes.
"""

import sys

if __name__ == "__main__":
    # Local workers import this script again, and the benchmarks would take 200 MB of their memory.
    from runner import main

    sys.exit(main(description=__doc__.split("\n", maxsplit=1)[0]))

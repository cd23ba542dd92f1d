"""A cluster of spied-on parties, whose records are held to the table "What the parties learn".

Metadata, sums, parameters, digests and error messages have no marks. All other values are
recognized by their bytes. A leak of values that were rounded or rescaled on the way is therefore
seen only if the test marks those too, or by the volume of the traffic.
"""

from __future__ import annotations

import itertools
import re
from collections import Counter
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import NamedTuple

import numpy as np
from distributed import Nanny, Status
from distributed.utils import get_mp_context

from dask_dml._utils.compat.distributed import cancel_keys
from support.clusters import wait_until
from support.spies import ANY_WORKER, CHUNK, Spy, run_watched_command, spill_everything

# The clinic has no horizontal data, so its worker is then one that belongs to no party.
N_WORKERS = {"bank": 2, "shop": 2, "clinic": 1}
TARGET_PARTY = "bank"
RUN_LENGTH = 50

# The conditions that the table's cells may name, besides "yes" and "no".
COMPUTED = "if you compute them"
COPIED = "if Dask copies them"
COMPUTED_AND_COPIED = "if Dask copies those that you compute or persist"
EVALUATED = "in `evaluate` and reports"
HAS_TARGET = "the party with the target"
CONDITIONS = {"yes", "no", COMPUTED, COPIED, COMPUTED_AND_COPIED, EVALUATED, HAS_TARGET}


@cache
def read_allowances():
    """Map (layout, kind of data, "client" or "party") to the conditions under which it arrives."""
    page = Path(__file__).parents[2] / "docs/distributed/disclosure.md"
    section = page.read_text("utf-8").split("\n## ")[0]
    rows = re.findall(r"^\| \*\*(.+?)\*\*.*? \| (\w+) \| (.+) \| (.+) \|$", section, re.MULTILINE)
    allowances = {}
    for kind, layouts, *cells in rows:
        for layout in ("horizontal", "vertical") if layouts == "both" else (layouts,):
            for recipient, cell in zip(("client", "party"), cells, strict=True):
                conditions = set(cell.split(", or "))
                assert conditions <= CONDITIONS, f"the tests do not know the condition {cell!r}"
                allowances[layout, kind.lower(), recipient] = conditions
    return allowances


class Marks(NamedTuple):
    """Byte strings, each of which betrays one kind of a party's data."""

    kind: str  # the bold words of a row of the table
    party: str
    patterns: frozenset[bytes]


def mark_values(kind, party, values):
    """Mark 64-bit numbers, as arrays hold them and as pickle and msgpack write single floats."""
    words = np.asarray(values).ravel().view(np.uint64).tolist()
    # Round numbers, such as 0 and 1, occur everywhere.
    words = [word for word in words if word % 2**24]
    patterns = (word.to_bytes(8, order) for word in words for order in ("little", "big"))
    return Marks(kind, party, frozenset(patterns))


def mark_runs(kind, party, values):
    """Mark runs of small integers, such as labels, in all the dtypes that they may be given."""
    runs = np.asarray(values).reshape(-1, RUN_LENGTH)
    dtypes = ("i1", "i2", "i4", "i8", "f4", "f8")
    return Marks(kind, party, frozenset(run.astype(t).tobytes() for run in runs for t in dtypes))


def search(content, patterns):
    """Return the patterns that occur in ``content``."""
    hits = {pattern for pattern in patterns if len(pattern) > 8 and pattern in content}
    words = np.frombuffer(b"".join(each for each in patterns if len(each) == 8), np.uint64)
    if len(content) >= 8:
        windows = np.sort(np.ndarray(len(content) - 7, np.uint64, content, strides=1))
        nearest = windows.take(np.searchsorted(windows, words), mode="clip")
        hits.update(word.tobytes() for word in words[nearest == words])
    return hits


class Sighting(NamedTuple):
    """A party's data in a process of somebody else."""

    process: str
    channel: str  # "opened", "received", "held", "spilled" or "copied"
    kind: str  # for "opened", the chunk's path
    party: str
    n_marks: int = 1

    @property
    def recipient(self):
        return "client" if self.process in ("client", "command") else "party"


def get_party(process):
    return process.partition("-")[0]


class WatchedCluster:
    """The parties' worker processes. The process "client" is this one, and has the scheduler."""

    def __init__(self, client, folder, n_workers=N_WORKERS):
        self._n_workers = n_workers
        self._client = client
        self.cluster = client.cluster
        self.folder = folder
        self.nannies = []
        self._numbers = itertools.count()
        self._spy = Spy(folder, "client")

    def add_worker(self, party):
        name = f"{party}-{next(self._numbers)}"

        async def start():
            return await Nanny(
                self.cluster.scheduler_address,
                name=name,
                nthreads=1,
                memory_limit="4GiB",
                plugins=[Spy(self.folder, name)],
            )

        self.nannies.append(self.cluster.sync(start))

    def list_nannies(self, party):
        return [nanny for nanny in self.nannies if get_party(nanny.name) == party]

    def remove(self, nanny):
        self.cluster.sync(nanny.close)
        self.nannies.remove(nanny)
        wait_until(lambda: nanny.name not in self.list_running(), "the worker has left")

    def list_running(self):
        return [worker.name for worker in [*self.cluster.scheduler.running]]

    def restore(self):
        """Give each party its usual number of workers."""

        def is_settled():
            alive = {nanny.name for nanny in self.nannies if nanny.status != Status.closed}
            return alive == {*self.list_running()}

        wait_until(is_settled, "each nanny has a worker or is closed")
        self.nannies = [nanny for nanny in self.nannies if nanny.status != Status.closed]
        for party, n_workers in self._n_workers.items():
            for nanny in self.list_nannies(party)[n_workers:]:
                self.remove(nanny)
            for _ in range(n_workers - len(self.list_nannies(party))):
                self.add_worker(party)
        wait_until(is_settled, "the new workers are running")

    def set_trap(self, party):
        """Have each worker of a party die for good when it opens a chunk of features."""
        for nanny in self.list_nannies(party):
            nanny.instantiate = nanny.close
            (self.folder / f"{nanny.name}.trap").touch()

    @contextmanager
    def watch(self):
        """Start new records, and yield a client. Outside this block, calls have no cluster."""
        self.restore()
        for record in self.folder.iterdir():
            record.unlink()
        client = self._client
        with self._spy.watching(), client.as_current():
            try:
                yield client
                client.run(spill_everything)
            finally:
                cancel_keys(client, [*client.futures])
                wait_until(lambda: not self.cluster.scheduler.tasks, "no task is left")

    def run_command(self, *arguments, status=0):
        """Run `dask dml` on this cluster in a new process, and return what it printed."""
        arguments = [*arguments, "--scheduler", self.cluster.scheduler_address]
        with get_mp_context().Pool(1) as pool:
            return pool.apply(run_watched_command, (self.folder, arguments, status))

    def count_received_bytes(self):
        return {record.stem: record.stat().st_size for record in self.folder.glob("*.received")}

    def list_sightings(self, marks):
        sightings = []
        for record in sorted(self.folder.iterdir()):
            process, channel = record.name.split(".")
            if channel == "opened":
                chunks = Counter(record.read_text().splitlines())
                seen = [(path, CHUNK.match(path)["party"], n) for path, n in chunks.items()]
            else:
                # Parties have ids in common, and may see their own.
                own = [each.patterns for each in marks if each.party == get_party(process)]
                foreign = set().union(*(each.patterns for each in marks)).difference(*own)
                hits = search(record.read_bytes(), foreign)
                seen = [(kind, party, len(hits & patterns)) for kind, party, patterns in marks]
            sightings += [
                Sighting(process, channel, kind, party, n_marks)
                for kind, party, n_marks in seen
                if n_marks and party != get_party(process)
            ]
        return sightings

    def assert_no_leak(self, federation, *conditions, marks=()):
        """Check that the table allows all that was seen, given the ``conditions`` that hold."""

        def is_allowed(sighting):
            holding = {"yes", *conditions}
            if get_party(sighting.process) == TARGET_PARTY:
                holding.add(HAS_TARGET)
            if sighting.process == ANY_WORKER:
                holding.add(COPIED)
                if COMPUTED in conditions:
                    holding.add(COMPUTED_AND_COPIED)
            cell = federation.layout, sighting.kind, sighting.recipient
            return not holding.isdisjoint(read_allowances().get(cell, ()))

        sightings = self.list_sightings([*federation.marks, *marks])
        leaks = [
            f"{each.process} {each.channel} {each.kind} of {each.party} ({each.n_marks})"
            for each in sightings
            if not is_allowed(each)
        ]
        assert not leaks, f"leaks: {'; '.join(leaks)}"

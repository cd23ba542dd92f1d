"""Runs a study's script at one site, on a dataset that stands for the rows of all."""

from __future__ import annotations

import hashlib
import math
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any, cast

import dask.array as da
import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.executor import Executor
from dask_dml._engine.sums import add_all
from dask_dml._partitions.blocks.block_source import DaskSource, Source
from dask_dml._partitions.blocks.parties.results import PartyArray, SummedRows
from dask_dml._partitions.collections.chunking import split_evenly
from dask_dml._partitions.collections.compute import compute
from dask_dml._runtime.study import get_site, running_at
from dask_dml._storage.parties.federated_dataset import JoinedRows
from dask_dml._storage.parties.join import PartyReader, join_rows
from dask_dml._storage.zarr.dataset import Dataset, list_classes, open_party_dataset
from dask_dml._study.answers import Pool
from dask_dml._study.executor import (
    StudyExecutor,
    count_by_party,
    make_topic,
    require_weighted_rows,
)
from dask_dml._study.exit import Exit, Topic, expect
from dask_dml._study.link import WRONG_THREAD, Link
from dask_dml._study.roster import Roster
from dask_dml._study.stores import exchange_stores, pretending, require_rare
from dask_dml._transport.nats import BrokerConnection
from dask_dml._utils.objects import join_reprs
from dask_dml._utils.version import __version__
from dask_dml.errors import IncompatibleError, StudyError
from dask_dml.model_selection._party_splits import count_labels, deal_turns

# How long a site stays for those that may lack its last message, after success and after failure.
_FAREWELL_S = 60.0
_ABORT_S = 3.0


@contextmanager
def connect(link: Link, roster: Roster, timeout_s: float) -> Iterator[None]:
    """Meet the other sites at the broker, and tell them when this one is done or has failed."""
    connection = BrokerConnection(
        roster.broker,
        link.subjects,
        lambda message: link.receive(message.subject, message.data),
        tls=roster.make_tls_context(),
        setting="`broker` and `ca` in the roster",
    )
    patience_s = _ABORT_S
    with closing(connection):
        try:
            link.meet(connection.publish)
            yield
            patience_s = min(_FAREWELL_S, timeout_s)
        finally:
            link.leave(patience_s)


def run_script(script: Path, roster: Roster, exit: Exit, store: str) -> None:
    """Call the script's ``main`` if all sites have the same script, roster and package."""
    source = script.read_bytes()
    members = "".join(f"{party}={bytes(key).hex()}\n" for party, key in roster.keys.items())
    exit.agree(
        {
            "script": hashlib.sha256(source).hexdigest(),
            "roster": hashlib.sha256(members.encode()).hexdigest(),
            "version": __version__,
        }
    )
    site = Site(exit, open_party_dataset(exit.party, store, storage_options=None))
    with running_at(site):
        dataset = site.join()
        # The bytes that were compared are those that run. The file may have changed since.
        main = _load_main(source, script)
        main(dataset)
    exit.publish(exit.make_topic("the end of the script"), "end", None, parse=lambda _: None)


def _load_main(source: bytes, script: Path) -> Callable[[JoinedRows], object]:
    module = ModuleType("__study__")
    module.__file__ = str(script)
    # Dataclasses look their module up. Later it must be gone, or workers would try to import it.
    sys.modules[module.__name__] = module
    try:
        exec(compile(source, script, "exec", dont_inherit=True), vars(module))
    finally:
        del sys.modules[module.__name__]
    if not callable(main := getattr(module, "main", None)):
        raise StudyError(f"{script} must define a function main(ds)")
    return cast(Callable[[JoinedRows], object], main)


class Site(PartyReader):
    """Does for a study what a cluster of parties does for ``owners=``."""

    is_pinned = True

    def __init__(self, exit: Exit, store: Dataset) -> None:
        self.exit = exit
        if len(exit.parties) == 2:
            exit.require("per-party", "a study of two, in which each can subtract its own sums,")
        self._stores, self._rare_classes = exchange_stores(exit, store)

    def join(self) -> JoinedRows:
        """Return the dataset that the script gets."""
        return _StudyRows(**vars(join_rows(self._stores, self)))

    def open(self, party: str, store: object, storage_options: object) -> Dataset:
        return cast(Dataset, store)

    def open_executor(self, source: Source, open_own: Callable[[Source], Executor]) -> Executor:
        """Return the executor for rows of the study."""
        assert isinstance(source, DaskSource)
        return StudyExecutor(source, self.exit, self._make_pool, open_own)

    def require_histograms(self, operation: str) -> None:
        """Raise IncompatibleError unless all sites allow histograms."""
        self.exit.require("histograms", operation)

    def run(self, party: str, function: Callable[..., Any], *arguments: Any) -> Any:
        """Stand in for the few functions that the package calls at a single party."""
        if function is list_classes:
            return self._stores[party].classes
        if function is count_labels:
            return self._count_labels(*arguments)
        if function is deal_turns:
            # Only a party knows which of its rows are in which set. For the others, sizes will do.
            _, turns, *_ = arguments
            return function(*arguments) if party == self.exit.party else turns
        raise self._make_pool(Topic("this call", {})).refuse(f"single rows of {party!r}")

    def collect(self, sums: PartyArray, rows: SummedRows) -> list[Any]:
        """Return the total of all sites, in place of the sums of each chunk."""
        parties = sums.placement.chunk_parties
        topic = make_topic("a score", count_by_party(parties, rows.chunks))
        self.exit.check(topic)
        chunks = sums.to_delayed()
        own = [number for number, party in enumerate(parties) if party == self.exit.party]
        with self.exit.failing_together():
            if own:
                if rows.sample_weight is not None:
                    require_weighted_rows(self.exit, rows.sample_weight.blocks[own])
                results = compute(*chunks[own])
            else:
                with pretending():
                    results = (chunks[0].compute(scheduler="synchronous"),)
            return [self._make_pool(topic).total(add_all(*np.concatenate(results)))]

    def _make_pool(self, topic: Topic) -> Pool:
        return Pool(self.exit, topic, self._list_classes)

    def _list_classes(self) -> list[Any]:
        if self._rare_classes:
            require_rare(self.exit, self._rare_classes)
        if hiding := [party for party, store in self._stores.items() if store.hides_classes]:
            raise IncompatibleError(
                f"this call needs the classes, which party {join_reprs(hiding)} names only with "
                "--allow rare-categories"
            )
        listed = (store.classes for store in self._stores.values())
        return sorted({label for own in listed if own is not None for label in own.tolist()})

    def _count_labels(self, party: str, labels: da.Array) -> dict[Any, int]:
        topic = Topic("a stratified split", {party: len(labels)})
        self.exit.require_rows(party, len(labels))
        classes = self._list_classes()

        def parse(counts: Any) -> dict[Any, int]:
            expect(all(type(n) is int and n >= 0 for n in counts) and sum(counts) == len(labels))
            return {label: n for label, n in zip(classes, counts, strict=True) if n}

        with self.exit.failing_together():
            own = count_labels(party, labels) if party == self.exit.party else {}
            counts = [own.get(label, 0) for label in classes]
            return self.exit.publish(topic, "class counts", counts, parse)[party]


def _get_exit() -> Exit:
    site = get_site()
    if not isinstance(site, Site):
        raise StudyError(WRONG_THREAD)
    return site.exit


class _StudyRows(JoinedRows):
    """The rows of all sites, whose selections follow the sites' policies."""

    def _choose_chunks(self, party: str, rows: NDArray[np.int64]) -> tuple[int, ...]:
        """Go by the number of rows alone, since only their party may know their positions."""
        _get_exit().require_rows(party, len(np.unique(rows)))
        (store,) = (owner.dataset for owner in self.owners if owner.name == party)
        n_chunks = math.ceil(len(rows) / max(store.grid.row_chunks))
        return tuple(split_evenly(len(rows), n_chunks))

    def _disclose_bins(self, operation: str) -> None:
        _get_exit().require("histograms", operation)

    def _explain_refused_bins(self) -> str:
        return _get_exit().explain_refusal("histograms")

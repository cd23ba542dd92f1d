"""Runs a study's script at one site, on a dataset that stands for the rows of all."""

from __future__ import annotations

import hashlib
import math
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from types import ModuleType
from typing import Any, cast

import dask.array as da
import numpy as np
from numpy.typing import NDArray

from dask_dml._call.runtime.study import get_site, running_at
from dask_dml._data.blocks.block_source import DaskSource, Source
from dask_dml._data.blocks.parties.results import PartyArray, SummedRows
from dask_dml._data.collections.chunking import split_evenly
from dask_dml._data.collections.compute import compute
from dask_dml._data.parties.federated_dataset import JoinedRows
from dask_dml._data.parties.join import PartyReader, join_rows
from dask_dml._data.values.filters import RowFilter
from dask_dml._data.zarr.dataset import Dataset, list_classes, open_party_dataset
from dask_dml._engine.executor import Executor
from dask_dml._engine.sums import add_all
from dask_dml._tools.study.answers import Pool
from dask_dml._tools.study.disclosure import DisclosureRules, list_local_columns
from dask_dml._tools.study.executor import StudyExecutor, count_by_party, make_topic
from dask_dml._tools.study.exit import Exit, Topic, expect
from dask_dml._tools.study.link import WRONG_THREAD, Link
from dask_dml._tools.study.policy import Permission
from dask_dml._tools.study.roster import Roster
from dask_dml._tools.study.stores import exchange_stores, pretending, require_rare
from dask_dml._transport.nats import BrokerConnection
from dask_dml._utils.objects import join_reprs
from dask_dml._utils.version import __version__
from dask_dml.errors import IncompatibleError, StudyError
from dask_dml.model_selection._party_splits import count_labels, deal_turns

# How long a site stays for those that may lack its last message, after success and after failure.
_FAREWELL_S = 60.0
_ABORT_S = 3.0
_TWIN_S = 1.0  # see `Link.meet`
# On a slow uplink, a ping waits behind a fragment for each other site.
_PING_S = 20


@contextmanager
def connect(link: Link, roster: Roster, timeout_s: float) -> Iterator[None]:
    """Meet the other sites at the broker, and tell them when this one is done or has failed."""
    connection = BrokerConnection(
        roster.broker,
        link.subjects,
        lambda message: link.receive(message.subject, message.data),
        tls=roster.make_tls_context(),
        setting="`broker` and `ca` in the roster",
        patience_s=timeout_s,
        ping_s=_PING_S,
    )
    patience_s = _ABORT_S
    with closing(connection):
        try:
            link.meet(connection.publish, _TWIN_S)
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
        self._stores, secrets = exchange_stores(exit, store)
        self._rare_classes = secrets.rare_classes
        self.rules = DisclosureRules(
            exit,
            n_rows={party: each.n_rows for party, each in self._stores.items()},
            weight=self._stores[exit.party].sample_weight,
            secrets=secrets,
            local_columns=list_local_columns([each.categories for each in self._stores.values()]),
        )

    def join(self) -> JoinedRows:
        """Return the dataset that the script gets."""
        joined = join_rows(self._stores, self)
        positions = np.concatenate([np.arange(len(span)) for span in joined.party_rows.values()])
        return _StudyRows(**vars(joined), _positions=positions)

    def open(self, party: str, store: object, storage_options: object) -> Dataset:
        return cast(Dataset, store)

    def open_executor(self, source: Source, open_own: Callable[[Source], Executor]) -> Executor:
        """Return the executor for rows of the study."""
        assert isinstance(source, DaskSource)
        return StudyExecutor(source, self.exit, self.rules, self._make_pool, open_own)

    def require_histograms(self, operation: str) -> None:
        """Raise IncompatibleError unless all sites allow histograms."""
        self.exit.require("histograms", operation)

    def explain_refusal(self, permission: Permission) -> str:
        """Say who does not give a permission, or return "" if all do."""
        return self.exit.explain_refusal(permission)

    def select_refused_features(self, executor: Executor) -> NDArray[np.bool_]:
        """Return a mask of the features, and last the target, of which no totals are allowed."""
        assert isinstance(executor, StudyExecutor)
        revealing = self.rules.select_revealing(
            executor.source.feature_names, executor.count_values()
        )
        return revealing.is_rare | (revealing.is_local & bool(self.explain_refusal("per-party")))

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
        self.rules.use_rows(topic.n_rows)
        chunks = sums.to_delayed()
        own = [number for number, party in enumerate(parties) if party == self.exit.party]
        if rows.sample_weight is not None:
            self.rules.use_weights(rows.sample_weight.blocks[own] if own else None)
        with self.exit.failing_together():
            if own:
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
        classes = [own.tolist() for own in listed if own is not None]
        if list_local_columns([{"y": own} for own in classes]):
            self.exit.require("per-party", "a class that only one or two sites have")
        return sorted({label for own in classes for label in own})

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


def _get_site() -> Site:
    site = get_site()
    if not isinstance(site, Site):
        raise StudyError(WRONG_THREAD)
    return site


@dataclass(frozen=True, repr=False, eq=False, kw_only=True)
class _StudyRows(JoinedRows):
    """The rows of all sites, whose selections follow the sites' policies."""

    # The position of each row in its party's store. Those of other parties may be made up.
    _positions: NDArray[np.int64]

    def _choose_chunks(self, party: str, rows: NDArray[np.int64]) -> tuple[int, ...]:
        """Go by the number of rows alone, since only their party may know their positions."""
        _get_site().exit.require_rows(party, len(np.unique(rows)))
        (store,) = (owner.dataset for owner in self.owners if owner.name == party)
        n_chunks = math.ceil(len(rows) / max(store.grid.row_chunks))
        return tuple(split_evenly(len(rows), n_chunks))

    def _take(self, rows: NDArray[np.int64], chunks: Mapping[str, Sequence[int]]) -> _StudyRows:
        site = _get_site()
        taken = cast(_StudyRows, super()._take(rows, chunks))
        positions = self._positions[rows]
        spans = taken.party_rows
        own = spans.get(site.exit.party, range(0))
        n_rows = {party: len(span) for party, span in spans.items()}
        site.rules.select(positions[own.start : own.stop], n_rows)
        return replace(taken, _positions=positions)

    def _match(self, row_filter: RowFilter) -> NDArray[np.bool_]:
        """Each site tests its own rows. Of the others, it learns only how many match."""
        site = _get_site()
        site_exit = site.exit
        spans = self.party_rows
        own = spans.get(site_exit.party, range(0))
        mask = np.zeros(self.n_rows, np.bool_)
        lazy = self._match_lazily(row_filter, row_filter.columns)

        def parse(n_rows: Any) -> int | None:
            expect(n_rows is None or (type(n_rows) is int and n_rows >= 0))
            return cast("int | None", n_rows)

        with site_exit.failing_together():
            if own:
                (mask[own.start : own.stop],) = compute(lazy[own.start : own.stop])
            site.rules.check_filter(row_filter.columns, self._positions[mask])
            n_own = int(mask.sum())
            are_few = 0 < n_own < site_exit.policy.min_rows
            if are_few:
                site_exit.needed.add("resampling")
            is_hidden = are_few and "resampling" not in site_exit.policy.allows
            topic = Topic(f"the filter {row_filter}", {party: len(spans[party]) for party in spans})
            counts = site_exit.publish(topic, "number of rows", None if is_hidden else n_own, parse)
        for party, n_rows in counts.items():
            if n_rows is None:
                raise IncompatibleError(
                    f"{topic.name} leaves party {party!r} with fewer rows than its --min-rows: "
                    "choose a larger group, or that site needs --allow resampling"
                )
            if party != site_exit.party:
                mask[spans[party].start : spans[party].stop][:n_rows] = True
        return mask

    def _disclose_bins(self, operation: str) -> None:
        _get_site().require_histograms(operation)

    def _explain_refused_bins(self) -> str:
        return _get_site().explain_refusal("histograms")

"""The one way out of a site. Whatever passes is allowed by all sites' policies, and is logged.

Data leaves either as a share of a masked sum (`Exit.add`), or as one of the few kinds of JSON in
`Published` (`Exit.publish`). A message never describes its own layout: each site expects that of
its own.
"""

from __future__ import annotations

import hashlib
import json
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import pairwise, starmap
from typing import IO, Any, Literal, TypedDict, TypeVar

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.blocks.parties.access import MIN_GROUP_ROWS
from dask_dml._tools.study.link import VIEW_BYTES, Link, Outgoing, derive_key, malformed
from dask_dml._tools.study.masks import ShareFormat, add_slices, count_total_bytes
from dask_dml._tools.study.policy import PERMISSIONS, Permission, Policy
from dask_dml._utils.batches import even_edges
from dask_dml._utils.hashing import hash_value
from dask_dml._utils.objects import join_reprs
from dask_dml.errors import IncompatibleError, StudyError

T = TypeVar("T")
Published = Literal[
    "terms", "description of the store", "class counts", "number of rows", "rounded ranges", "end"
]

_MAX_JSON_BYTES = 2**24
# A message begins with its sender's view, and a hash of its kind and topic.
_STEP_BYTES = 16
_PREFIX_BYTES = VIEW_BYTES + _STEP_BYTES
_FAILED = b"failed"
# Each site adds one slice of a larger share. That takes one more exchange, and far less traffic.
_SLICED_BYTES = 2**15
_FINGERPRINT_DIGITS = 12  # hexadecimal ones, which leave room for a sum in 64 bits
_LOCKSTEP_ADVICE = (
    "All sites must make the same calls: give each split and search a random_state, and let "
    "nothing depend on the site. In a fit, rounding can also cause this, if tol is very small"
)


@dataclass(frozen=True)
class Topic:
    """What is being computed, and how many rows each party gives to it.

    Every message carries a hash of its topic, so sites that have parted ways notice it.
    """

    name: str
    n_rows: Mapping[str, int]
    parameters: str = ""  # those of the estimator


class RunSummary(TypedDict):
    """What a site has done in one run. ``sent`` counts its messages by kind."""

    sent: dict[str, int]
    n_exchanges: int
    n_bytes: int
    n_dropped: int
    needs: list[Permission]


def expect(condition: object) -> None:
    """Reject a received value. Use this in a function that `Exit.publish` parses with."""
    if not condition:
        raise ValueError


def fingerprint(value: object) -> int:
    """Return a hash whose sum over all sites tells whether they have the same value."""
    return int(hash_value(value)[:_FINGERPRINT_DIGITS], base=16)


class Exit:
    """Exchanges data with the other sites, once `agree` has been called."""

    def __init__(self, link: Link, policy: Policy, log: IO[str]) -> None:
        self.party = link.party
        self.parties = link.parties
        self.policy = policy
        self.n_messages: Counter[str] = Counter()
        self.needed: set[Permission] = set()  # including those that were refused
        self._link = link
        self._log = log
        self._policies: dict[str, Policy] = {}
        self._failure: Exception | None = None

    def agree(self, terms: Mapping[str, str]) -> None:
        """Check that all sites have the same terms, and learn their policies."""

        def parse(theirs: Any) -> tuple[list[str], Policy]:
            policy = Policy(frozenset(theirs["allows"]), theirs["min_rows"])
            expect(policy.allows <= set(PERMISSIONS) and type(policy.min_rows) is int)
            return [name for name in terms if theirs[name] != terms[name]], policy

        own = {**terms, "allows": sorted(self.policy.allows), "min_rows": self.policy.min_rows}
        replies = self.publish(self.make_topic("start"), "terms", own, parse)
        for name in terms:
            if others := [party for party, (unlike, _) in replies.items() if name in unlike]:
                raise StudyError(
                    f"party {join_reprs(others)} has another {name} than this site, whose is "
                    f"{terms[name]}: give all sites the same, and start them again"
                )
        self._policies = {party: policy for party, (_, policy) in replies.items()}

    def make_topic(self, name: str) -> Topic:
        """Return a topic that concerns all parties, but no selection of rows."""
        return Topic(name, dict.fromkeys(self.parties, 0))

    def summarize(self) -> RunSummary:
        """Return the summary, and end the log with it."""
        summary = RunSummary(
            sent=dict(self.n_messages),
            n_exchanges=self._link.n_exchanges,
            n_bytes=self._link.sent_bytes,
            n_dropped=self._link.n_dropped,
            needs=sorted(self.needed),
        )
        self._write_log(about="summary", **summary)
        return summary

    # -- the policies -----------------------------------------------------------------------

    def explain_refusal(self, permission: Permission) -> str:
        """Say who does not give a permission, or return "" if all do."""
        refusing = [party for party, own in self._policies.items() if permission not in own.allows]
        if not refusing:
            return ""
        return f"needs --allow {permission}, which party {join_reprs(refusing)} does not give"

    def require(self, permission: Permission, purpose: str) -> None:
        """Raise IncompatibleError unless all sites give a permission."""
        self.needed.add(permission)
        if refusal := self.explain_refusal(permission):
            self._write_log(sent="nothing", about=purpose, refused=permission)
            raise IncompatibleError(f"{purpose} {refusal}")

    def require_own(self, permission: Permission, problem: str) -> None:
        """Raise IncompatibleError unless this site gives a permission. Only it sees the error."""
        self.needed.add(permission)
        if permission not in self.policy.allows:
            raise IncompatibleError(f"{problem}, or pass --allow {permission}")

    def require_rows(self, party: str, n_rows: int) -> None:
        """Refuse a selection whose size alone tells all sites that it has too few rows."""
        policy = self._policies[party]
        if n_rows < policy.min_rows:
            self.needed.add("resampling")
        if n_rows < (MIN_GROUP_ROWS if "resampling" in policy.allows else policy.min_rows):
            raise IncompatibleError(
                f"the selection has only {n_rows} rows of party {party!r}, whose --min-rows is "
                f"{policy.min_rows}: use a larger test_size or fewer folds"
            )

    def check(self, topic: Topic) -> None:
        """Raise IncompatibleError unless sums over these rows are allowed."""
        if absent := [party for party in self.parties if party not in topic.n_rows]:
            self.require("per-party", f"a total without the rows of {join_reprs(absent)}")
        for party, n_rows in topic.n_rows.items():
            self.require_rows(party, n_rows)

    # -- exchanges --------------------------------------------------------------------------

    def add(
        self, topic: Topic, arrays: Sequence[NDArray[Any]], form: str = ""
    ) -> list[NDArray[Any]]:
        """Return the sums of arrays over the topic's parties. Other sites give only the shapes.

        ``form`` says what the arrays mean. It is not sent, but masks cancel only if all agree.
        """
        self.check(topic)
        kind = "masked sums" if len(topic.n_rows) > 1 else "sums of one party"
        return self._add(topic, kind, arrays, form)

    def compare(self, subject: str, *arrays: NDArray[Any]) -> list[NDArray[Any]]:
        """Return the masked sums of flags or fingerprints, which describe sites and not rows."""
        integers = [array.astype(np.int64) for array in arrays]
        return self._add(self.make_topic(subject), "masked checks", integers, form="")

    def is_unanimous(self, subject: str, value: object) -> bool:
        """Whether all sites have the same value."""
        own = fingerprint(value)
        (total,) = self.compare(subject, np.array(own))
        return bool(total == len(self.parties) * own)

    def _add(
        self, topic: Topic, kind: str, arrays: Sequence[NDArray[Any]], form: str
    ) -> list[NDArray[Any]]:
        share_format = ShareFormat(arrays)
        share = b""
        if self.party in topic.n_rows:
            layout = [(array.shape, array.dtype.name) for array in arrays]
            purpose = f"{self._link.n_exchanges + 1} {topic} {form} {layout}".encode()
            seeds = {party: derive_key(key, purpose) for party, key in self._link.mask_keys.items()}
            share = share_format.mask(
                arrays,
                added=[seeds[party] for party in topic.n_rows if party > self.party],
                subtracted=[seeds[party] for party in topic.n_rows if party < self.party],
            )
        n_bytes = share_format.n_bytes
        n_values = sum(array.size for array in arrays)
        if n_bytes > _SLICED_BYTES and len(topic.n_rows) > 2:
            edges = even_edges(n_bytes, len(topic.n_rows))
            totals = share_format.add(self._add_slices(topic, kind, share, edges), edges)
        else:
            shares = self._exchange(topic, kind, share, n_bytes, n_values=n_values)
            self._check_sizes(topic, shares, dict.fromkeys(shares, n_bytes))
            totals = share_format.add(shares.values())
        if totals is None:
            raise self.reject_total(topic)
        return totals

    def _add_slices(
        self, topic: Topic, kind: str, share: bytes, edges: Sequence[int]
    ) -> Iterable[bytes]:
        """Have each of the topic's parties add one slice of all shares, and return their totals."""
        spans = dict(zip(topic.n_rows, starmap(slice, pairwise(edges)), strict=True))
        sizes = {party: span.stop - span.start for party, span in spans.items()}
        own_bytes = sizes.get(self.party, 0)
        sent = {party: share[spans.get(party, slice(0))] for party in self.parties}
        slices = self._exchange(topic, kind, sent, own_bytes)
        self._check_sizes(topic, slices, dict.fromkeys(slices, own_bytes))
        total = add_slices(list(slices.values())) if share else b""
        sizes = {party: count_total_bytes(size) for party, size in sizes.items()}
        totals = self._exchange(topic, "a slice of the total", total, max(sizes.values()))
        self._check_sizes(topic, totals, sizes)
        return totals.values()

    def _check_sizes(
        self, topic: Topic, bodies: Mapping[str, bytes], sizes: Mapping[str, int]
    ) -> None:
        for party, body in bodies.items():
            if len(body) != sizes[party]:
                raise self._fail(malformed(party, f"its share of {topic.name} has another size"))

    def reject_total(self, topic: Topic) -> Exception:
        """End the study, and return the error for a total that no real rows could give."""
        others = join_reprs(party for party in topic.n_rows if party != self.party)
        return self._fail(
            StudyError(
                f"the total of {topic.name} is impossible: one of {others} has sent a false share, "
                "an integer has overflowed, or the sites' answers differ in form. Masks hide which"
            )
        )

    def publish(
        self, topic: Topic, kind: Published, value: object, parse: Callable[[Any], T]
    ) -> dict[str, T]:
        """Send a value unmasked if this site is among the topic's parties; return all theirs."""
        body = json.dumps(value).encode() if self.party in topic.n_rows else b""
        parsed = {}
        for party, text in self._exchange(topic, kind, body, _MAX_JSON_BYTES, value=value).items():
            try:
                parsed[party] = parse(json.loads(text))
            except (ArithmeticError, LookupError, RecursionError, TypeError, ValueError):
                raise self._fail(malformed(party, f"invalid {kind}")) from None
        return parsed

    @contextmanager
    def failing_together(self) -> Iterator[None]:
        """Tell the others if the enclosed code raises. A script can go on only if they all did."""
        try:
            yield
        except Exception as error:
            if self._failure is None and not isinstance(error, StudyError):
                self._write_log(sent="a notice of failure")
                self._failure = error
                with suppress(StudyError):
                    if set(self._link.exchange(_FAILED, len(_FAILED)).values()) == {_FAILED}:
                        self._failure = None
            raise

    def _exchange(
        self, topic: Topic, kind: str, body: Outgoing, max_bytes: int, **details: object
    ) -> dict[str, bytes]:
        if self._failure is not None:  # The script has caught it.
            raise StudyError(
                f"the study cannot go on after an error that not all sites had: {self._failure}"
            )
        if n_bytes := len(body) if isinstance(body, bytes) else sum(map(len, body.values())):
            self.n_messages[kind] += 1
            rows = {party: n_rows for party, n_rows in topic.n_rows.items() if n_rows}
            self._write_log(sent=kind, about=topic.name, rows=rows, n_bytes=n_bytes, **details)
        # Rosters are compared in the terms, so those must get through even if they differ.
        label = kind if kind == "terms" else f"{kind} {topic}"
        step = hashlib.blake2b(label.encode(), digest_size=_STEP_BYTES).digest()
        view = self._link.view
        prefix = view + step
        if isinstance(body, bytes):
            messages = self._link.exchange(prefix + body, _PREFIX_BYTES + max_bytes)
        else:
            each_own = {party: prefix + own for party, own in body.items()}
            messages = self._link.exchange(each_own, _PREFIX_BYTES + max_bytes)
        if failed := [party for party, message in messages.items() if message == _FAILED]:
            problem = f"party {join_reprs(failed)} has failed or refused at {topic.name}"
            raise self._fail(StudyError(f"{problem}, and only its own output says why"))
        if unlike := [party for party, message in messages.items() if not message.startswith(view)]:
            raise self._fail(
                StudyError(
                    f"party {join_reprs(unlike)} reports other messages than this site has seen "
                    f"before {topic.name}: some site has not sent the same to all. Discard the "
                    "results of this run, and find out which site has changed its software"
                )
            )
        if astray := [party for party, theirs in messages.items() if not theirs.startswith(prefix)]:
            problem = f"party {join_reprs(astray)} sent something else than {kind} for {topic.name}"
            raise self._fail(StudyError(f"{problem}. {_LOCKSTEP_ADVICE}"))
        return {party: messages[party][_PREFIX_BYTES:] for party in topic.n_rows}

    def _fail(self, error: StudyError) -> StudyError:
        self._failure = error
        return error

    def _write_log(self, **entry: object) -> None:
        time = datetime.now(UTC).isoformat(timespec="seconds")
        line = {"time": time, "exchange": self._link.n_exchanges + 1, **entry}
        self._log.write(json.dumps(line) + "\n")
        self._log.flush()

"""Retries requests to remote stores, and explains their errors.

Object stores can be unresponsive for several seconds or throttle their clients, so such requests
are retried. Requests that are denied are not retried, and the error explains how to pass
credentials.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import re
import time
from collections.abc import (
    Awaitable,
    Callable,
    Iterator,
    Mapping,
)
from contextlib import contextmanager
from typing import Any, TypeVar, cast
from urllib.parse import parse_qsl, quote, urlsplit

from dask_dml._utils.config import read_store_wait_s
from dask_dml._utils.paths import (
    is_remote_url,
    without_secrets,
)
from dask_dml.errors import StoreError

logger = logging.getLogger(__name__)
T = TypeVar("T")

_FIRST_PAUSE_S = 0.2
_LONGEST_PAUSE_S = 5.0
_MAX_DOUBLINGS = 8
_TRANSIENT_STATUSES = {408, 429, *range(500, 600)} - {501}
_REFUSED_STATUSES = {401, 403}
# Errors without an HTTP status are recognized by class name or errno name, because the client
# libraries of the object stores may not be installed.
_TRANSIENT_NAMES = re.compile(
    "Connection|Timeout|HTTPClientError|PayloadError|ProtocolError|TransportError"
    "|ServiceRe(quest|sponse)Error|EAGAIN|EBUSY|EHOST|ENET"
)
_REFUSED_NAMES = re.compile("PermissionError|Credentials|Authentication|TokenRetrieval")
# Storage options that are not secret. The values of all others are redacted from error messages.
_PUBLIC_OPTIONS = {"endpoint_url", "region_name"}
# Shorter strings are not redacted, since they would match parts of ordinary words.
_MIN_SECRET_LENGTH = 4


class RetryingAccess:
    """Sends requests to one remote store, retrying transient failures.

    ``url`` and the filesystem ``options`` may contain secrets, which are redacted from messages.
    ``wait_s`` is how many seconds to keep retrying. It defaults to the Dask configuration setting
    ``dml.store-wait``.
    """

    def __init__(
        self, url: str, options: Mapping[str, Any] | None = None, wait_s: float | None = None
    ) -> None:
        self.url = without_secrets(url)
        self._full_url = url
        self._options = dict(options or {})
        self._wait_s = read_store_wait_s() if wait_s is None else wait_s
        self._outage_start_s: float | None = None

    def __reduce__(self) -> tuple[type[RetryingAccess], tuple[object, ...]]:
        # A pickled copy, as sent to workers, keeps the retry timeout but forgets any outage.
        return RetryingAccess, (self._full_url, self._options, self._wait_s)

    async def request(self, call: Callable[[], Awaitable[T]]) -> T:
        """Await ``call()``, retrying with exponential backoff while the store is unresponsive.

        All requests share one deadline: ``wait_s`` after the store first stopped responding.
        Raises StoreError if the deadline passes, or if the store returns a permanent error.
        """
        started_s = time.monotonic()
        n_failures = 0
        while True:
            try:
                return self._note_answer(await call())
            except Exception as error:  # noqa: BLE001 - chaining it would leak secrets
                failure = error
            if not is_transient(failure):
                raise self.explain(failure)
            await asyncio.sleep(self._choose_pause_s(failure, started_s, n_failures))
            n_failures += 1

    def call(self, function: Callable[[], T]) -> T:
        """Like `request`, for a function that blocks. Its permanent errors stay as they are."""
        started_s = time.monotonic()
        n_failures = 0
        while True:
            try:
                return self._note_answer(function())
            except Exception as error:
                if not is_transient(error):
                    raise
                failure = error
            time.sleep(self._choose_pause_s(failure, started_s, n_failures))
            n_failures += 1

    def _note_answer(self, answer: T) -> T:
        if self._outage_start_s is not None:
            logger.warning("%s is responding again", self.url)
            self._outage_start_s = None
        return answer

    def _choose_pause_s(self, failure: Exception, started_s: float, n_earlier: int) -> float:
        """Return how long a failed request waits, or raise StoreError after the deadline."""
        remaining_s = self._note_outage(failure, started_s) + self._wait_s - time.monotonic()
        if remaining_s <= 0.0:
            raise StoreError(
                f"{self.url} has not responded for {self._wait_s:g} s "
                f"({self._describe(failure)}): try again when it does, or set dml.store-wait "
                "in Dask's configuration to wait longer"
            )
        backoff_s = _FIRST_PAUSE_S * 2.0 ** min(n_earlier, _MAX_DOUBLINGS)
        return min(backoff_s, _LONGEST_PAUSE_S, remaining_s)

    def _note_outage(self, failure: Exception, request_start_s: float) -> float:
        """Return when the current outage began, and log it if it is new."""
        previous_outage_s = self._outage_start_s
        if previous_outage_s is not None:
            # A request that started long after the previous outage began counts as a new outage.
            is_same_outage = request_start_s <= previous_outage_s + 2.0 * self._wait_s
            if is_same_outage:
                return previous_outage_s
        self._outage_start_s = time.monotonic()
        problem = f"{self.url} is not responding ({self._describe(failure)})"
        logger.warning("%s: waiting for it, up to %g s", problem, self._wait_s)
        return self._outage_start_s

    def explain(self, error: Exception) -> StoreError:
        """Convert an error to a StoreError. If access was denied, say how to pass credentials."""
        reason = self._describe(error)
        if not is_refused(error):
            return StoreError(
                f"{self.url} cannot be reached: {reason}. Check the URL and the store, and retry"
            )
        return StoreError(
            f"{self.url} refuses access ({reason}): give its credentials where it is opened or "
            "written, with storage_options={...} as in pandas and Dask, or set them in the "
            "environment of this process and of the workers"
        )

    def _describe(self, error: Exception) -> str:
        """Return an error's type and message, redacting any secrets from the URL and options."""
        text = f"{type(error).__name__}: {error}" if str(error) else type(error).__name__
        for secret in list_secrets(self._full_url, self._options):
            text = text.replace(secret, "...")
        return without_secrets(text)


def list_secrets(url: str, options: Mapping[str, Any]) -> list[str]:
    """Return what may be secret in a URL and its options, plain and quoted, the longest first."""
    parts = urlsplit(url)
    given = [options, parts.password, [value for _, value in parse_qsl(parts.query)]]
    plain = set(_iter_secrets(given))
    quoted = {quote(secret, safe="") for secret in plain}
    return sorted(plain | quoted, key=len, reverse=True)


def _iter_secrets(options: object) -> Iterator[str]:
    """Recursively yield every string in ``options`` that might be a secret."""
    if isinstance(options, Mapping):
        for name, value in options.items():
            if name not in _PUBLIC_OPTIONS:
                yield from _iter_secrets(value)
    elif isinstance(options, str) and len(options) >= _MIN_SECRET_LENGTH:
        yield options
    elif isinstance(options, list | tuple | set):
        for value in options:
            yield from _iter_secrets(value)


@contextmanager
def explain_access_errors(url: str, storage_options: Mapping[str, Any]) -> Iterator[None]:
    """Turn access-denied errors into a StoreError whose message says how to pass credentials."""
    try:
        yield
    except Exception as error:
        if not is_refused(error):
            raise
        raise RetryingAccess(url, storage_options).explain(error) from None


def is_transient(error: BaseException) -> bool:
    """Whether an error is worth retrying: a broken connection, timeout, HTTP 5xx or throttling."""
    status = get_http_status(error)
    if status:
        return status in _TRANSIENT_STATUSES
    return _matches(error, _TRANSIENT_NAMES)


def is_refused(error: BaseException) -> bool:
    """Whether an error means that access was denied, so that other credentials are needed."""
    return get_http_status(error) in _REFUSED_STATUSES or _matches(error, _REFUSED_NAMES)


def _matches(error: BaseException, names: re.Pattern[str]) -> bool:
    """Whether ``names`` matches the name of an error's class, of a base class or of its errno."""
    class_names = [cls.__name__ for cls in type(error).__mro__]
    errno_name = errno.errorcode.get(getattr(error, "errno", None) or 0, "")
    return names.search(" ".join([*class_names, errno_name])) is not None


def get_http_status(error: BaseException) -> int | None:
    """Return the HTTP status of an error or of its cause, or None if neither has one."""
    for candidate in (error, error.__cause__):
        response = getattr(candidate, "response", candidate)
        if isinstance(response, dict):  # botocore
            return cast(int | None, response.get("ResponseMetadata", {}).get("HTTPStatusCode"))
        for name in ("status", "status_code", "code"):
            status = getattr(response, name, None)
            if isinstance(status, int):
                return status
    return None


def options_of(
    store: object, storage_options: Mapping[str, Any] | None
) -> Mapping[str, Any] | None:
    """Return ``storage_options`` if ``store`` is a URL, and otherwise None."""
    return storage_options if is_remote_url(store) else None

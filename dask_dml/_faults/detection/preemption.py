"""Polls the cloud provider for a notice that this machine is about to be preempted.

Each provider serves these notices from a metadata service at a link-local address. Outside a cloud,
that address could belong to anyone, so it is only contacted if the machine looks like a cloud VM.

References
----------
Amazon EC2 User Guide, "Spot Instance interruption notices" and "EC2 instance rebalance
recommendations"; Compute Engine, "Create and use preemptible VMs"; Azure Virtual Machines,
"Scheduled Events for Linux VMs".
"""

from __future__ import annotations

import json
import math
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from tornado.httpclient import HTTPClientError, HTTPRequest, HTTPResponse
from tornado.httputil import HTTPInputError
from tornado.simple_httpclient import SimpleAsyncHTTPClient

from dask_dml._utils.cloud import METADATA_URL, detect_provider

_MAX_BODY_BYTES = 65_536
WORD = re.compile(r"[\w.=+/-]{1,1024}")

# Typical time between a notice and the shutdown of the machine, in seconds.
AWS_WARNING_S = 120.0
GOOGLE_WARNING_S = 30.0
# A worker is drained this long before its deadline. Azure announces some events a week ahead, and
# may still cancel them.
DRAIN_AHEAD_S = 300.0
# The kinds of Azure's scheduled events that end a machine's processes.
AZURE_ENDS = frozenset({"Preempt", "Terminate", "Redeploy", "Reboot"})

# If no provider responds, polling backs off exponentially between these two delays, in seconds.
FIRST_PAUSE_S = 60.0
LONGEST_PAUSE_S = 3600.0


@dataclass(frozen=True, slots=True)
class PreemptionNotice:
    """A cloud provider's announcement that this machine will be preempted."""

    source: str  # one of "aws", "google", "azure"
    # Unix time of the shutdown. If the provider gives none, its typical notice period is assumed.
    deadline_s: float
    detail: str  # human-readable description

    def is_due(self, now_s: float) -> bool:
        """Whether the deadline is near enough to give up the worker."""
        return self.deadline_s - now_s <= DRAIN_AHEAD_S


class PreemptionWatch:
    """Polls the cloud's metadata service for a preemption notice.

    - ``provider``: "auto", "aws", "google", "azure" or "none". "auto" uses `detect_provider`, or
      tries every provider if ``base_url`` is given. "none" disables polling.
    - ``base_url``: address of the metadata service, if it differs from the standard one.
    - ``timeout_s``: timeout of each request.
    - ``heed_rebalance``: whether to treat EC2 rebalance recommendations, which signal an elevated
      risk of interruption, as notices.
    - ``clock``: a function that returns the Unix time.
    """

    def __init__(
        self,
        provider: str = "auto",
        base_url: str | None = None,
        timeout_s: float = 0.5,
        *,
        heed_rebalance: bool = False,
        clock: Callable[[], float] = time.time,
    ) -> None:
        if provider not in {"auto", "none", *PROVIDERS}:
            raise ValueError(
                "PreemptionWatch(provider=...) must be 'auto', 'none' or one of "
                f"{', '.join(PROVIDERS)}, got {provider!r}"
            )
        if provider == "auto" and not base_url:  # With a URL, "auto" tries every provider there.
            provider = detect_provider()
        self._url = (base_url or METADATA_URL).rstrip("/")
        url = urlsplit(self._url)
        if url.scheme not in {"http", "https"} or not url.netloc:
            raise ValueError(
                f"PreemptionWatch(base_url={base_url!r}) must be an address like http://host:port"
            )
        self._timeout_s = timeout_s
        self._clock = clock
        self._providers = {
            name: read for name, read in PROVIDERS.items() if provider in ("auto", name)
        }
        if heed_rebalance and "aws" in self._providers:
            self._providers["aws"] = partial(_read_aws, heed_rebalance=True)
        self.source = ""  # name of the cloud provider whose service has responded, or "" if none
        self._next_poll_s = -math.inf
        self._pause_s = FIRST_PAUSE_S

    async def poll(self) -> PreemptionNotice | None:
        """Return the notice with the earliest deadline, or None if there is none or no response.

        Once a provider has responded, no other is asked. Until then, the polls back off.
        """
        now_s = self._clock()
        if now_s < self._next_poll_s:
            return None
        names = [self.source] if self.source else list(self._providers)
        for name in names:
            notices = await self._providers[name](self._send, now_s)
            if notices is not None:  # The provider has responded, possibly with an empty list.
                self.source = name
                return min(notices, key=lambda notice: notice.deadline_s, default=None)
        if not self.source:
            self._next_poll_s = now_s + self._pause_s
            self._pause_s = min(2.0 * self._pause_s, LONGEST_PAUSE_S)
        return None

    async def _send(self, path: str, headers: dict[str, str], method: str = "GET") -> HTTPResponse:
        """Send a request and return the response, with status 599 if the request failed."""
        # This client ignores proxy settings in the environment.
        client = SimpleAsyncHTTPClient(force_instance=True, max_body_size=_MAX_BODY_BYTES)
        request = HTTPRequest(
            self._url + path,
            method,
            headers,
            body=None if method == "GET" else b"",
            connect_timeout=self._timeout_s,
            request_timeout=self._timeout_s,
            # A metadata service never redirects, so a redirect would come from a captive portal.
            follow_redirects=False,
        )
        try:
            return await client.fetch(request, raise_error=False)
        except (OSError, HTTPClientError, HTTPInputError):
            return HTTPResponse(request, 599)
        finally:
            client.close()


# Sends a request to the metadata service, given its path, headers and method.
SendRequest = Callable[..., Awaitable[HTTPResponse]]
# A provider's current notices, or None if the metadata service belongs to a different provider.
Notices = list[PreemptionNotice] | None


async def _read_aws(send: SendRequest, now_s: float, heed_rebalance: bool = False) -> Notices:
    """Return EC2's notice, if it has one, or None if this is not an EC2 machine."""
    lifetime_header = {"X-aws-ec2-metadata-token-ttl-seconds": "60"}
    token = _read_token(await send("/latest/api/token", lifetime_header, "PUT"))
    if not token:
        return None
    token_header = {"X-aws-ec2-metadata-token": token}
    body = _json_object(await send("/latest/meta-data/spot/instance-action", token_header))
    if "action" in body:
        deadline_s = _epoch_s(body.get("time"), now_s + AWS_WARNING_S)
        detail = f"spot instance-action: {body['action']} at {body.get('time')}"
        return [PreemptionNotice("aws", deadline_s, detail)]
    if heed_rebalance:
        path = "/latest/meta-data/events/recommendations/rebalance"
        if since := _json_object(await send(path, token_header)).get("noticeTime"):
            deadline_s = _epoch_s(since, now_s) + AWS_WARNING_S
            return [PreemptionNotice("aws", deadline_s, f"rebalance recommendation of {since}")]
    return []


async def _read_google(send: SendRequest, now_s: float) -> Notices:
    """Return Google's notice, if it has one, or None if this is not a Google machine."""
    path = "/computeMetadata/v1/instance/preempted"
    response = await send(path, {"Metadata-Flavor": "Google"})
    if response.headers.get("Metadata-Flavor") != "Google":
        return None
    if _read_token(response) != "TRUE":
        return []
    return [PreemptionNotice("google", now_s + GOOGLE_WARNING_S, "preempted: TRUE")]


async def _read_azure(send: SendRequest, now_s: float) -> Notices:
    """Return Azure's notices for this machine, or None if it is not an Azure machine."""
    header = {"Metadata": "true"}
    path = "/metadata/instance/compute/name?api-version=2020-09-01&format=text"
    machine = _read_token(await send(path, header))
    if not machine:
        return None
    # The response also lists events for other VMs in the same availability set or scale set, so we
    # filter by machine name. Azure may take minutes to answer the first such request.
    path = "/metadata/scheduledevents?api-version=2020-07-01"
    notices = []
    events = _json_object(await send(path, header)).get("Events") or ()
    for event in events:
        if event.get("EventType") not in AZURE_ENDS:
            continue
        affected_machines = event.get("Resources") or ()
        if machine in affected_machines:
            # An event starts before its time if someone approves it.
            start = None if event.get("EventStatus") == "Started" else event.get("NotBefore")
            detail = f"{event['EventType']} of {machine}, not before {start or 'now'}"
            notices.append(PreemptionNotice("azure", _epoch_s(start, now_s), detail))
    return notices


PROVIDERS: dict[str, Callable[[SendRequest, float], Awaitable[Notices]]] = {
    "aws": _read_aws,
    "google": _read_google,
    "azure": _read_azure,
}


def _read_token(response: HTTPResponse) -> str:
    """Return the body of a successful response if it is a single word, and otherwise "".

    This rejects unrelated responses, such as an HTML page.
    """
    text = response.body.decode("utf-8", errors="replace").strip()
    return text if response.code == 200 and WORD.fullmatch(text) else ""


def _json_object(response: HTTPResponse) -> Mapping[str, Any]:
    """Parse the response body as a JSON object, or return an empty dict if it is not one."""
    try:
        body = json.loads(response.body) if response.code == 200 else {}
    except ValueError:
        return {}
    return body if isinstance(body, dict) else {}


def _epoch_s(text: Any, default_s: float) -> float:
    """Parse an ISO 8601 or RFC 1123 time as Unix time, assuming UTC if it has no time zone."""
    for parse in (datetime.fromisoformat, parsedate_to_datetime):
        try:
            when = parse(text)
        except (TypeError, ValueError):
            continue
        if when.tzinfo is None:
            when = when.replace(tzinfo=UTC)
        return when.timestamp()
    return default_s

"""Asks the cloud whether it is about to take this machine away.

Each cloud answers through a metadata service at a link-local address. Elsewhere that address may
belong to anybody, so it is contacted only if the machine shows that it is a cloud VM.

References
----------
Amazon EC2 User Guide, "Spot Instance interruption notices" and "EC2 instance rebalance
recommendations"; Compute Engine, "Create and use preemptible VMs"; Azure Virtual Machines,
"Scheduled Events for Linux VMs".
"""

from __future__ import annotations

import json
import math
import os
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from tornado.httpclient import HTTPClientError, HTTPRequest, HTTPResponse
from tornado.httputil import HTTPInputError
from tornado.simple_httpclient import SimpleAsyncHTTPClient

METADATA_URL = "http://169.254.169.254"
DMI_FOLDER = Path("/sys/class/dmi/id")
# Text in a DMI field or, for sandboxes that hide DMI, in an environment variable, that only the
# VMs of one provider have. Credentials and regions prove nothing, since laptops have them too.
DMI_EVIDENCE = (
    ("aws", "sys_vendor", "Amazon EC2"),
    ("aws", "bios_version", "amazon"),  # instances on Xen
    ("google", "product_name", "Google Compute Engine"),
    ("azure", "chassis_asset_tag", "7783-7084-3265-9085-8269-3286-77"),
)
ENVIRONMENT_EVIDENCE = (
    ("aws", "AWS_EXECUTION_ENV", "EC2"),
    ("azure", "AZ_BATCH_NODE_ID", ""),
)
MOST_BYTES = 65_536
WORD = re.compile(r"[\w.=+/-]{1,1024}")

# The usual time from the notice to the end of the machine.
AWS_WARNING_S = 120.0
GOOGLE_WARNING_S = 30.0
AZURE_ENDS = frozenset({"Preempt", "Terminate", "Redeploy", "Reboot"})

# Seconds until all providers are asked again if none answered; doubled each time.
FIRST_PAUSE_S = 60.0
LONGEST_PAUSE_S = 3600.0


@dataclass(frozen=True, slots=True)
class PreemptionNotice:
    """A cloud's announcement that it will take this machine away."""

    source: str  # one of "aws", "google", "azure"
    # Time since the epoch. If the provider gives none, its usual warning time is assumed.
    deadline_s: float
    detail: str  # text for people


def detect_provider() -> str:
    """Return the cloud that this machine belongs to, or "none", without using the network."""
    for provider, field, text in DMI_EVIDENCE:
        with suppress(OSError):
            if text in (DMI_FOLDER / field).read_text(errors="replace"):
                return provider
    for provider, variable, text in ENVIRONMENT_EVIDENCE:
        if variable in os.environ and text in os.environ[variable]:
            return provider
    return "none"


class PreemptionWatch:
    """Watches for a preemption notice of this machine's cloud.

    - ``provider``, one of "auto", "aws", "google", "azure", "none": "auto" is that of
      `detect_provider`, or with a ``base_url`` whichever answers there; "none" never asks.
    - ``base_url``: address of the metadata service, if it is not the usual one.
    - ``timeout_s``: time limit of a request.
    - ``heed_rebalance``: treat Amazon's rebalance recommendations, which announce a higher risk, as
      notices.
    - ``clock``: seconds since the epoch.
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
        if provider == "auto" and not base_url:
            provider = detect_provider()
        self._url = (base_url or METADATA_URL).rstrip("/")
        if urlsplit(self._url).scheme not in {"http", "https"} or not urlsplit(self._url).netloc:
            raise ValueError(
                f"PreemptionWatch(base_url={base_url!r}) must be an address as http://host:port"
            )
        self._timeout_s = timeout_s
        self._clock = clock
        self._providers = {n: read for n, read in PROVIDERS.items() if provider in ("auto", n)}
        if heed_rebalance and "aws" in self._providers:
            self._providers["aws"] = partial(_read_aws, heed_rebalance=True)
        self.source = ""  # the provider that was found; empty when there is none (yet)
        self._ask_after_s = -math.inf
        self._pause_s = FIRST_PAUSE_S

    async def poll(self) -> PreemptionNotice | None:
        """Ask the metadata service; returns None if it has no notice, or does not answer."""
        now_s = self._clock()
        if now_s < self._ask_after_s:
            return None
        for name in [self.source] if self.source else self._providers:
            notices = await self._providers[name](self._ask, now_s)
            if notices is not None:
                self.source = name
                return notices[0] if notices else None
        if not self.source:
            self._ask_after_s = now_s + self._pause_s
            self._pause_s = min(2.0 * self._pause_s, LONGEST_PAUSE_S)
        return None

    async def _ask(self, path: str, headers: dict[str, str], method: str = "GET") -> HTTPResponse:
        """Send a request; returns an answer of any HTTP status, 599 if there is none."""
        # This client ignores proxies of the environment.
        client = SimpleAsyncHTTPClient(force_instance=True, max_body_size=MOST_BYTES)
        request = HTTPRequest(
            self._url + path,
            method,
            headers,
            body=None if method == "GET" else b"",
            connect_timeout=self._timeout_s,
            request_timeout=self._timeout_s,
            # Redirects come from captive portals, and never from a metadata service.
            follow_redirects=False,
        )
        try:
            return await client.fetch(request, raise_error=False)
        except (OSError, HTTPClientError, HTTPInputError):
            return HTTPResponse(request, 599)
        finally:
            client.close()


# Sends a request to the metadata service, given its path, headers and method.
Ask = Callable[..., Awaitable[HTTPResponse]]
# The notices of a provider, or None if the metadata service is of another one.
Notices = list[PreemptionNotice] | None


async def _read_aws(ask: Ask, now_s: float, heed_rebalance: bool = False) -> Notices:
    lifetime = {"X-aws-ec2-metadata-token-ttl-seconds": "60"}
    if not (token := _word(await ask("/latest/api/token", lifetime, "PUT"))):
        return None
    session = {"X-aws-ec2-metadata-token": token}
    said = _json_object(await ask("/latest/meta-data/spot/instance-action", session))
    if "action" in said:
        deadline_s = _epoch_s(said.get("time"), now_s + AWS_WARNING_S)
        detail = f"spot instance-action: {said['action']} at {said.get('time')}"
        return [PreemptionNotice("aws", deadline_s, detail)]
    if heed_rebalance:
        path = "/latest/meta-data/events/recommendations/rebalance"
        if since := _json_object(await ask(path, session)).get("noticeTime"):
            deadline_s = _epoch_s(since, now_s) + AWS_WARNING_S
            return [PreemptionNotice("aws", deadline_s, f"rebalance recommendation of {since}")]
    return []


async def _read_google(ask: Ask, now_s: float) -> Notices:
    path = "/computeMetadata/v1/instance/preempted"
    answer = await ask(path, {"Metadata-Flavor": "Google"})
    if answer.headers.get("Metadata-Flavor") != "Google":
        return None
    if _word(answer) != "TRUE":
        return []
    return [PreemptionNotice("google", now_s + GOOGLE_WARNING_S, "preempted: TRUE")]


async def _read_azure(ask: Ask, now_s: float) -> Notices:
    header = {"Metadata": "true"}
    path = "/metadata/instance/compute/name?api-version=2020-09-01&format=text"
    if not (machine := _word(await ask(path, header))):
        return None
    # The events are those of all machines of a set. The first answer may take minutes.
    path = "/metadata/scheduledevents?api-version=2020-07-01"
    notices = []
    for event in _json_object(await ask(path, header)).get("Events") or ():
        if event.get("EventType") in AZURE_ENDS and machine in (event.get("Resources") or ()):
            # An event that has started has no time.
            start = event.get("NotBefore")
            detail = f"{event['EventType']} of {machine}, not before {start or 'now'}"
            notices.append(PreemptionNotice("azure", _epoch_s(start, now_s), detail))
    return notices


PROVIDERS: dict[str, Callable[[Ask, float], Awaitable[Notices]]] = {
    "aws": _read_aws,
    "google": _read_google,
    "azure": _read_azure,
}


def _word(answer: HTTPResponse) -> str:
    """Return the word in an answer; empty if it is something else, such as a web page."""
    text = answer.body.decode("utf-8", errors="replace").strip()
    return text if answer.code == 200 and WORD.fullmatch(text) else ""


def _json_object(answer: HTTPResponse) -> Mapping[str, Any]:
    """Return the JSON object in an answer; empty if there is none."""
    try:
        said = json.loads(answer.body) if answer.code == 200 else {}
    except ValueError:
        return {}
    return said if isinstance(said, dict) else {}


def _epoch_s(text: Any, otherwise_s: float) -> float:
    """Convert an ISO 8601 or RFC 1123 time to seconds since the epoch; UTC is the default zone."""
    for parse in (datetime.fromisoformat, parsedate_to_datetime):
        try:
            when = parse(text)
        except (TypeError, ValueError):
            continue
        return (when if when.tzinfo else when.replace(tzinfo=UTC)).timestamp()
    return otherwise_s

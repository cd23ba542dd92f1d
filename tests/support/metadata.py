"""A stand-in for a cloud's metadata service, which announces preemptions."""

from __future__ import annotations

import json
import threading
import time
from datetime import UTC, datetime
from email.utils import format_datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

MACHINE = "stand-in-0"


class StandInMetadata:
    """A metadata service in a thread, with the answers of "aws", "google" or "azure".

    `PreemptionWatch` takes its `url`, and workers take it from the setting ``dml.preemption.url``.
    `requests` lists the paths that were asked for.
    """

    def __init__(self, provider="aws"):
        self.provider = provider
        self.requests = []
        self._token = "token"
        self.withdraw()

    def __enter__(self):
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), make_handler(self))
        self._server.daemon_threads = True
        self.url = f"http://127.0.0.1:{self._server.server_address[1]}"
        threading.Thread(target=self._server.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *exception):
        self._server.shutdown()
        self._server.server_close()

    def announce(self, deadline_s, *, kind="Preempt", machine=MACHINE):
        """Announce that a machine will be switched off; only Azure tells the event's kind."""
        self._deadline_s = deadline_s
        not_before = datetime.fromtimestamp(deadline_s, UTC)
        self._events.append(
            {
                "EventId": f"00000000-0000-0000-0000-{len(self._events):012}",
                "EventType": kind,
                "ResourceType": "VirtualMachine",
                "Resources": [machine],
                "EventStatus": "Scheduled",
                "NotBefore": format_datetime(not_before, usegmt=True),
            }
        )

    def start_event(self):
        """Start Azure's latest event before its time, as an approval does."""
        self._events[-1] = self._events[-1] | {"EventStatus": "Started", "NotBefore": ""}

    def withdraw(self):
        """Withdraw all announcements."""
        self._deadline_s = self._recommended_s = None
        self._events = []

    def recommend_rebalance(self):
        """Announce a raised risk of preemption, as Amazon does."""
        self._recommended_s = time.time()

    def expire_tokens(self):
        """Refuse all session tokens given so far, as Amazon does after some hours."""
        self._token += "-renewed"

    def answer(self, method, path, headers):
        """Return status and text; names of headers are in lower case."""
        self.requests.append(path)
        found = getattr(self, f"_answer_as_{self.provider}")(method, path, headers)
        return found or (404, "Not Found")

    def _answer_as_aws(self, method, path, headers):
        if path == "/latest/api/token":
            is_right = method == "PUT" and "x-aws-ec2-metadata-token-ttl-seconds" in headers
            return (200, self._token) if is_right else (400, "Bad Request")
        if headers.get("x-aws-ec2-metadata-token") != self._token:
            return 401, "Unauthorized"
        if path == "/latest/meta-data/spot/instance-action" and self._deadline_s:
            return 200, json.dumps({"action": "terminate", "time": as_iso(self._deadline_s)})
        if path == "/latest/meta-data/events/recommendations/rebalance" and self._recommended_s:
            return 200, json.dumps({"noticeTime": as_iso(self._recommended_s)})
        return None

    def _answer_as_google(self, method, path, headers):
        if headers.get("metadata-flavor") != "Google":
            return 403, "Missing Metadata-Flavor:Google header."
        if path == "/computeMetadata/v1/instance/preempted":
            return 200, "TRUE" if self._deadline_s else "FALSE"
        return None

    def _answer_as_azure(self, method, path, headers):
        if headers.get("metadata") != "true":
            return 400, '{"error": "Bad request. Required metadata header not specified"}'
        if path == "/metadata/instance/compute/name":
            return 200, MACHINE
        if path != "/metadata/scheduledevents":
            return None
        return 200, json.dumps({"DocumentIncarnation": 1, "Events": self._events})


def as_iso(time_s):
    return datetime.fromtimestamp(time_s, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def make_handler(metadata):
    """Make the class that handles requests to a server."""

    class Handler(BaseHTTPRequestHandler):
        def reply(self):
            headers = {name.lower(): value for name, value in self.headers.items()}
            status, text = metadata.answer(self.command, urlsplit(self.path).path, headers)
            self.send_response(status)
            if metadata.provider == "google":
                self.send_header("Metadata-Flavor", "Google")
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text.encode())

        do_GET = do_PUT = reply

        def log_message(self, *arguments):
            """Keep stderr quiet."""

    return Handler

"""An S3 server in this process, which delays and counts its requests."""

import logging
import os
import threading
import time
import uuid
from contextlib import contextmanager
from typing import NamedTuple
from unittest.mock import patch

_CONDITIONS = ("HTTP_IF_MATCH", "HTTP_IF_NONE_MATCH")


class Request(NamedTuple):
    ended_s: float
    started_s: float
    n_bytes: int
    line: str
    condition: str


class SlowBucket:
    """A WSGI application. It denies the requests for whose line ``refuses`` returns True.

    Those that ``loses_answer`` picks are carried out, but reported as failed.
    """

    def __init__(self):
        from moto.moto_server.werkzeug_app import create_backend_app

        self.url = f"s3://b{uuid.uuid4().hex}"
        self.requests = []
        self.refuses = lambda line: False
        self.loses_answer = lambda line: False
        self.knows_conditions = True
        self._changing = threading.Lock()
        self._delay_s = 0.0
        self._store = create_backend_app("s3")

    def __call__(self, environ, start_response):
        started_s = time.monotonic()
        line = f"{environ['REQUEST_METHOD']} {environ['RAW_URI']}"
        if self.refuses(line):
            start_response("403 Forbidden", [])
            return [b"<Error><Code>AccessDenied</Code><Message>Denied</Message></Error>"]
        condition = next((name for name in _CONDITIONS if name in environ), "")
        if condition and line.startswith("PUT") and not self.knows_conditions:
            environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"]))
            start_response("501 Not Implemented", [])
            return [b"<Error><Code>NotImplemented</Code><Message>A header</Message></Error>"]
        threading.Event().wait(self._delay_s)
        answer = []
        # moto tests a condition and then writes, whereas S3 does both in one step.
        with self._changing:
            body = list(self._store(environ, lambda *start: answer.extend(start)))
        n_bytes = sum(map(len, body))
        self.requests.append(Request(time.monotonic(), started_s, n_bytes, line, condition))
        if self.loses_answer(line):
            start_response("500 Internal Server Error", [])
            return [b""]
        start_response(*answer)
        return body

    def count_bytes(self, call):
        """Return how many bytes a call downloads."""
        self.requests.clear()
        call()
        return sum(request.n_bytes for request in self.requests)

    def count_round_trips(self, call, delay_s=0.05):
        """Return the length of the longest series of a call's requests that do not overlap."""
        self.requests.clear()
        with patch.object(self, "_delay_s", delay_s):
            call()
        ends_s = [0.0]
        for request in sorted(self.requests):
            if request.started_s >= ends_s[-1]:
                ends_s.append(request.ended_s)
        return len(ends_s) - 1


@contextmanager
def slow_bucket():
    """Yield an empty bucket, to which the environment leads this process and new workers."""
    from s3fs import S3FileSystem
    from werkzeug.serving import make_server

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    bucket = SlowBucket()
    server = make_server("127.0.0.1", 0, bucket, threaded=True)
    thread = threading.Thread(target=server.serve_forever, args=[0.01])
    thread.start()
    environment = {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{server.port}",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_ACCESS_KEY_ID": "test",
        "AWS_SECRET_ACCESS_KEY": "test",
        "AWS_DEFAULT_REGION": "us-east-1",
    }
    try:
        with patch.dict(os.environ, environment):
            S3FileSystem.clear_instance_cache()
            S3FileSystem().mkdir(bucket.url)
            yield bucket
    finally:
        S3FileSystem.clear_instance_cache()
        server.shutdown()
        thread.join()

"""The filesystem for S3. It waits for the credentials of a VM's role, and forgets a failed look-up.

botocore asks the metadata service once, for a second, and s3fs keeps the resulting client for good.
It would also keep it in a forked process, where it never answers.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from http import HTTPStatus
from typing import Any

from fsspec.asyn import get_loop

from dask_dml._utils.cloud import METADATA_URL, detect_provider
from dask_dml._utils.config import read_store_wait_s
from dask_dml._utils.forks import freed_after_fork
from dask_dml._utils.stopwatch import Stopwatch

try:
    import aiohttp
    from botocore.exceptions import CredentialRetrievalError, NoCredentialsError
    from s3fs import S3FileSystem
except ModuleNotFoundError:  # Every module must load without extras. fsspec then refuses s3://.
    from fsspec import AbstractFileSystem as S3FileSystem

logger = logging.getLogger(__name__)

_PAUSE_S = 1.0
_TIMEOUT_S = 1.5  # long enough to resend a lost packet
_leaving_parent = freed_after_fork(threading.Lock())


class PatientS3FileSystem(S3FileSystem):
    """An `s3fs.S3FileSystem` that retries a look-up of credentials, like a slow bucket."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._etags_by_upload: dict[str, str] = {}

    @property
    def loop(self) -> Any:
        self._leave_parent()
        return super().loop

    async def set_session(self, *args: Any, **kwargs: Any) -> Any:
        self._leave_parent()
        return await super().set_session(*args, **kwargs)

    def _leave_parent(self) -> None:
        """In a forked process, prepare for connections of its own."""
        with _leaving_parent:
            if self._pid != os.getpid():
                # Collecting the parent's client would take its sockets out of the parent's loop.
                self._inherited = dict(vars(self))
                self._s3: object = None
                self._set_session_lock = asyncio.Lock()
                self._loop = None if self.asynchronous else get_loop()
                self._pid: int = os.getpid()

    async def _call_s3(self, method: str, *args: Any, **kwargs: Any) -> Any:
        # s3fs passes a condition to the first request of an upload in parts, and S3 takes it last.
        etag = kwargs.pop("IfMatch", None) if method == "create_multipart_upload" else None
        if method == "complete_multipart_upload" and kwargs["UploadId"] in self._etags_by_upload:
            kwargs["IfMatch"] = self._etags_by_upload.pop(kwargs["UploadId"])
        response = await self._call_with_credentials(method, *args, **kwargs)
        if etag is not None:
            self._etags_by_upload[response["UploadId"]] = etag
        return response

    async def _call_with_credentials(self, *args: Any, **kwargs: Any) -> Any:
        watch = Stopwatch()
        while True:
            client = None
            try:
                client = await self.set_session()
                return await super()._call_s3(*args, **kwargs)
            except (NoCredentialsError, CredentialRetrievalError):
                if self._s3 is client:  # Otherwise, another request has been quicker.
                    self._s3 = None
                if not await self._may_have_role():
                    raise
            wait_s = read_store_wait_s()
            if watch.seconds > wait_s:
                raise CredentialRetrievalError(
                    provider="the VM's metadata service",
                    error_msg=f"it has given none for {wait_s:g} s (dml.store-wait). A container "
                    "needs a hop limit of 2 in the instance's metadata options",
                )
            logger.info("waiting for the credentials of this machine's role")
            await asyncio.sleep(_PAUSE_S)

    async def _may_have_role(self) -> bool:
        """Whether there is a metadata service, and it does not deny that this VM has a role."""
        if os.environ.get("AWS_EC2_METADATA_DISABLED", "").lower() == "true":
            return False
        url = self.session.get_config_variable("ec2_metadata_service_endpoint") or METADATA_URL
        try:
            status = await _ask_for_role(url.rstrip("/"))
        except aiohttp.SocketTimeoutError:
            return True
        except (aiohttp.ClientError, OSError):
            return detect_provider() == "aws"
        is_busy = status == HTTPStatus.TOO_MANY_REQUESTS or status >= 500
        return is_busy or status == HTTPStatus.OK


# `s3fs.S3FileSystem.clear_instance_cache` is how users make a change of their environment count.
PatientS3FileSystem._cache = S3FileSystem._cache


async def _ask_for_role(url: str) -> int:
    """Return the HTTP status with which a metadata service answers a request for the role."""
    timeout = aiohttp.ClientTimeout(sock_connect=_TIMEOUT_S, sock_read=_TIMEOUT_S)
    lifetime = {"X-aws-ec2-metadata-token-ttl-seconds": "60"}
    async with aiohttp.ClientSession(timeout=timeout) as session:
        async with session.put(f"{url}/latest/api/token", headers=lifetime) as response:
            if response.status != HTTPStatus.OK:
                return response.status
            token = {"X-aws-ec2-metadata-token": (await response.text()).partition("\n")[0]}
        roles_url = f"{url}/latest/meta-data/iam/security-credentials/"
        async with session.get(roles_url, headers=token) as response:
            return response.status

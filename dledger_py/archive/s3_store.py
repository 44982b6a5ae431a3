"""An `ObjectStore` in an S3-compatible bucket. It needs the `s3` extra, which installs obstore.

Invariants:
1. *No error contains credentials.* S3's error bodies repeat the access key id and the signed
   request, so only the status and the error code are reported, and the library's exception is not
   chained.
2. *The platform is asked for credentials only if the settings say so.* Otherwise the library always
   receives explicit credentials, because it would fall back to the instance metadata service.
3. *An object is uploaded with one request.* A failed multipart upload would leave parts that are
   billed but not listed.
4. *An upload is conditional.* Some servers ignore or reject the condition, so the store also looks
   for the object first.
5. *Only the error code `NoSuchKey` proves that an object is missing.* A gateway without a backend
   also responds with 404. HEAD is never used, because its response has no room for a code.
6. Every request has a time limit and a few retries. The caller retries for longer.

See also: docs/reference/deployment.md lists the assumptions about S3 and their sources.
"""

from __future__ import annotations

import math
import os
import re
import ssl
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

from dledger_py.archive.chunk_format import CHUNK_BYTES_TARGET
from dledger_py.archive.object_store import (
    ObjectNotFound,
    ObjectStore,
    ObjectStoreDenied,
    ObjectStoreError,
    StoredObject,
    check_name,
    is_name,
    is_stored,
)
from dledger_py.archive.settings import ArchiveSettings, Credentials, read_credentials
from dledger_py.library_checks import UnsupportedVersion, require_supported
from dledger_py.readers.text_files import PEM_ADVICE, decode_text, read_file

if TYPE_CHECKING:
    from obstore.store import ClientConfig, S3Config, S3Credential
    from obstore.store import S3Store as Client


RETRIES_MAX: Final = 3  # This hides a single 500 or 503 response, and delays an error by about 1 s.
CONNECT_TIMEOUT_S: Final = 5
IDLE_TIMEOUT_S: Final = 5  # A connection is not reused after this, because a NAT may forget it.
DOWNLOAD_TIMEOUT_S: Final = 3600  # The limit for a response that keeps making progress.
PAGE_OBJECTS: Final = 1000  # S3 lists at most this many objects per request.

_STATUS: Final = re.compile(r"status code: ([0-9]{3})")
_CODE: Final = re.compile(r"<Code>([A-Za-z.]{1,64})</Code>")
_DENIED_CODES: Final = ("ExpiredToken", "InvalidToken")  # S3 sends these with status 400.
_PATH_STYLE_CODES: Final = ("SecondLevelDomainForbidden", "PathStyleDomainForbidden")  # OSS, COS
_CAUSES: Final = {
    "connection refused": "the connection was refused",
    "timed ?out": "the request timed out",
    "dns error": "the host name cannot be resolved",
    "certificate": "the server's certificate is not trusted (see archive.ca_file)",
    "redirect": "the server sent a redirect (check archive.region)",
    "corrupt message|invalidcontenttype": "the server does not use TLS",
    "connection reset|broken pipe|incomplete": "the connection was lost",
    "unreachable": "the host is unreachable",
}


class _ConditionFailed(ObjectStoreError):
    """A refusal: the object exists, or another request is writing it."""


class _NotImplemented(ObjectStoreError):
    """A refusal: the server does not support a header of the request."""


class _PathStyleRefused(ObjectStoreError):
    """A refusal: the server accepts only virtual-hosted requests."""


def open_bucket(
    settings: ArchiveSettings, *, cluster: str, group: str, environ: Mapping[str, str] = os.environ
) -> ObjectStore | None:
    """Return the store of one broker group, or None if no bucket is configured.

    The server is not contacted, so a broker can start during an outage.

    **Blocks** while reading files. **Raises** ValueError if the settings cannot work.
    """
    if not settings.bucket:
        return None
    if find_spec("obstore") is None:
        raise ValueError(
            "archive.bucket is set, but the obstore package is not installed; "
            "run pip install 'dledger-py[s3]'"
        )
    try:
        require_supported("obstore", import_module("obstore").__version__)
    except UnsupportedVersion as error:
        raise ValueError(str(error)) from None
    read_credentials(settings, environ)
    parts = [*filter(None, settings.prefix.split("/")), _escaped(cluster), _escaped(group)]
    return S3Store(settings, "/".join(parts), environ)


def _escaped(name: str) -> str:
    """Return a distinct path component for each name, with characters that are safe in a key."""
    return re.sub(r"[^A-Za-z0-9_-]", lambda match: f"!{match[0].encode().hex()}", name)


class S3Store:
    """The objects below one prefix of a bucket. Use `open_bucket` to construct an instance."""

    def __init__(self, settings: ArchiveSettings, prefix: str, environ: Mapping[str, str]) -> None:
        self.location = f"s3://{settings.bucket}/{prefix}"
        self._settings = settings
        self._prefix = prefix
        self._environ = environ
        self._ca = _read_ca(settings.ca_file) if settings.ca_file else b""
        self._lock = threading.Lock()
        self._supports_conditions = True
        self._is_virtual_hosted = settings.virtual_hosted
        self._credentials: Credentials | None = None
        self._clients: dict[tuple[int, bool], Client] = {}
        """The library needs a client for each time limit and style of request."""

    def put(self, name: str, parts: Sequence[bytes]) -> None:
        content = b"".join(parts)
        with suppress(ObjectNotFound):
            self._get("write", name, 0, 1)  # An outage is reported as a failure to write.
            if is_stored(self, name, content):
                return
        try:
            self._upload(name, content, "create" if self._supports_conditions else "overwrite")
        except _NotImplemented:
            self._upload(name, content, "overwrite")
            self._supports_conditions = False
        except _ConditionFailed:
            # The library may have repeated a request whose response was lost.
            if not is_stored(self, name, content):
                raise

    def _upload(self, name: str, content: bytes, mode: Literal["create", "overwrite"]) -> None:
        # The library does not report the progress of an upload, so the limit depends on the size.
        periods = max(1, math.ceil(len(content) / CHUNK_BYTES_TARGET))
        self._request(
            "write",
            name,
            lambda client: client.put(name, content, mode=mode, use_multipart=False),
            timeout_s=periods * self._settings.upload_timeout_s,
        )

    def read(self, name: str, start: int, size: int) -> bytes:
        # HTTP cannot express an empty range.
        return self._get("read", name, start, max(size, 1))[0][:size]

    def size(self, name: str) -> int:
        return self._get("read", name, 0, 1)[1]

    def _get(self, action: str, name: str, start: int, size: int) -> tuple[bytes, int]:
        """Return a range and the size of the object, which is 0 if the range starts after it."""

        def get(client: Client) -> tuple[bytes, int]:
            try:
                response = client.get(name, options={"range": (start, start + size)})
            except Exception as error:
                if _status_of(str(error)) == "416":
                    return b"", 0
                raise
            size_bytes = response.meta["size"]
            return bytes(response.bytes()), size_bytes

        content, size_bytes = self._request(action, check_name(name), get)
        if len(content) != max(0, min(size, size_bytes - start)):  # The object may be intact.
            raise ObjectStoreError(
                f"cannot {action} {name}: the response does not have the length that it states; "
                "check any gateway in front of the store"
            )
        return content, size_bytes

    def delete(self, name: str) -> None:
        try:
            self._request("delete", check_name(name), lambda client: client.delete(name))
        except ObjectNotFound:  # Amazon S3 reports success, but some other servers do not.
            return

    def list(self) -> list[StoredObject]:
        objects = self._request(
            "list",
            "",
            lambda client: [
                StoredObject(name=item["path"], size_bytes=item["size"])
                for page in client.list(chunk_size=PAGE_OBJECTS)
                for item in page
                if is_name(item["path"])
            ],
        )
        return sorted(objects, key=lambda item: item.name)

    def _request[T](
        self, action: str, name: str, call: Callable[[Client], T], timeout_s: int = 0
    ) -> T:
        from obstore.exceptions import BaseError

        failure = f"cannot {action} {self.location}/{name}"
        try:
            credentials = read_credentials(self._settings, self._environ)
        except ValueError as error:
            raise ObjectStoreDenied(f"{failure}: {error}") from None
        timeout_s, is_virtual_hosted = (
            timeout_s or self._settings.timeout_s,
            self._is_virtual_hosted,
        )
        try:
            return call(self._client(credentials, (timeout_s, is_virtual_hosted)))
        except (BaseError, OSError, RuntimeError, ValueError) as error:  # It uses built-ins too.
            translated = _translate(error, failure, is_object=bool(name))
        can_switch = not is_virtual_hosted and self._settings.virtual_endpoint
        if isinstance(translated, _PathStyleRefused) and can_switch:
            self._is_virtual_hosted = True
            return self._request(action, name, call, timeout_s)
        raise translated  # Outside the handler, the library's exception is not its context.

    def _client(self, credentials: Credentials | None, key: tuple[int, bool]) -> Client:
        with self._lock:
            if credentials != self._credentials:
                self._credentials, self._clients = credentials, {}
            if key not in self._clients:
                self._clients[key] = self._create_client(credentials, *key)
            return self._clients[key]

    def _create_client(
        self, credentials: Credentials | None, timeout_s: int, is_virtual_hosted: bool
    ) -> Client:
        from obstore.store import S3Store as Client

        settings = self._settings
        # The library also reads AWS_* variables, and these values take precedence over them.
        config: S3Config = {
            "skip_signature": False,
            "disable_bulk_delete": True,
            "conditional_put": "etag",
        }
        options: ClientConfig = {
            # This limits the time until the response starts, and then each pause within it.
            "read_timeout": timedelta(seconds=timeout_s),
            "timeout": timedelta(seconds=timeout_s + DOWNLOAD_TIMEOUT_S),
            "pool_idle_timeout": timedelta(seconds=IDLE_TIMEOUT_S),
            "connect_timeout": timedelta(seconds=min(timeout_s, CONNECT_TIMEOUT_S)),
        }
        if settings.endpoint:
            endpoint = settings.virtual_endpoint if is_virtual_hosted else settings.endpoint
            config["endpoint"] = config["aws_endpoint_url_s3"] = endpoint.rstrip("/")
            config["virtual_hosted_style_request"] = is_virtual_hosted
            options["allow_http"] = settings.endpoint.lower().startswith("http:")
        if settings.region:
            config["region"] = settings.region
        if self._ca:
            options["root_certificate"] = self._ca
        return Client(
            settings.bucket,
            prefix=self._prefix,
            config=config,
            client_options=options,
            retry_config={
                "max_retries": RETRIES_MAX,
                "retry_timeout": timedelta(seconds=settings.timeout_s),
            },
            credential_provider=None if credentials is None else _provider(credentials),
        )


def _provider(credentials: Credentials) -> Callable[[], S3Credential]:
    return lambda: {
        "access_key_id": credentials.access_key_id,
        "secret_access_key": credentials.secret_access_key,
        "token": credentials.session_token or None,
        "expires_at": None,
    }


def _read_ca(path: str) -> bytes:
    """Read a CA file, and check it, because the library parses it only for the first request."""
    try:
        # Only a byte-order mark and the comments between the blocks can be other than ASCII.
        pem = decode_text(read_file(Path(path)), errors="replace").encode("ascii", "ignore")
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=pem.decode())
    except (ssl.SSLError, ValueError) as error:
        raise ValueError(f"archive.ca_file {path} is invalid; {PEM_ADVICE}") from error
    except OSError as error:
        raise ValueError(f"cannot read archive.ca_file {path}: {error.strerror}") from error
    return pem


def _status_of(text: str) -> str:
    return match[1] if (match := _STATUS.search(text)) else ""


def _translate(error: Exception, failure: str, *, is_object: bool) -> ObjectStoreError:
    """Describe the library's exception without repeating anything else that it contains."""
    text = str(error)
    status = _status_of(text)
    code = match[1] if (match := _CODE.search(text)) else ""
    response = f"the server responded with {status or 'an error'} {code}".rstrip()
    if code == "NoSuchBucket":
        return ObjectStoreError(f"{failure}: the bucket does not exist; create it first")
    if code == "NoSuchKey" and status == "404" and is_object:
        return ObjectNotFound(f"{failure}: the object does not exist")
    if status == "404":
        return ObjectStoreError(
            f"{failure}: {response}; this may not be the store, so check archive.endpoint, which "
            "must not contain the bucket's name, and any gateway in front of the store"
        )
    if code in _PATH_STYLE_CODES:
        return _PathStyleRefused(
            f"{failure}: {response}; it needs the bucket in the host name, so set archive.endpoint "
            "to the service's host name, without a path"
        )
    if code == "InvalidObjectState":
        return ObjectStoreError(
            f"{failure}: {response}; restore the object to a storage class that can be read"
        )
    if status in ("401", "403") or code in _DENIED_CODES:
        return ObjectStoreDenied(
            f"{failure}: {response}; check the credentials, their permissions and the clock, and "
            "whether the service needs archive.virtual_hosted"
        )
    if status in ("409", "412"):
        return _ConditionFailed(f"{failure}: {response}")
    if status == "501" or code == "NotImplemented":
        return _NotImplemented(f"{failure}: {response}")
    if status or code:
        return ObjectStoreError(f"{failure}: {response}")
    for pattern, cause in _CAUSES.items():
        if re.search(pattern, text, re.IGNORECASE):
            return ObjectStoreError(f"{failure}: {cause}")
    return ObjectStoreError(f"{failure}: the request failed ({type(error).__name__})")

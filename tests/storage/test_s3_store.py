"""The S3 store's settings, retries and errors, tested with a scripted server on loopback.

`make suite NAME=archive` tests the store with a real server.
"""

import os
import re
import threading
import traceback
from collections.abc import Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from dledger_py.archive import s3_store
from dledger_py.archive.object_store import (
    ObjectNotFound,
    ObjectStore,
    ObjectStoreDenied,
    ObjectStoreError,
)
from dledger_py.archive.s3_store import RETRIES_MAX, open_bucket
from dledger_py.archive.settings import ArchiveSettings
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.cluster.ports import PortReservations
from dledger_py.runtime.settings import SettingsError, load, load_with_origins, print_config

KEYS = {
    "AWS_ACCESS_KEY_ID": "PRIVATE-id",
    "AWS_SECRET_ACCESS_KEY": "PRIVATE-secret",
    "AWS_SESSION_TOKEN": "PRIVATE-token",
}
HANG = (0, "")


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        """Respond to the look for an object that precedes its upload."""
        if self.server.is_empty:
            self.respond(404, "NoSuchKey")
        else:
            self.do_PUT()

    def do_PUT(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append((self.command, self.path, str(self.headers)))
        status, code = self.server.script.pop(0) if self.server.script else (200, "")
        if (status, code) == HANG:
            self.server.released.wait()
        else:
            self.respond(status, code)

    def respond(self, status: int, code: str) -> None:
        # As S3 does, repeat the request's credentials in the error.
        body = f"<Error><Code>{code}</Code><Request>{self.headers}</Request></Error>".encode()
        body = body if code else b"<html>Default backend</html>"
        self.send_response(status)
        self.send_header("ETag", '"1"')
        if status == 206:
            self.send_header("Content-Range", "bytes 0-999/5000")
            self.send_header("Last-Modified", "Mon, 01 Jan 2024 00:00:00 GMT")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_HEAD(self) -> None:
        self.send_response(404)
        self.end_headers()

    do_POST = do_DELETE = do_PUT

    def log_message(self, *arguments: object) -> None:
        """Keep the test's output clean."""


class Server(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.script: list[tuple[int, str]] = []
        self.requests: list[tuple[str, str, str]] = []
        self.is_empty = False
        self.released = threading.Event()
        self.url = f"http://127.0.0.1:{self.server_port}"

    def open(self, environ: dict[str, str] = KEYS, **settings: object) -> ObjectStore:
        archive = ArchiveSettings(**{"bucket": "bucket", "endpoint": self.url, **settings})
        return open_bucket(archive, cluster="my cluster", group="broker-a", environ=environ)


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    for name in list(os.environ):
        if name.startswith("AWS_") or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    with Server() as server:
        # If the library ever asked for instance credentials, only this server would be asked.
        monkeypatch.setenv("AWS_METADATA_ENDPOINT", server.url)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.released.set()
        server.shutdown()
        thread.join()


def test_a_large_object_is_one_signed_request_below_the_prefix(server: Server) -> None:
    store = server.open(prefix="production/", region="eu-west-1")
    assert server.requests == []
    server.is_empty = True

    store.put("a", [bytes(6 << 20)])

    ((method, path, headers),) = server.requests
    assert (method, path) == ("PUT", "/bucket/production/my%2120cluster/broker-a/a")
    assert "Credential=PRIVATE-id/" in headers
    assert "/eu-west-1/s3/" in headers
    assert not re.search("chunked|streaming|checksum", headers, re.IGNORECASE)  # OSS refuses these.


def test_server_errors_are_retried_a_few_times(server: Server) -> None:
    store, server.is_empty = server.open(), True
    server.script = [(500, "InternalError"), (503, "SlowDown")]
    store.put("a", [b"x"])
    assert len(server.requests) == 3

    server.script = [(503, "SlowDown")] * (RETRIES_MAX + 1)
    with pytest.raises(ObjectStoreError, match="responded with 503 SlowDown"):
        store.put("a", [b"x"])
    assert server.script == []


@pytest.mark.parametrize(
    ("status", "code", "kind", "text"),
    [
        (403, "SignatureDoesNotMatch", ObjectStoreDenied, "403 SignatureDoesNotMatch"),
        (400, "ExpiredToken", ObjectStoreDenied, "400 ExpiredToken"),
        (404, "NoSuchKey", ObjectNotFound, "the object does not exist"),
        (404, "NoSuchBucket", ObjectStoreError, "the bucket does not exist"),
        (404, "", ObjectStoreError, "404; .* check archive.endpoint"),
        (403, "InvalidObjectState", ObjectStoreError, "storage class"),
        (
            403,
            "PathStyleDomainForbidden",
            s3_store._PathStyleRefused,
            "in the host name",
        ),
        (400, "InvalidRequest", ObjectStoreError, "400 InvalidRequest"),
    ],
)
def test_a_refusal_is_reported_without_retries_or_credentials(
    server: Server, status: int, code: str, kind: type[Exception], text: str
) -> None:
    store, server.script = server.open(), [(status, code)]

    with pytest.raises(ObjectStoreError, match=text) as raised:
        store.read("a", 0, 1)

    assert (type(raised.value), len(server.requests)) == (kind, 1)
    assert raised.value.__context__ is None
    assert "PRIVATE" not in "".join(traceback.format_exception(raised.value)) + repr(store)


@pytest.mark.parametrize("code", ["", "NoSuchBucket"])
def test_no_request_takes_another_404_for_a_missing_object(server: Server, code: str) -> None:
    store = server.open()
    for request, *arguments in ((store.size, "a"), (store.delete, "a"), (store.put, "a", [b"x"])):
        server.script = [(404, code)]
        with pytest.raises(ObjectStoreError) as raised:
            request(*arguments)
        assert type(raised.value) is ObjectStoreError


def test_a_shortened_response_does_not_show_that_the_object_is_short(server: Server) -> None:
    server.script = [(206, "")]
    with pytest.raises(ObjectStoreError, match="does not have the length that it states"):
        server.open().read("a", 0, 1000)


def test_a_web_page_is_not_the_content_of_an_object(server: Server) -> None:
    for size in (1, len(b"<html>Default backend</html>"), 1000):
        with pytest.raises(ObjectStoreError):
            server.open().read("a", 0, size)


@pytest.mark.parametrize("refusal", ["SecondLevelDomainForbidden", "PathStyleDomainForbidden", ""])
def test_the_bucket_is_named_in_the_host_if_the_server_or_a_setting_requires_it(
    server: Server, monkeypatch: pytest.MonkeyPatch, refusal: str
) -> None:
    monkeypatch.setenv("HTTP_PROXY", server.url)  # No host name has to be resolved.
    host = f"localhost:{server.server_port}"
    settings = {} if refusal else {"virtual_hosted": True}
    store = server.open(endpoint=f"http://{host}/", **settings)
    server.script = [(403, refusal)] if refusal else []

    store.delete("a")
    store.delete("a")

    key = "my%2120cluster/broker-a/a"
    expected = [f"http://{host}/bucket/{key}"] * bool(refusal) + [f"http://bucket.{host}/{key}"] * 2
    assert [path for _method, path, _headers in server.requests] == expected


def test_a_server_that_does_not_respond_causes_a_timeout(server: Server) -> None:
    server.script = [HANG] * (RETRIES_MAX + 1)

    with pytest.raises(ObjectStoreError, match="timed out"):
        server.open(timeout_s=1).read("a", 0, 1)


def test_a_closed_port_is_reported(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(s3_store, "RETRIES_MAX", 0)
    with closing(PortReservations("127.0.0.1")) as ports:
        store = server.open(endpoint=f"http://127.0.0.1:{ports.reserve_any()}")

        with pytest.raises(ObjectStoreError, match="the connection was refused"):
            store.list()


def test_the_credentials_file_can_be_replaced(server: Server, tmp_path: Path) -> None:
    file = tmp_path / "credentials"
    file.write_text("[default]\naws_access_key_id = first\naws_secret_access_key = s\n")
    store = server.open(credentials_file=str(file))
    store.delete("a")
    file.write_text('AWS_ACCESS_KEY_ID="second"\nAWS_SECRET_ACCESS_KEY=s\n')
    store.delete("a")
    file.write_text("PRIVATE-secret\n")

    with pytest.raises(ObjectStoreDenied, match="expected lines such as") as raised:
        store.delete("a")

    assert "PRIVATE" not in "".join(traceback.format_exception(raised.value))
    first, second = (headers for _method, _path, headers in server.requests)
    assert "Credential=first/" in first
    assert "Credential=second/" in second


def test_missing_credentials_are_an_error_and_nobody_is_asked(server: Server) -> None:
    with pytest.raises(ValueError, match="the environment has no AWS_ACCESS_KEY_ID"):
        server.open({})
    with pytest.raises(ValueError, match=r"cannot read archive\.credentials_file"):
        server.open(credentials_file="/nonexistent")

    assert server.requests == []


@pytest.mark.parametrize(
    ("override", "text"),
    [
        ("bucket=s3://bucket", "expected only the bucket's name"),
        ("bucket=", "endpoint is set, but bucket is not"),
        ("prefix=/a", "expected a relative path"),
        ("prefix=a/../b", "expected a relative path"),
        ("endpoint=localhost:9000", "expected a URL"),
        ("endpoint=http://localhost:port", "expected a URL"),
        ("endpoint=https://user:PRIVATE@localhost", "without a user, a password"),
        ("virtual_hosted=true", "needs an endpoint with a host name"),
        ("region=eu west", "expected a name"),
    ],
)
def test_invalid_settings_are_rejected(override: str, text: str) -> None:
    valid = ["archive.bucket=bucket", "archive.endpoint=http://127.0.0.1"]

    with pytest.raises(SettingsError, match=text) as raised:
        load(BrokerConfig, overrides=[*valid, f"archive.{override}"])

    assert "PRIVATE" not in str(raised.value)


def test_the_printed_settings_contain_no_credentials() -> None:
    loaded = load_with_origins(BrokerConfig, environ=KEYS | {"DLEDGER_ARCHIVE__BUCKET": "history"})

    assert 'bucket = "history"' in print_config(loaded)
    assert "PRIVATE" not in print_config(loaded)

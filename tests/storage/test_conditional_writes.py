"""The S3 store never replaces an object, however the server treats conditional writes."""

import os
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from dledger_py.archive.object_store import ObjectExists, ObjectStoreError
from dledger_py.archive.s3_store import open_bucket
from dledger_py.archive.settings import ArchiveSettings

KEYS = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret"}


class Handler(BaseHTTPRequestHandler):
    """Stores one object."""

    def do_PUT(self) -> None:
        server, content = self.server, self.rfile.read(int(self.headers["Content-Length"]))
        is_conditional = self.headers.get("If-None-Match") == "*"
        server.uploads.append(is_conditional)
        server.content = server.content or server.rival
        if is_conditional and server.conditions == "rejected":
            self.respond(501, b"<Error><Code>NotImplemented</Code></Error>")
        elif is_conditional and server.conditions == "conflict":
            self.respond(409, b"<Error><Code>ConditionalRequestConflict</Code></Error>")
        elif is_conditional and server.conditions == "honoured" and server.content:
            self.respond(412, b"<Error><Code>PreconditionFailed</Code></Error>")
        else:
            server.content = content
            self.respond(server.statuses.pop() if server.statuses else 200, b"")

    def do_GET(self) -> None:
        if self.server.content:
            last = int(self.headers["Range"].partition("-")[2])
            self.respond(206, self.server.content[: last + 1])
        else:
            self.respond(404, b"<Error><Code>NoSuchKey</Code></Error>")

    def respond(self, status: int, body: bytes) -> None:
        self.send_response(status)
        self.send_header("ETag", '"1"')
        self.send_header("Last-Modified", "Thu, 01 Jan 2026 00:00:00 GMT")
        self.send_header("Content-Length", str(len(body)))
        if status == 206:
            self.send_header("Content-Range", f"bytes 0-{len(body) - 1}/{len(self.server.content)}")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *arguments: object) -> None:
        """Keep the test's output clean."""


class Server(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.conditions = "honoured"
        self.content = b""
        self.rival = b""
        """The content that somebody else writes just before the next upload arrives."""
        self.statuses: list[int] = []
        self.uploads: list[bool] = []
        settings = ArchiveSettings(bucket="bucket", endpoint=f"http://127.0.0.1:{self.server_port}")
        self.store = open_bucket(settings, cluster="cluster", group="group", environ=KEYS)


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    for name in list(os.environ):
        if name.startswith("AWS_") or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    with Server() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.mark.parametrize("conditions", ["honoured", "ignored", "rejected"])
def test_an_object_is_not_replaced(server: Server, conditions: str) -> None:
    server.conditions = conditions
    server.store.put("a", [b"first"])
    server.store.put("a", [b"first"])

    with pytest.raises(ObjectExists):
        server.store.put("a", [b"other"])
    assert b"first" == server.content


def test_an_upload_that_loses_a_race_is_refused(server: Server) -> None:
    server.rival = b"first"

    with pytest.raises(ObjectExists):
        server.store.put("a", [b"other"])
    assert b"first" == server.content


def test_a_repeated_upload_whose_first_attempt_took_effect_succeeds(server: Server) -> None:
    server.statuses = [500]

    server.store.put("a", [b"first"])

    assert ([True, True], b"first") == (server.uploads, server.content)


def test_a_conflict_with_an_unfinished_upload_is_an_error(server: Server) -> None:
    server.conditions = "conflict"

    with pytest.raises(ObjectStoreError, match="409"):
        server.store.put("a", [b"first"])


def test_a_rejected_condition_is_not_sent_again(server: Server) -> None:
    server.conditions = "rejected"
    server.store.put("a", [b"first"])
    server.content, server.uploads = b"", []

    server.store.put("a", [b"second"])

    assert [False] == server.uploads

"""The S3 store waits for a slow link, and does not rely on a connection that has been idle."""

import os
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from dledger_py.archive import s3_store
from dledger_py.archive.s3_store import open_bucket
from dledger_py.archive.settings import ArchiveSettings
from tests.polling import PATIENCE_S

KEYS = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret"}
BYTE_S = 0.1


class Handler(BaseHTTPRequestHandler):
    """Transfers ten bytes of an object per second. Only the object `old` exists."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        if not self.path.endswith("/old"):
            body = b"<Error><Code>NoSuchKey</Code></Error>"
            self.respond(404, len(body))
            self.wfile.write(body)
            return
        self.server.transfers += 1
        size = int(self.headers["Range"].partition("-")[2]) + 1
        self.respond(206, size)
        for _ in range(size):
            self.server.stopped.wait(BYTE_S)
            self.wfile.write(b"x")

    def do_PUT(self) -> None:
        self.server.transfers += 1
        self.server.stopped.wait(BYTE_S * len(self.rfile.read(int(self.headers["Content-Length"]))))
        self.respond(200, 0)

    def respond(self, status: int, size: int) -> None:
        self.send_response(status)
        self.send_header("ETag", '"1"')
        self.send_header("Last-Modified", "Thu, 01 Jan 2026 00:00:00 GMT")
        self.send_header("Content-Length", str(size))
        self.send_header("Content-Range", f"bytes 0-{size - 1}/100")
        self.end_headers()

    def finish(self) -> None:
        super().finish()
        self.server.disconnected.set()

    def log_message(self, *arguments: object) -> None:
        """Keep the test's output clean."""


class Server(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.transfers = 0
        self.stopped, self.disconnected = threading.Event(), threading.Event()
        url = f"http://127.0.0.1:{self.server_port}"
        settings = ArchiveSettings(bucket="bucket", endpoint=url, timeout_s=1, upload_timeout_s=1)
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
        server.stopped.set()
        server.shutdown()
        thread.join()


def test_a_download_that_makes_progress_does_not_time_out(server: Server) -> None:
    assert (b"x" * 15, 1) == (server.store.read("old", 0, 15), server.transfers)


def test_a_larger_upload_has_more_time(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(s3_store, "CHUNK_BYTES_TARGET", 1)

    server.store.put("new", [b"x" * 15])

    assert 1 == server.transfers


def test_an_idle_connection_is_closed(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(s3_store, "IDLE_TIMEOUT_S", 0.1)

    server.store.read("old", 0, 1)

    assert server.disconnected.wait(PATIENCE_S)

"""The control socket, through which other commands ask a cluster to restart a server.

A server must be a child of the cluster's parent process, so only that process can start servers.
All other commands use signals (see `attached`). The socket is in the cluster's directory. Each
connection carries one request and one response, each a single line of JSON:

    {"start": "n0"}    →    {"ok": true}    or    {"error": "…", "hint": "…"}

The socket is addressed through an open directory descriptor, because the path of a Unix socket is
limited to 107 bytes and test directories have longer paths.
"""

import json
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import trio

from dledger_py.cluster.errors import ClusterError, NotRunning
from dledger_py.cluster.local import LocalCluster

SOCKET_NAME = "control.sock"

LINE_MAX_BYTES = 4096
"""The maximum size of a request, which contains only a short name."""

RESPONSE_MAX_BYTES = 64 * 1024
"""The maximum size of a response. An error response can include fifteen lines of log output."""

READ_TIMEOUT_S = 5.0
"""How long a client may take to send its request."""


async def serve(
    cluster: LocalCluster, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    """Handle requests until cancelled."""
    with _address(cluster.directory) as address, trio.socket.socket(socket.AF_UNIX) as listener:
        # A killed parent process may have left its socket behind. Removing the socket is safe,
        # because this process holds the directory's lock.
        with suppress(FileNotFoundError):
            os.unlink(address)
        await listener.bind(address)
        listener.listen()
        task_status.started()
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    connection, _ = await listener.accept()
                    nursery.start_soon(_handle_connection, cluster, trio.SocketStream(connection))
        finally:
            with suppress(FileNotFoundError):
                os.unlink(address)


def send_request(directory: Path, request: dict[str, str], *, timeout_s: float) -> None:
    """Send a request to the cluster's parent process, and block until it has been handled.

    **Raises** NotRunning if that process is not running, or ClusterError if it reports an error.
    """
    try:
        with _address(directory) as address, socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(timeout_s)
            connection.connect(address)
            connection.sendall(json.dumps(request).encode() + b"\n")
            line = connection.makefile("rb").readline(RESPONSE_MAX_BYTES)
        response = json.loads(line)
    except (FileNotFoundError, ConnectionRefusedError) as error:
        raise NotRunning(
            f"no `dledger cluster up` process is running for {directory}",
            hint=f"to start it, run: dledger cluster up --data {directory}",
        ) from error
    except (OSError, ValueError) as error:
        raise ClusterError(
            f"the process that runs the cluster in {directory} did not respond: {error}"
        ) from error
    if "error" in response:
        raise ClusterError(str(response["error"]), hint=str(response.get("hint", "")))


async def _handle_connection(cluster: LocalCluster, stream: trio.SocketStream) -> None:
    async with stream:
        with trio.move_on_after(READ_TIMEOUT_S) as deadline:
            line = await stream.receive_some(LINE_MAX_BYTES)
        if deadline.cancelled_caught:
            return
        response = await _handle_request(cluster, line)
        with suppress(trio.BrokenResourceError):
            await stream.send_all(json.dumps(response).encode() + b"\n")


async def _handle_request(cluster: LocalCluster, line: bytes) -> dict[str, Any]:
    try:
        request = json.loads(line)
        await cluster.start(str(request["start"]))
    except ClusterError as error:
        return {"error": error.args[0], "hint": error.hint}
    except ValueError, KeyError, TypeError:
        return {"error": f"invalid request: {line[:80]!r}"}
    return {"ok": True}


@contextmanager
def _address(directory: Path) -> Iterator[str]:
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{fd}/{SOCKET_NAME}"
    finally:
        os.close(fd)

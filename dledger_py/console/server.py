"""Serves the console on a socket, and loads the web libraries on the first connection."""

from __future__ import annotations

import importlib
import socket
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

import structlog
import trio

if TYPE_CHECKING:
    import ssl

    from dledger_py.client.transport.tls import Tls

log = structlog.get_logger()

DEFAULT_PORT: Final = 8180


def load() -> None:
    """Import the web libraries and compile the templates. The first call blocks."""
    for module in ("app", "web_server"):
        importlib.import_module(f"{__package__}.{module}")
    from dledger_py.console.assets import load_templates

    load_templates()


async def serve(
    listener: socket.socket,
    name_servers: str,
    tls: Tls = None,
    *,
    host_names: Sequence[str] = (),
    https: Callable[[], ssl.SSLContext] | None = None,
    read_only: bool = False,
    requires_sign_in: bool = False,
) -> None:
    """Serve until cancelled, and then close *listener*. Failures are logged, not raised.

    *tls* applies to connections to the cluster. *https* returns the TLS context for each new
    browser connection. Browsers may address the console as `localhost`, by IP address, or by one of
    *host_names*. A *read_only* console neither offers nor accepts any change. One that
    *requires_sign_in* shows nothing to a guest, even if the cluster would.
    """
    with listener:
        listener.setblocking(False)
        await trio.lowlevel.wait_readable(listener)
        try:
            await trio.to_thread.run_sync(load)
            from dledger_py.console.app import open_app
            from dledger_py.console.web_server import serve_app

            async with open_app(
                name_servers,
                tls,
                host_names,
                read_only=read_only,
                requires_sign_in=requires_sign_in,
            ) as app:
                await serve_app(app, listener, https)
        except Exception:
            log.exception("console.failed")

"""The console as a process of its own."""

import ssl
import sys
from collections.abc import Sequence
from functools import partial
from typing import Final

import structlog
import trio
from attrs import frozen

from dledger_py.client.transport.routes import parse_name_servers
from dledger_py.client.transport.tls import find_context
from dledger_py.console.server import load, serve
from dledger_py.runtime import descriptors, logs, process
from dledger_py.runtime.addresses import join_address
from dledger_py.runtime.certificates import Expiry, WatchedFiles, first_expiry
from dledger_py.runtime.host import RealHost
from dledger_py.runtime.port_checks import (
    CannotListen,
    ListenAddress,
    NameWaiter,
    is_loopback,
    listen_at,
)

log = structlog.get_logger()

VIEWER_DESCRIPTORS: Final = 256  # each user has a connection to every server of the cluster


def run(
    *,
    name_servers: str,
    listen: str,
    tls_ca: str | None,
    host_names: Sequence[str],
    certificate: str | None,
    key: str | None,
) -> int:
    """Serve until a signal arrives; returns the exit code."""
    logs.configure()
    try:
        parse_name_servers(name_servers)
        tls, https, wanted = find_context(tls_ca), _watch_https(certificate, key), _wanted(listen)
    except ValueError as error:
        print(f"dledger: {error}", file=sys.stderr)
        return 2
    process.raise_file_limit()

    async def main() -> None:
        descriptors.reserve(VIEWER_DESCRIPTORS)
        await NameWaiter().wait_local(wanted)
        try:
            listener = listen_at(wanted)
        except CannotListen as error:
            raise _Failed(str(error)) from error
        if https is None and not is_loopback(wanted.host):
            log.warning("console.exposed", listen=listen, advice="use --certificate and --key")
        host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(wanted.host, wanted.host)
        address = join_address(host, listener.getsockname()[1])
        load()
        print(f"console: {'https' if https else 'http'}://{address}/", flush=True)
        async with trio.open_nursery() as nursery:
            if https is not None:
                nursery.start_soon(https.watch, RealHost())
            context = partial(_current_context, https) if https else None
            await serve(listener, name_servers, tls, host_names=(host, *host_names), https=context)
            raise _Failed("the console has failed; its log has the reason")

    return process.run(main)


class _Failed(Exception):
    """Fatal: the console cannot serve."""

    exit_code = 1


@frozen
class _Https:
    context: ssl.SSLContext
    expires: Expiry | None


def _wanted(listen: str) -> ListenAddress:
    host, _, port = listen.rpartition(":")
    if not (port.isascii() and port.isdecimal() and int(port) < 65536):
        raise ValueError(f"--listen {listen!r}: a port or host:port is expected")
    return ListenAddress(setting="--listen", host=host.strip("[]") or "127.0.0.1", port=int(port))


def _watch_https(certificate: str | None, key: str | None) -> WatchedFiles[_Https] | None:
    if certificate is None:
        if key is not None:
            raise ValueError("--key needs --certificate")
        return None
    load_files = partial(_load_https, certificate, key)
    files = WatchedFiles((certificate, key or certificate), load_files, used_for="console")
    files.load_if_changed()
    return files


def _current_context(https: WatchedFiles[_Https]) -> ssl.SSLContext:
    assert https.loaded is not None
    return https.loaded.context


def _load_https(certificate: str, key: str | None) -> _Https:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(certificate, key, password="")  # else OpenSSL would prompt
    except OSError as error:
        raise ValueError(
            f"--certificate {certificate}: a PEM certificate and its key, without a passphrase,"
            f" are expected ({error.strerror})"
        ) from error
    return _Https(context, first_expiry(certificate, ""))

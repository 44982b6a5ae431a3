"""Mutual TLS authentication between members.

The CA determines who belongs to the cluster, and each certificate contains a member's name. The
connecting side checks that the peer's certificate matches the intended member. The listening side
checks that the peer's certificate matches the sender named in the hello, so an intercepted hello
cannot be reused. Each member validates its own certificate at startup, so a later handshake failure
indicates a problem on the other side.

Invariants:
- Renewed certificate files are used for new connections, and existing connections stay open.
- If the renewed files are invalid, or the other members would reject them, the error is logged and
  the previous certificate stays in use.

See also: `dledger_py.runtime.tls` for TLS itself, and `peer_link` and `fetch_client` for how failed
connections are handled.
"""

from attrs import define, field

from dledger_py.ledger.config import LedgerConfig
from dledger_py.runtime.certificates import CertificateStatus, WatchedFiles
from dledger_py.runtime.host import Host, Socket
from dledger_py.runtime.tls import Contexts, TlsError, TlsFiles, TlsSocket, format_names


@define(eq=False)
class PeerCredentials:
    """A member's certificate, which is loaded or issued on first use, and then kept up to date."""

    node: str
    files: TlsFiles
    _watched_files: WatchedFiles[Contexts] = field(init=False)

    def __attrs_post_init__(self) -> None:
        self._watched_files = WatchedFiles(self.files.paths, self._load, used_for="members")

    @classmethod
    def of(cls, config: LedgerConfig) -> PeerCredentials | None:
        """Return the credentials for `config`, or None if TLS is not configured."""
        return cls(config.node, config.tls) if config.tls is not None else None

    def status(self) -> CertificateStatus:
        """Return the state of the certificate for the peer port."""
        return self._watched_files.status()

    async def connect_tls(self, sock: Socket, peer: str, host: Host) -> TlsSocket:
        """Perform the client side of the TLS handshake, and verify that the server is `peer`.

        The caller must apply a timeout. The socket is closed on any error.

        **Raises** TlsError if the handshake or the verification fails, and OSError if the
        connection fails.
        """
        try:
            contexts = await self._current(host)
            tls = TlsSocket(sock, contexts.dialling, server_side=False)
            await tls.do_tls_handshake(host)
            if peer not in tls.names:
                raise TlsError(
                    f"the peer's certificate is for {format_names(tls.names)}, not for {peer!r}"
                )
        except BaseException:
            sock.close()
            raise
        return tls

    async def receive(self, sock: Socket, host: Host) -> TlsSocket:
        """Perform the server side of the TLS handshake, and require a CA-signed certificate.

        The returned socket's `names` attribute lists the member names in the peer's certificate.
        The caller must apply a timeout and close the socket.

        **Raises** TlsError if the handshake fails, and OSError if the connection fails.
        """
        contexts = await self._current(host)
        tls = TlsSocket(sock, contexts.listening, server_side=True)
        await tls.do_tls_handshake(host)
        return tls

    async def watch(self, host: Host) -> None:
        """Keep checking the certificate, and log a warning when it is about to expire."""
        await self._watched_files.watch(host)

    async def _current(self, host: Host) -> Contexts:
        await host.run_in_thread(self._watched_files.reload_and_log, abandon_on_cancel=True)
        if self._watched_files.loaded is None:
            raise TlsError("cannot load this member's TLS certificate")
        return self._watched_files.loaded

    def _load(self) -> Contexts:
        contexts = self.files.load(self.node)
        if self._watched_files.loaded is not None:
            self._watched_files.loaded.check_successor(contexts)
        return contexts

"""How a member proves its name to the others, and checks theirs.

The CA decides who belongs to the cluster, and the certificate names the member. The dialling side
expects the name of the member that it looks for, the listening side the name in the hello; so an
intercepted hello is useless. Each member checks its own certificate when it starts, so later
failures are the other side's.

Invariants: renewed files are used from the next connection on. If they cannot be used, that is
logged, and the old ones stay in use. Open connections stay open.

See also: TLS itself (`dledger_py.runtime.tls`), when connections are refused (`peer_link`,
`fetch_client`).
"""

from __future__ import annotations

from attrs import define, field

from dledger_py.ledger.config import LedgerConfig
from dledger_py.runtime.certificates import Expiry, WatchedFiles
from dledger_py.runtime.host import Host, Socket
from dledger_py.runtime.tls import Contexts, TlsError, TlsFiles, TlsSocket, listed


@define(eq=False)
class PeerCredentials:
    """One member's certificate, read when it is first needed and whenever its files change."""

    node: str
    files: TlsFiles
    _watched: WatchedFiles[Contexts] = field(init=False)

    def __attrs_post_init__(self) -> None:
        files = (self.files.certificate, self.files.key, self.files.ca)
        self._watched = WatchedFiles(files, self._load, used_for="members")

    @classmethod
    def of(cls, config: LedgerConfig) -> PeerCredentials | None:
        """None for a member without TLS."""
        return cls(config.node, config.tls) if config.tls is not None else None

    @property
    def expires(self) -> Expiry | None:
        """When the certificate in use expires; None before it is read."""
        return self._watched.loaded.expires if self._watched.loaded else None

    async def meet(self, sock: Socket, peer: str, host: Host) -> TlsSocket:
        """The TLS connection to a dialled member, once it has proved that it is `peer`. It has no
        deadline of its own. On any error the socket is closed. **Raises** TlsError, OSError."""
        try:
            contexts = await self._current(host)
            tls = TlsSocket(sock, contexts.dialling, server_side=False)
            await tls.shake_hands(host)
            if peer not in tls.names:
                raise TlsError(f"its certificate is for {listed(tls.names)}, not for {peer!r}")
        except BaseException:
            sock.close()
            raise
        return tls

    async def receive(self, sock: Socket, host: Host) -> TlsSocket:
        """The TLS connection with a peer that has dialled and has a certificate of the CA; its
        `names` say for which members. It has no deadline of its own, and the caller closes the
        socket. **Raises** TlsError, OSError."""
        contexts = await self._current(host)
        tls = TlsSocket(sock, contexts.listening, server_side=True)
        await tls.shake_hands(host)
        return tls

    async def watch(self, host: Host) -> None:
        """Warn before the certificate expires, until cancelled."""
        await self._watched.watch(host)

    async def _current(self, host: Host) -> Contexts:
        await host.run_in_thread(self._watched.look, abandon_on_cancel=True)
        if self._watched.loaded is None:
            raise TlsError("our own certificate cannot be used")
        return self._watched.loaded

    def _load(self) -> Contexts:
        return self.files.load(self.node)

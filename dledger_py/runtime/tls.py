"""TLS on a non-blocking socket, with the calls and the errors of a plain one.

The standard library's TLS works between two buffers in memory; this module moves their bytes over a
socket.

Invariants:

- A call never waits. What `send` counts as sent has left this process, as with a plain socket; the
  caller must pass the rest again.
- A read leaves nothing readable behind, so a task that waits for the socket afterwards waits for
  new data. For this a reader's buffer must hold two records at least.
- Between members (`TlsFiles.load`): TLS 1.3 or newer, with the library's choice of ciphers, since
  both sides run this program. Sessions are not resumed, so that every connection is checked.
- A member without a certificate of the given CA fails in the handshake. Names are DNS entries of
  the certificate's subjectAltName, compared exactly: no wildcards, and no common name.
- A connection may end without TLS's close_notify, since frames have a length. What follows a
  close_notify is never read.

See also: deadlines are the callers'; which name is expected, and when files are read again
(`dledger_py.ledger.credentials`); the contexts for clients (`client_tls`).
"""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from attrs import frozen

from dledger_py.runtime.certificates import Expiry, first_expiry
from dledger_py.runtime.host import Host, Socket

RECORD_MAX_BYTES: Final = (16 << 10) + 512
"""Longer than any record: 16 KiB of content, a header of 5 bytes, and at most 256 around it."""

READ_MIN_BYTES: Final = 2 * RECORD_MAX_BYTES
"""Smallest buffer of a reader."""

HANDSHAKE_READ_BYTES: Final = 4 << 10
"""What may follow the handshake unread: less than a record."""

ENCRYPT_BYTES: Final = 256 << 10
"""Encrypted before it is sent: what is held twice if the socket does not take it."""

PIECE_BYTES: Final = 16 << 10
"""Given to the library at a time. Its two buffers never shrink, so an idle connection keeps the
memory of the largest piece."""

_NOTHING: Final = memoryview(b"")

_FIRST_BYTES: Final = b"\x15\x16"
"""A TLS connection begins with an alert or a handshake."""


class TlsError(OSError):
    """Refused: one side did not accept the other's certificate. The connection is of no use."""


class NotTls(TlsError):
    """The other side does not speak TLS."""


@frozen
class Contexts:
    """One certificate, for the connections that are dialled and those that are accepted."""

    dialling: ssl.SSLContext
    listening: ssl.SSLContext
    expires: Expiry | None


@frozen
class TlsFiles:
    """The files of a process's certificate, its key, and the CA that signs all certificates."""

    certificate: str
    key: str
    ca: str
    prefix: str = "tls_"
    """What the names of the three settings begin with, for messages."""

    @classmethod
    def of(cls, *, certificate: str, key: str, ca: str) -> TlsFiles | None:
        """All of them, or none. **Raises** ValueError, naming what is missing."""
        given = {"tls_certificate": certificate, "tls_key": key, "tls_ca": ca}
        missing = [name for name, file in given.items() if not file]
        if len(missing) == len(given):
            return None
        if missing:
            raise ValueError(
                f"{' and '.join(missing)} missing: tls_certificate, tls_key and tls_ca go together"
            )
        return cls(certificate=certificate, key=key, ca=ca)

    def load(self, name: str) -> Contexts:
        """Read them, and check them with a handshake against themselves, for `name`.

        **Blocks** on files. **Raises** ValueError, naming the setting and the file.
        """
        dialling = self._member_context(ssl.PROTOCOL_TLS_CLIENT)
        listening = self._member_context(ssl.PROTOCOL_TLS_SERVER)
        listening.num_tickets = 0
        names = self.shake_hands(dialling, listening)
        if name not in names:
            raise ValueError(
                f"{self._shown('certificate')} is for {listed(names)}: {name!r} must be"
                " a DNS entry of its subjectAltName"
            )
        return Contexts(dialling, listening, first_expiry(self.certificate, self.ca))

    def _member_context(self, protocol: int) -> ssl.SSLContext:
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False  # names are member ids: see `TlsSocket.names`
        context.verify_mode = ssl.CERT_REQUIRED
        self.load_into(context)
        return context

    def load_into(self, context: ssl.SSLContext) -> None:
        """Read the files that are set. **Blocks**. **Raises** ValueError."""
        for setting in ("certificate", "key", "ca"):
            try:
                if file := getattr(self, setting):
                    open(file, "rb").close()
            except OSError as error:
                raise ValueError(f"{self._shown(setting)}: {error.strerror}") from error
        try:
            if self.certificate:
                context.load_cert_chain(self.certificate, self.key, password=self._no_password)
        except ssl.SSLError as error:
            raise ValueError(
                f"{self._shown('certificate')} and {self._shown('key')} are no"
                f" certificate and its key in PEM: {_text(error)}"
            ) from error
        try:
            if self.ca:
                context.load_verify_locations(cafile=self.ca)
        except ssl.SSLError as error:
            raise ValueError(
                f"{self._shown('ca')}: no certificates in PEM: {_text(error)}"
            ) from error

    def shake_hands(self, dialling: ssl.SSLContext, listening: ssl.SSLContext) -> tuple[str, ...]:
        """A handshake with itself: it fails wherever one with another member would. Returns the
        names in the certificate. **Raises** ValueError."""
        there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = dialling.wrap_bio(back, there)
        server = listening.wrap_bio(there, back, server_side=True)
        try:
            for side in (client, server, client, server):
                with suppress(ssl.SSLWantReadError):
                    side.do_handshake()
        except ssl.SSLError as error:
            raise ValueError(
                f"{self._shown('certificate')} does not pass under {self._shown('ca')}:"
                f" {_text(error)}"
            ) from error
        return _names(client)

    def _no_password(self) -> str:
        # Without this OpenSSL would ask for it on the terminal.
        raise ValueError(
            f"{self._shown('key')}: it is encrypted; a key without a password is needed"
        )

    def _shown(self, setting: str) -> str:
        return f"{self.prefix}{setting} = {getattr(self, setting)!r}"


class TlsSocket:
    """A connection with the interface of the socket below it. It is usable after `shake_hands`."""

    def __init__(self, sock: Socket, context: ssl.SSLContext, *, server_side: bool) -> None:
        self._socket = sock
        self._server_side = server_side
        self._received = ssl.MemoryBIO()
        self._encrypted = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._received, self._encrypted, server_side=server_side)
        self._read: Any = self._tls.read  # the stubs know only the form that returns bytes
        self._unsent = _NOTHING
        self._ahead = 0  # encrypted, and not counted as sent yet
        self._failure: OSError | None = None  # found behind data that was readable
        self._close_notified = False  # the other side sent close_notify

    @property
    def names(self) -> tuple[str, ...]:
        """The names in the other side's certificate."""
        return _names(self._tls)

    async def shake_hands(self, host: Host) -> None:
        """Has no deadline of its own. **Raises** TlsError, OSError."""
        heard = False
        while True:
            try:
                done = self.try_handshake()
            except TlsError:
                with suppress(OSError):
                    self.push()  # tells the other side why
                raise
            await self._push_all(host)
            if done:
                return
            await host.wait_readable(self._socket)
            try:
                content = self._socket.recv(HANDSHAKE_READ_BYTES)
            except BlockingIOError:
                continue
            except OSError as error:
                raise TlsError(f"broke off in the handshake: {error.strerror}") from error
            if not content and self._server_side and not heard:
                raise ConnectionAbortedError("came and left without a word")
            if not content:
                raise TlsError("closed the connection in the handshake; does it speak TLS?")
            if not heard and content[0] not in _FIRST_BYTES:
                raise NotTls("does not speak TLS")
            heard = True
            self._received.write(content)

    def try_handshake(self) -> bool:
        """Compute the next step; True after the last. It does not use the socket, so another
        thread may do it. **Raises** TlsError."""
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        except ssl.SSLError as error:
            raise _as_tls_error(error) from error
        return True

    # ---- the interface of a socket

    def recv_into(self, buffer: memoryview, /) -> int:
        """As a socket's; it also raises BlockingIOError while a record is incomplete."""
        # Decrypted in place. The gap is for the record that an earlier read began.
        arrived = buffer[RECORD_MAX_BYTES:]
        assert len(arrived) >= RECORD_MAX_BYTES, "the buffer must hold two records"
        if self._failure is not None:
            raise self._failure
        if self._close_notified:
            return 0
        try:
            size = self._socket.recv_into(arrived)
        except BlockingIOError:
            if not self._received.pending:  # only directly after the handshake
                raise
            size = 0
        if not size and not self._received.pending:
            return 0
        filled = self._decrypt(arrived[:size], buffer)
        if filled or self._close_notified:
            return filled
        if self._failure is not None:
            raise self._failure
        raise BlockingIOError

    def _decrypt(self, arrived: memoryview, buffer: memoryview) -> int:
        received = self._received
        filled = taken = 0
        while taken < len(arrived) or received.pending:
            if not received.pending:
                taken += received.write(arrived[taken : taken + RECORD_MAX_BYTES])
            try:
                count = self._read(RECORD_MAX_BYTES, buffer[filled:])
            except ssl.SSLWantReadError:
                if self._encrypted.pending <= RECORD_MAX_BYTES:
                    continue
                self._stop_reading(TlsError("asks for new handshakes again and again"))
                break
            except ssl.SSLError as error:
                self._stop_reading(_as_tls_error(error))
                break
            if not count:  # as after every later read, whatever else has come
                self._stop_reading(None)
                break
            filled += count
        return filled

    def _stop_reading(self, failure: TlsError | None) -> None:
        """The next read reports the failure, or else the end."""
        self._failure = failure
        self._close_notified = failure is None

    def recv(self, size: int, /) -> bytes:
        buffer = bytearray(size)
        count = self.recv_into(memoryview(buffer))
        return bytes(memoryview(buffer)[:count])

    def sendmsg(self, parts: Sequence[bytes | memoryview], /) -> int:
        return self.send(parts[0] if len(parts) == 1 else b"".join(parts))

    def send(self, content: bytes | memoryview, /) -> int:
        if self._unsent:
            self.push()
        view = memoryview(content)
        sent = min(self._ahead, len(view))
        self._ahead -= sent
        while sent < len(view):
            piece = view[sent : sent + ENCRYPT_BYTES]
            written = len(piece)
            self._unsent = memoryview(self._encrypt(piece))
            try:
                self.push()
            except BlockingIOError:
                self._ahead = written
                if sent:
                    break
                raise
            sent += written
        return sent

    def _encrypt(self, content: memoryview) -> bytes:
        if len(content) <= PIECE_BYTES:
            self._tls.write(content)  # a buffer in memory takes everything
            return self._encrypted.read()
        starts = range(0, len(content), PIECE_BYTES)
        return b"".join([self._encrypt(content[at : at + PIECE_BYTES]) for at in starts])

    def push(self) -> None:
        """Send all that is encrypted. **Raises** BlockingIOError if the socket does not take it
        all."""
        while self._unsent or self._encrypted.pending:
            if not self._unsent:
                self._unsent = memoryview(self._encrypted.read())
            self._unsent = self._unsent[self._socket.send(self._unsent) :]
        self._unsent = _NOTHING  # an empty slice would keep all the bytes

    async def _push_all(self, host: Host) -> None:
        while True:
            try:
                self.push()
            except BlockingIOError:
                await host.wait_writable(self._socket)
            else:
                return

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()

    def getsockname(self) -> Any:
        return self._socket.getsockname()

    def setblocking(self, flag: bool, /) -> None:
        self._socket.setblocking(flag)

    def setsockopt(self, level: int, option: int, value: int | bytes, /) -> None:
        self._socket.setsockopt(level, option, value)

    def bind(self, address: Any, /) -> None:
        raise OSError("a connection is bound already")

    def listen(self, backlog: int, /) -> None:
        raise OSError("a connection cannot listen")

    def accept(self) -> tuple[Socket, Any]:
        raise OSError("a connection cannot listen")


def _names(tls: ssl.SSLObject) -> tuple[str, ...]:
    certificate: Any = tls.getpeercert() or {}  # the standard library's own shape of a certificate
    return tuple(name for kind, name in certificate.get("subjectAltName", ()) if kind == "DNS")


def listed(names: Sequence[str]) -> str:
    """For messages."""
    return ", ".join(map(repr, names)) or "no name"


def _as_tls_error(error: ssl.SSLError) -> TlsError:
    """OpenSSL's error as a sentence about the other side."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return TlsError(f"its certificate does not pass: {error.verify_message}")
    reason = error.reason or ""
    if reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
        return TlsError("shows no certificate")
    if "ALERT_" in reason:
        alert = reason.partition("ALERT_")[2].replace("_", " ").lower()
        return TlsError(f"refuses us: {alert}")
    return TlsError(f"breaks the rules of TLS: {_text(error)}")


def _text(error: ssl.SSLError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_message
    return (error.reason or str(error)).replace("_", " ").lower()

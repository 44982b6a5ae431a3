"""Tests for TLS over sockets with partial reads and writes, and for unusable certificate files."""

import os
import ssl
from collections import deque
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random

import pytest
import trio
import trustme
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

from dledger_py.runtime import tls
from dledger_py.runtime.tls import READ_MIN_BYTES, NotTls, TlsError, TlsFiles, TlsSocket
from tests.runtime.certificates import write_files


class Wire:
    """One end of a fake socket pair that has small buffers and transfers a few bytes at a time."""

    def __init__(self, random: Random, capacity: int = 100_000) -> None:
        self.random = random
        self.capacity = capacity
        self.arrived = bytearray()
        self.ended = False
        self.other: Wire = self
        self.most = capacity

    def send(self, content):
        handler = min(self.capacity - len(self.other.arrived), len(content))
        if handler <= 0 or self.random.random() < 0.2:
            raise BlockingIOError
        count = self.random.randint(1, handler)
        self.other.arrived += content[:count]
        return count

    def recv(self, size):
        if not self.arrived:
            if self.ended:
                return b""
            raise BlockingIOError
        count = min(size, self.most, len(self.arrived))
        taken = bytes(self.arrived[:count])
        del self.arrived[:count]
        return taken

    def recv_into(self, buffer):
        taken = self.recv(len(buffer))
        buffer[: len(taken)] = taken
        return len(taken)

    def close(self):
        self.other.ended = True


class YieldingEnvironment:
    """An environment in which waiting lets other tasks run."""

    async def wait_readable(self, what):
        await trio.lowlevel.checkpoint()

    wait_writable = wait_readable


def wires(seed: int) -> tuple[Wire, Wire]:
    first, other = Wire(Random(seed)), Wire(Random(seed + 1))
    first.other, other.other = other, first
    return first, other


async def connected_pair(first: Wire, other: Wire, tmp_path) -> tuple[TlsSocket, TlsSocket]:
    here = TlsFiles(**write_files(tmp_path, "n0")).load("n0")
    there = TlsFiles(**write_files(tmp_path, "n1")).load("n1")
    dialler = TlsSocket(first, here.dialling, server_side=False)
    listener = TlsSocket(other, there.listening, server_side=True)
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(dialler.do_tls_handshake, YieldingEnvironment())
            nursery.start_soon(listener.do_tls_handshake, YieldingEnvironment())
    return dialler, listener


@pytest.mark.sampled(5)
@pytest.mark.parametrize("seed", range(20))
async def test_data_arrives_in_order_despite_partial_socket_writes(tmp_path, seed):
    """The sender resends unaccepted bytes in new chunks, as `PeerLink` does after a full socket."""
    random = Random(seed)
    first, other = wires(seed)
    dialler, listener = await connected_pair(first, other, tmp_path)
    content = random.randbytes(1_500_000)
    unsent = deque([content])
    received = bytearray()
    buffer = memoryview(bytearray(READ_MIN_BYTES))
    refusals = iterations = 0
    while len(received) < len(content):
        iterations += 1
        assert iterations < 2_000_000, "bytes were lost on the way"
        if unsent:
            parts = [memoryview(part) for part in unsent]
            try:
                sent = dialler.sendmsg(parts) if random.random() < 0.5 else dialler.send(parts[0])
            except BlockingIOError:
                refusals += 1
                sent = 0
            rest = b"".join(parts)[sent:]
            cuts = sorted(random.randrange(len(rest)) for _ in range(3)) if rest else []
            places = zip([0, *cuts], [*cuts, len(rest)], strict=True)
            unsent = deque(rest[start:end] for start, end in places if end > start)
        other.most = random.choice([1, 100, 17_000, 100_000])
        try:
            count = listener.recv_into(buffer)
        except BlockingIOError:
            continue
        received += buffer[:count]

    assert content == bytes(received)
    assert refusals > 0


@pytest.mark.parametrize("size", [READ_MIN_BYTES, READ_MIN_BYTES + 1, 100_000])
async def test_read_leaves_no_readable_data_buffered(tmp_path, size):
    """Send maximum-size records, including a partial one, and then as much as the reader wants."""
    first, other = wires(1)
    dialler, listener = await connected_pair(first, other, tmp_path)
    first.send = lambda content: (other.arrived.extend(content), len(content))[1]
    for content in (bytes(16384), bytes(16384), b"x" * 5, bytes(16384), bytes(16384), bytes(9)):
        dialler.send(content)
    received = 0
    buffer = memoryview(bytearray(size))
    while other.arrived:
        other.most = 16_390 if received == 0 else size
        try:
            received += listener.recv_into(buffer)
        except BlockingIOError:
            received += 0
        assert 0 == listener._received.pending
        assert 0 == listener._tls.pending()

    assert 4 * 16384 + 14 == received


async def test_data_sent_with_the_end_of_the_handshake_can_be_read(tmp_path):
    """The listener's last read of the handshake includes the first data."""
    first, other = wires(1)
    here = TlsFiles(**write_files(tmp_path, "n0")).load("n0")
    dialler = TlsSocket(first, here.dialling, server_side=False)
    listener = TlsSocket(other, here.listening, server_side=True)
    for wire in (first, other):
        wire.send = lambda content, wire=wire: (wire.other.arrived.extend(content), len(content))[1]
    assert not dialler.try_handshake()
    dialler.push()
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(listener.do_tls_handshake, YieldingEnvironment())
            while not first.arrived:
                await trio.lowlevel.checkpoint()
            dialler._received.write(first.recv(100_000))
            assert dialler.try_handshake()
            dialler.send(b"hello")  # This is sent together with the end of the handshake.

    assert not other.arrived
    assert b"hello" == listener.recv(READ_MIN_BYTES)
    with pytest.raises(BlockingIOError):
        listener.recv(READ_MIN_BYTES)


async def test_corrupt_byte_closes_the_connection_after_the_intact_data(tmp_path):
    first, other = wires(1)
    dialler, listener = await connected_pair(first, other, tmp_path)
    first.send = lambda content: (other.arrived.extend(content), len(content))[1]
    dialler.send(b"whole")
    dialler.send(b"broken")
    other.arrived[-1] ^= 1

    assert b"whole" == listener.recv(READ_MIN_BYTES)
    with pytest.raises(
        TlsError, match=r"the peer violated the TLS protocol: .*(bad record|record layer)"
    ):
        listener.recv(READ_MIN_BYTES)


async def test_closed_socket_is_reported_as_end_of_stream(tmp_path):
    first, other = wires(1)
    dialler, listener = await connected_pair(first, other, tmp_path)
    dialler.close()

    assert b"" == listener.recv(READ_MIN_BYTES)


def send_close_notify(tls_socket: TlsSocket) -> None:
    """Send close_notify, and leave the connection open."""
    with suppress(ssl.SSLWantReadError):
        tls_socket._tls.unwrap()
    tls_socket.push()


@pytest.mark.parametrize("more", [b"", b"more", bytes(40_000), b"\x17\x03\x03\0\x05hello"])
async def test_close_notify_ends_the_stream_whatever_bytes_follow_it(tmp_path, more):
    first, other = wires(1)
    dialler, listener = await connected_pair(first, other, tmp_path)
    first.send = lambda content: (other.arrived.extend(content), len(content))[1]
    dialler.send(b"last words")
    send_close_notify(dialler)
    other.arrived += more

    assert b"last words" == listener.recv(READ_MIN_BYTES)
    assert b"" == listener.recv(READ_MIN_BYTES)
    other.arrived += more
    assert b"" == listener.recv(READ_MIN_BYTES)


async def test_close_notify_alone_ends_the_stream(tmp_path):
    first, other = wires(1)
    dialler, listener = await connected_pair(first, other, tmp_path)
    first.send = lambda content: (other.arrived.extend(content), len(content))[1]
    send_close_notify(dialler)
    other.arrived += b"more"

    assert b"" == listener.recv(READ_MIN_BYTES)


async def test_read_buffer_must_have_room_for_two_records(tmp_path):
    _dialler, listener = await connected_pair(*wires(1), tmp_path)
    with pytest.raises(AssertionError, match="two records"):
        listener.recv(READ_MIN_BYTES - 1)


@pytest.mark.parametrize("content", [b"GET / HTTP/1.1\r\n\r\n", b"\0\0\0\x22\0\0\0\x1e\x8d\0"])
async def test_a_peer_without_tls_is_recognised(tmp_path, content):
    _one, other = wires(1)
    files = TlsFiles(**write_files(tmp_path, "n0")).load("n0")
    other.arrived += content
    with pytest.raises(NotTls, match="the peer does not speak TLS"):
        await TlsSocket(other, files.listening, server_side=True).do_tls_handshake(
            YieldingEnvironment()
        )


async def test_older_tls_versions_are_rejected(tmp_path):
    first, other = wires(1)
    files = TlsFiles(**write_files(tmp_path, "n0")).load("n0")
    files.dialling.minimum_version = ssl.TLSVersion.TLSv1_2
    files.dialling.maximum_version = ssl.TLSVersion.TLSv1_2
    reasons = []

    async def shake(sock):
        try:
            await sock.do_tls_handshake(YieldingEnvironment())
        except TlsError as error:
            reasons.append(str(error))

    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(shake, TlsSocket(first, files.dialling, server_side=False))
            nursery.start_soon(shake, TlsSocket(other, files.listening, server_side=True))

    assert [
        "the peer rejected the connection: protocol version",
        "the peer violated the TLS protocol: unsupported protocol",
    ] == sorted(reasons)


# ---- files


def test_tls_files_must_be_configured_together():
    assert TlsFiles.of(certificate="", key="", ca="") is None
    assert TlsFiles("c", "k", "a") == TlsFiles.of(certificate="c", key="k", ca="a")
    with pytest.raises(ValueError, match=r"^tls_key and tls_ca must also be set; "):
        TlsFiles.of(certificate="c", key="", ca="")


def expired(folder):
    past = datetime.now(UTC) - timedelta(days=2)
    return write_files(folder, "n0", not_before=past, not_after=past + timedelta(days=1))


def without(kind):
    def files(folder):
        written = write_files(folder, "n0")
        os.unlink(written[kind])
        return written

    return files


def garbage_file(kind):
    def files(folder):
        written = write_files(folder, "n0")
        Path(written[kind]).write_bytes(b"rubbish")
        return written

    return files


def directory_instead(folder):
    written = write_files(folder, "n0")
    return written | {"ca": str(folder)}


def mismatched_key(folder):
    return write_files(folder, "n0") | {"key": write_files(folder, "n1")["key"]}


def encrypted(folder):
    written = write_files(folder, "n0")
    key = load_pem_private_key(Path(written["key"]).read_bytes(), None)
    Path(written["key"]).write_bytes(
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"secret"))
    )
    return written


@pytest.mark.parametrize(
    ("make", "complaint"),
    [
        (without("certificate"), "tls_certificate = .*n0.certificate': No such file"),
        (without("key"), "tls_key = .*n0.key': No such file"),
        (without("ca"), "tls_ca = .*n0.ca': No such file"),
        (directory_instead, "tls_ca = .*: Is a directory"),
        (
            garbage_file("certificate"),
            "n0.certificate' and tls_key = .* are not a matching certificate and key",
        ),
        (garbage_file("key"), "tls_key = .*n0.key' are not a matching certificate and key"),
        (garbage_file("ca"), "tls_ca = .*n0.ca' contains no certificates in PEM"),
        (
            mismatched_key,
            "n1.key' are not a matching certificate and key in PEM format: key values mismatch",
        ),
        (encrypted, "tls_key = .*n0.key': the key is encrypted"),
        (expired, "failed verification against tls_ca = .*: certificate has expired"),
        (
            lambda folder: write_files(folder, "n0", believed=trustme.CA()),
            "failed verification against tls_ca = .*: unable to get local issuer certificate",
        ),
        (
            lambda folder: write_files(folder, "n1"),
            r"tls_certificate = .* is not valid for 'n0' \(DNS names: 'n1'\); "
            "add 'n0' as a DNS entry to its subjectAltName",
        ),
        (
            lambda folder: write_files(folder, "n7", common_name="n0"),
            r"is not valid for 'n0' \(DNS names: 'n7'\); add 'n0' as a DNS entry",
        ),
    ],
)
def test_error_names_the_unusable_file(tmp_path, make, complaint):
    assert TlsFiles(**write_files(tmp_path / "good", "n0")).load("n0").expires
    with pytest.raises(ValueError, match=complaint):
        TlsFiles(**make(tmp_path)).load("n0")


def test_certificate_names_must_match_exactly(tmp_path):
    with pytest.raises(ValueError, match=r"DNS names: '\*\.a\.b'"):
        TlsFiles(**write_files(tmp_path, "*.a.b")).load("n0.a.b")


def test_tls_record_never_exceeds_the_assumed_maximum_size():
    assert tls.RECORD_MAX_BYTES > 5 + (1 << 14) + 256

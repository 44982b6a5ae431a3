"""Tests for mutual TLS authentication between members."""

import ssl
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import trio
import trustme
from structlog.testing import capture_logs

from dledger_py.ledger.peers.credentials import PeerCredentials
from dledger_py.ledger.peers.peer_acceptor import PeerAcceptor
from dledger_py.ledger.peers.peer_frames import Hello, encode_hello
from dledger_py.ledger.peers.peer_listener import HELLO_TIMEOUT_S, PeerListener, open_listener
from dledger_py.ledger.repair import log_repairer
from dledger_py.ledger.repair.fetch_client import FetchFailed
from dledger_py.ledger.repair.fetch_frames import decode_refusal
from dledger_py.runtime.host import RealHost
from dledger_py.runtime.tls import TlsFiles, TlsSocket
from tests.ledger.faulty_disks import Disks, filled, places
from tests.ledger.observations import closed_by_the_other_side, logged_events
from tests.ledger.peer_links import Inbox, hello_to, link_to, open_fetch, running
from tests.ledger.proposals import commands, commit_all
from tests.polling import wait_until
from tests.runtime.certificates import CA, write_files

HOST = RealHost()
FOREIGN_CA = trustme.CA()


@pytest.fixture
def certified(tmp_path):
    """Return a function that creates a member's TLS settings, such as `certified("n0")`."""

    def settings(name, **how):
        files = write_files(tmp_path / "tls" / name, name, **how)
        return {f"tls_{kind}": file for kind, file in files.items()}

    return settings


def credentials(name, settings):
    return PeerCredentials(name, TlsFiles(**{kind[4:]: file for kind, file in settings.items()}))


# ---- members with the same CA


async def test_a_group_over_tls_elects_commits_and_fails_over(open_group, certified):
    async with open_group(3, own_settings=certified) as group:
        await group.start()
        leader = await group.wait_leader()
        # Each command spans many TLS records, some of which arrive in parts.
        large = [b"%d" % n * 700_000 for n in range(6)]
        await commit_all(leader, [*commands(20), *large])
        await group.wait_applied(26)
        links = [
            link for m in group.members.values() for link in m.ledger.parts.links.by_peer.values()
        ]
        assert {TlsSocket} == {type(link._socket) for link in links}
        await group.stop(leader.name)
        successor = await group.wait_leader(but=leader.name)
        await commit_all(successor, commands(5, first=20))
        await group.start(leader.name)
        await group.wait_applied(31)

        for member in group.members.values():
            assert [*commands(20), *large, *commands(5, first=20)] == member.machine.commands


async def test_a_member_repairs_itself_over_tls(open_group, certified, tmp_path, monkeypatch):
    monkeypatch.setattr(log_repairer, "RETRY_DELAY_S", 0.01)
    disks = Disks()
    async with open_group(3, files=disks, own_settings=certified) as group:
        _leader, name = await filled(group)
        disks.flip(tmp_path, name, places(disks.log_bytes(tmp_path, name))[20])
        with capture_logs() as logs:
            await group.start(name)
        await group.wait_applied(40)

        assert commands(40) == group.members[name].machine.commands
        assert logged_events(logs, "log.repaired")


async def test_the_fetch_channel_uses_tls_only_and_carries_the_log(open_group, certified):
    async with open_group(2, own_settings=certified) as group:
        await group.start()
        await group.wait_heard()
        leader = await group.wait_leader()
        await commit_all(leader, [b"%d" % n * 300_000 for n in range(4)])
        hello, address = hello_to(leader), leader.ledger.peer_address
        own = credentials(hello.sender, certified(hello.sender))
        async with open_fetch(hello, [address], HOST, own) as fetch:
            description = await fetch.describe()
            got = bytearray()
            while len(got) < description.commit_position:
                got += await fetch.read_log(len(got))
        async with open_fetch(hello, [address], HOST) as fetch:
            with pytest.raises(FetchFailed, match="the listening member requires TLS"):
                await fetch.describe()

        assert bytes(leader.ledger.log.read_bytes(0, description.commit_position)) == got
        assert len(got) > 1_200_000


# ---- rejected peers


async def test_members_with_and_without_tls_reject_each_other_and_log_the_reason_once(
    open_group, certified
):
    async with open_group(
        2, own_settings=lambda n: certified(n) if n == "n0" else {}, redial_max_ms=20
    ) as group:
        with capture_logs() as logs:
            await group.start()
            links = [
                link
                for m in group.members.values()
                for link in m.ledger.parts.links.by_peer.values()
            ]
            await wait_until(lambda: not any(link.statistics().dials < 5 for link in links))

        refusals = [event["reason"] for event in logged_events(logs, "peer.refused")]
        dials = [event["reason"] for event in logged_events(logs, "peer.dial_refused")]
        assert [
            "the connecting member uses TLS,"
            " but tls_certificate is not set on the listening member",
            "the peer does not speak TLS",
        ] == sorted(refusals)
        assert [
            "the listening member requires TLS,"
            " but tls_certificate is not set on the connecting member",
            "the peer closed the connection during the handshake; check that it uses TLS",
        ] == sorted(dials)
        assert "leader" not in {m.ledger.view.role for m in group.members.values()}


async def test_member_with_a_foreign_ca_is_rejected_and_both_sides_log_the_reason(
    open_group, certified
):
    def own(name):
        return certified(name) if name == "n0" else certified(name, ca=FOREIGN_CA)

    async with open_group(2, own_settings=own, redial_max_ms=20) as group:
        with capture_logs() as logs:
            await group.start()
            await wait_until(lambda: len(logged_events(logs, "peer.dial_refused")) >= 2)
            # A dialling member that times out closes the connection, and is rejected for that
            # reason instead.
            expected_reason = "the peer rejected the connection: unknown ca"
            await wait_until(
                lambda: (
                    expected_reason
                    in {event["reason"] for event in logged_events(logs, "peer.refused")}
                )
            )

        dials = {
            event["peer"]: event["reason"] for event in logged_events(logs, "peer.dial_refused")
        }
        foreign = (
            "the peer's certificate failed verification:"
            " self-signed certificate in certificate chain"
        )
        assert {"n0": foreign, "n1": foreign} == dials


async def test_member_at_another_members_address_is_not_mistaken_for_it(open_group, certified):
    async with open_group(3, own_settings=certified, redial_max_ms=20) as group:
        await group.start("n1", "n2")
        wrong = group.peers | {"n1": group.peers["n2"]}
        with capture_logs() as logs:
            await group.start("n0", peers=wrong)
            await wait_until(lambda: logged_events(logs, "peer.dial_refused", peer="n1"))
        (refused,) = logged_events(logs, "peer.dial_refused", peer="n1")

        assert "the peer's certificate is for 'n2', not for 'n1'" == refused["reason"]
        assert group.peers["n2"] == refused["address"]


@asynccontextmanager
async def listening(certified):
    """Provide a listener for member "b", the inbox of its accepted peers, and its log events."""
    sock = open_listener("127.0.0.1", 0)
    inbox = Inbox()
    acceptor = PeerListener(sock, lambda hello: inbox, HOST, credentials("b", certified("b")))
    with capture_logs() as logs:
        async with running(acceptor=acceptor):
            with trio.fail_after(20):
                yield sock, inbox, logs
    sock.close()


HELLO = encode_hello(Hello(cluster="c", group="g", sender="a", receiver="b", incarnation=1))


async def dialled(listener, context):
    """Connect, accept any certificate, and complete the client's part of the handshake."""
    sock = await HOST.dial(*listener.getsockname())
    tls = TlsSocket(sock, context, server_side=False)
    await tls.do_tls_handshake(HOST)
    return tls


async def answer_of(tls):
    """Return the bytes received until the connection closes.

    **Raises** the connection's error if it closes with one.
    """
    received = b""
    while True:
        await HOST.wait_readable(tls)
        try:
            content = tls.recv(64 << 10)
        except BlockingIOError:
            continue
        if not content:
            return received
        received += content


def unverified_context(settings=None):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if settings is not None:
        context.load_cert_chain(settings["tls_certificate"], settings["tls_key"])
    return context


def expired():
    past = datetime.now(UTC) - timedelta(days=2)
    return {"not_before": past, "not_after": past + timedelta(days=1)}


@pytest.mark.parametrize(
    ("how", "reason", "told"),
    [
        (None, "the peer did not present a certificate", "certificate required"),
        (
            expired,
            "the peer's certificate failed verification: certificate has expired",
            "certificate expired",
        ),
        (
            lambda: {"ca": FOREIGN_CA},
            "the peer's certificate failed verification: unable to get local issuer certificate",
            "unknown ca",
        ),
    ],
)
async def test_unauthenticated_peer_is_rejected_before_its_hello_is_read(
    certified, how, reason, told
):
    async with listening(certified) as (listener, inbox, logs):
        tls = await dialled(listener, unverified_context(certified("a", **how()) if how else None))
        tls.send(HELLO)
        with pytest.raises(OSError, match=f"the peer rejected the connection: {told}"):
            await answer_of(tls)
        tls.close()
        (refused,) = logged_events(logs, "peer.refused")

    assert reason == refused["reason"]
    assert refused["remote"].startswith("('127.0.0.1', ")
    assert [] == inbox.events


async def test_link_reports_a_tls_alert_that_arrives_after_its_handshake(certified):
    """This happens when a member has a certificate from a new CA that not all members trust yet."""
    settings = certified("a", ca=FOREIGN_CA)
    both = CA.cert_pem.bytes() + FOREIGN_CA.cert_pem.bytes()
    await trio.Path(settings["tls_ca"]).write_bytes(both)
    async with listening(certified) as (listener, _inbox, logs):
        link = link_to(listener, [], credentials=credentials("a", settings), redial_max_s=0.01)
        async with running(link=link):
            await wait_until(lambda: link.statistics().dials >= 4)
            # Check this before the link stops, because an abandoned handshake is rejected for
            # another reason.
            (dial_refused,) = logged_events(logs, "peer.dial_refused")
            (refused,) = logged_events(logs, "peer.refused")

    assert "the peer rejected the connection: unknown ca" == dial_refused["reason"]
    assert refused["reason"].startswith("the peer's certificate failed verification: ")


async def test_intercepted_hello_cannot_be_replayed(certified):
    async with listening(certified) as (listener, inbox, logs):
        tls = await dialled(listener, unverified_context(certified("c")))
        tls.send(HELLO)
        last_word = decode_refusal(await answer_of(tls))
        tls.close()
        honest = await dialled(listener, unverified_context(certified("a")))
        honest.send(HELLO)
        await wait_until(lambda: inbox.events)
        honest.close()

    assert "'a' presented a certificate for 'c'" == last_word
    assert [last_word] == [event["reason"] for event in logged_events(logs, "peer.refused")]
    assert "found a" == inbox.events[0]


async def test_a_peer_that_stalls_in_the_handshake_is_disconnected(certified, mock_clock):
    """Other peers are served in the meantime."""
    async with listening(certified) as (listener, inbox, logs):
        whole = ssl.MemoryBIO()
        with pytest.raises(ssl.SSLWantReadError):
            unverified_context().wrap_bio(ssl.MemoryBIO(), whole).do_handshake()
        slow = await trio.open_tcp_stream(*listener.getsockname())
        await slow.send_all(whole.read()[:100])
        honest = await dialled(listener, unverified_context(certified("a")))
        honest.send(HELLO)
        await wait_until(lambda: inbox.events, interval_s=0)  # The clock stands still.
        assert [] == logged_events(logs, "peer.refused")
        mock_clock.jump(HELLO_TIMEOUT_S)
        await closed_by_the_other_side(slow)
        honest.close()

    assert ["the peer did not send a hello within 5 s"] == [
        event["reason"] for event in logged_events(logs, "peer.refused")
    ]


async def test_peer_that_is_silent_after_the_handshake_is_disconnected(certified, mock_clock):
    async with listening(certified) as (listener, _inbox, logs):
        tls = await dialled(listener, unverified_context(certified("a")))
        mock_clock.jump(HELLO_TIMEOUT_S)
        assert b"" == await answer_of(tls)
        tls.close()

    assert ["the peer did not send a hello within 5 s"] == [
        event["reason"] for event in logged_events(logs, "peer.refused")
    ]


async def test_peer_that_never_completes_the_handshake_does_not_block_the_dialler(certified):
    sock = open_listener("127.0.0.1", 0)
    link = link_to(sock, [], connect_timeout_s=0.01, credentials=credentials("a", certified("a")))
    async with running(link=link):
        await wait_until(lambda: link.statistics().dials >= 3)
    sock.close()

    assert not link.statistics().connected


async def test_groups_that_share_a_listener_share_its_tls(certified):
    sock = open_listener("127.0.0.1", 0)
    inbox = Inbox()
    peer_acceptor = PeerAcceptor(sock, HOST, credentials("b", certified("b")))
    peer_acceptor.open("g", lambda hello: inbox)
    async with running(peer_acceptor=peer_acceptor):
        with trio.fail_after(20):
            tls = await dialled(sock, unverified_context(certified("a")))
            tls.send(HELLO)
            await wait_until(lambda: inbox.events)
            tls.close()
            async with await trio.open_tcp_stream(*sock.getsockname()) as plain:
                await plain.send_all(HELLO)
                heard = b"".join([content async for content in plain])
    sock.close()

    assert "the listening member requires TLS" in decode_refusal(heard)


# ---- renewal


def serial(tls):
    return tls._tls.getpeercert()["serialNumber"]


def write_half(file):
    path = Path(file)
    path.write_bytes(path.read_bytes()[:100])


async def test_renewed_files_are_used_from_the_next_connection_on(certified, tmp_path):
    async with listening(certified) as (listener, inbox, logs):
        context = unverified_context(certified("a"))
        context.verify_mode = ssl.CERT_REQUIRED
        CA.configure_trust(context)
        first = await dialled(listener, context)
        again = await dialled(listener, context)
        files = certified("b")  # This overwrites the files in place.
        renewed = await dialled(listener, context)
        write_half(files["tls_certificate"])
        broken = await dialled(listener, context)
        still_broken = await dialled(listener, context)
        serials = [
            serial(connection) for connection in (first, again, renewed, broken, still_broken)
        ]
        first.send(HELLO)  # Existing connections stay open.
        await wait_until(lambda: inbox.events)
        for connection in (first, again, renewed, broken, still_broken):
            connection.close()
        failed = logged_events(logs, "tls.not_loaded")

    assert serials[0] == serials[1] != serials[2]
    assert [serials[2]] * 2 == serials[3:]
    assert 1 == len(failed)
    assert "are not a matching certificate and key" in failed[0]["reason"]


async def test_dialler_keeps_its_files_if_the_other_members_would_reject_the_new_ones(certified):
    async with listening(certified) as (listener, _inbox, logs):
        own = credentials("a", certified("a"))
        for ca in (CA, FOREIGN_CA):
            certified("a", ca=ca)
            (await own.connect_tls(await HOST.dial(*listener.getsockname()), "b", HOST)).close()
        (refusal,) = logged_events(logs, "tls.not_loaded")

    assert "add a new CA everywhere before it signs" in own.status().problem == refusal["reason"]


async def test_certificate_expiry_is_logged_even_without_new_connections(certified, monkeypatch):
    monkeypatch.setattr("dledger_py.runtime.certificates.CHECK_INTERVAL_S", 0.01)
    soon = datetime.now(UTC) + timedelta(days=9, hours=12)
    async with listening(lambda name: certified(name, not_after=soon)) as (_, _, logs):
        await wait_until(
            lambda: any(event["event"] == "tls.certificate_expiring" for event in logs),
            interval_s=0,
        )

    assert [9] == [event["days_left"] for event in logs if "days_left" in event]

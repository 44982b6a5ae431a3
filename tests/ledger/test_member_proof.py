"""Tests that the members of a group prove a shared secret on every peer connection."""

from contextlib import closing
from random import getrandbits

import pytest
import trio
from attrs import define, evolve
from structlog.testing import capture_logs

from chaos.doubles.fault_injection import FaultyFiles
from dledger_py.backup.backup import back_up
from dledger_py.ledger.config import LedgerConfig
from dledger_py.ledger.membership import member_info
from dledger_py.ledger.peers import member_proof, proof_exchange
from dledger_py.ledger.peers.credentials import PeerCredentials
from dledger_py.ledger.peers.member_proof import FILE_NAME, MemberProof
from dledger_py.ledger.peers.peer_acceptor import PeerAcceptor
from dledger_py.ledger.peers.peer_frames import Hello, encode_array, encode_hello
from dledger_py.ledger.peers.peer_listener import PeerListener, RequestServer, open_listener
from dledger_py.ledger.peers.proof_exchange import CHALLENGE_TAG, NOT_PROVEN
from dledger_py.ledger.persistence.log_opener import LogOpener
from dledger_py.ledger.repair.fetch_client import FetchFailed, dial_channel
from dledger_py.ledger.repair.fetch_frames import decode_refusal, encode_refusal
from dledger_py.ledger.repair.group_recovery import members_of, rescue_member, restore_member
from dledger_py.raft.membership import Configuration, encode
from dledger_py.raft.types import Entry, Kind
from dledger_py.runtime.host import RealHost
from dledger_py.runtime.tls import TlsFiles
from dledger_py.storage import Identity, recover
from tests.ledger.peer_links import FRAME, HELLO, Inbox, link_to, running
from tests.ledger.proposals import wait_directory_ids_recorded
from tests.polling import wait_until
from tests.runtime.certificates import write_files

HOST = RealHost()
ALL = ("n0", "n1", "n2")
OLD, NEW = b"old", b"new"
GREETING = Hello(cluster="c", group="g", sender="a", receiver="b", incarnation=1)


@define
class Keys:
    current: list[bytes]
    enforced: bool = True
    upgraded: bool = False

    def secrets(self):
        return self.current

    def is_enforced(self):
        return self.enforced

    def is_group_upgraded(self):
        return self.upgraded


def proof(node, *secrets, enforced=True, cluster="c", group="g"):
    config = LedgerConfig(node=node, peers={node: "h:1"}, data_dir="", cluster=cluster, group=group)
    return MemberProof(config, None, HOST, Keys([*secrets], enforced))


@pytest.fixture(autouse=True)
def _frequent_checks(monkeypatch):
    monkeypatch.setattr(member_proof, "UPGRADE_CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(member_proof, "EXPIRY_CHECK_INTERVAL_S", 0.01)


@pytest.fixture
def port(reserved_port):
    with open_listener("127.0.0.1", reserved_port) as sock:
        yield sock


def listening(port, own_proof, handler, tls=None):
    return PeerListener(port, lambda hello: handler, HOST, tls, {"g": own_proof})


def warnings(logs):
    return sorted((log["event"], log["reason"]) for log in logs if log["log_level"] == "warning")


async def response_to(port, content):
    async with await trio.open_tcp_stream(*port.getsockname()) as stream:
        await stream.send_all(content)
        return b"".join([chunk async for chunk in stream])


async def echo(hello, stream):
    while await stream.receive():
        await stream.send(FRAME)


# ---- one connection


@pytest.mark.parametrize(
    ("dialler", "listener"),
    [
        (proof("a", OLD, NEW), proof("b", OLD)),
        (proof("a", OLD, NEW), proof("b", NEW)),
        (proof("a", NEW, OLD), proof("b", OLD, NEW)),
        (proof("a", OLD), proof("b", NEW, OLD)),
        (proof("a", OLD, enforced=False), proof("b", OLD)),
        (proof("a", OLD), proof("b", OLD, enforced=False)),
        (proof("a", OLD, enforced=False), proof("b", enforced=False)),
        (proof("a", enforced=False), proof("b", OLD, enforced=False)),
    ],
)
async def test_peers_connect_if_they_share_a_secret_or_need_none(port, dialler, listener):
    inbox, link = Inbox(), link_to(port, [], proof=dialler)
    with capture_logs() as logs:
        async with running(listener=listening(port, listener, inbox), link=link):
            await wait_until(lambda: inbox.events == ["found a"])
            link.send([FRAME], len(FRAME))
            await wait_until(lambda: inbox.frames)
    assert [] == warnings(logs)


@pytest.mark.parametrize("uses_tls", [False, True])
@pytest.mark.parametrize(
    ("dialler", "listener"),
    [
        (proof("a", OLD), proof("b", NEW)),
        (proof("a", enforced=False), proof("b", NEW)),
        (proof("a", OLD, enforced=False), proof("b", NEW)),
        (proof("a", OLD), proof("b", enforced=False)),
        # A process at the address of b could pass the challenge on to one of these members.
        (proof("a", OLD), proof("other", OLD)),
        (proof("a", OLD), proof("b", OLD, group="other")),
        (proof("a", OLD), proof("b", OLD, cluster="other")),
    ],
)
async def test_both_sides_log_a_refusal_once_and_nothing_is_delivered(
    port, dialler, listener, uses_tls, tmp_path
):
    tls = {
        name: PeerCredentials(name, TlsFiles(**write_files(tmp_path, name)))
        for name in "ab"
        if uses_tls
    }
    inbox = Inbox()
    link = link_to(port, [], proof=dialler, credentials=tls.get("a"), redial_max_s=0.01)
    with capture_logs() as logs:
        async with running(listener=listening(port, listener, inbox, tls.get("b")), link=link):
            await wait_until(lambda: link.statistics().dials > 3)
            logged = warnings(logs)  # Stopping may interrupt a TLS handshake.
    assert [] == inbox.events
    assert [("peer.dial_refused", NOT_PROVEN), ("peer.refused", NOT_PROVEN)] == logged


@pytest.mark.parametrize("response", [b"", encode_refusal("another process is"), FRAME, b"x" * 9])
async def test_a_listener_without_the_secret_gets_only_challenges_and_stops_no_member(
    port, response
):
    received, refusals = [], []
    link = link_to(port, [], proof=proof("a", OLD), on_refused=lambda *why: refusals.append(why))
    async with running(link=link):
        for _ in range(2):
            await HOST.wait_readable(port)
            with port.accept()[0] as sock:
                await HOST.wait_readable(sock)
                received.append(sock.recv(1024))
                sock.send(response)
    assert {encode_array([CHALLENGE_TAG, "g"], 32)} == {frame[:-32] for frame in received}
    assert received[0] != received[1]
    assert (0, []) == (link.statistics().frames_sent, refusals)


async def test_a_recorded_exchange_is_refused(port, monkeypatch):
    recorded, send = [], proof_exchange.FrameStream.send

    async def record(stream, *parts):
        recorded.extend(parts)
        await send(stream, *parts)

    monkeypatch.setattr(proof_exchange.FrameStream, "send", record)
    inbox = Inbox()
    async with running(listener=listening(port, proof("b", OLD), inbox)):
        async with running(link=link_to(port, [], proof=proof("a", OLD))):
            await wait_until(lambda: inbox.events)
        challenge, _response, signature = recorded
        async with await trio.open_tcp_stream(*port.getsockname()) as stream:
            await stream.send_all(challenge)
            await stream.receive_some()
            await stream.send_all(signature + HELLO)
            assert NOT_PROVEN == decode_refusal(await stream.receive_some())
    assert 1 == inbox.events.count("found a")


@pytest.mark.parametrize("group", ["g", "unknown"])
async def test_a_shared_port_tells_an_unproven_peer_nothing(port, group):
    acceptor = PeerAcceptor(port, HOST)
    acceptor.expect("g", proof("b", OLD))
    acceptor.open("g", lambda hello: "a detail")
    async with running(acceptor=acceptor):
        response = await response_to(port, encode_hello(evolve(GREETING, group=group)))
    assert NOT_PROVEN == decode_refusal(response)


@pytest.mark.parametrize("values", [[CHALLENGE_TAG], [CHALLENGE_TAG, 1], [CHALLENGE_TAG, "g"]])
async def test_a_malformed_challenge_gets_no_response(port, values):
    async with running(listener=listening(port, proof("b", OLD), Inbox())):
        assert b"" == await response_to(port, encode_array(values))


@pytest.mark.parametrize("side", ["a", "b"])
async def test_connections_close_when_their_only_secret_is_dropped(port, side):
    proofs, inbox, lost = {name: proof(name, OLD) for name in "ab"}, Inbox(), []

    def admit(hello):
        return inbox if hello.channel == "raft" else RequestServer(echo)

    def dial():
        hello = evolve(GREETING, channel="echo")
        return dial_channel(hello, [port.getsockname()], HOST, None, proofs["a"])

    listener = PeerListener(port, admit, HOST, None, {"g": proofs["b"]})
    async with running(listener=listener, link=link_to(port, lost, proof=proofs["a"])):
        with closing(await dial()) as stream:
            await stream.send(FRAME)
            assert await stream.receive()
            await wait_until(lambda: inbox.events)
            proofs[side].keys.current = [NEW]
            await wait_until(lambda: lost and inbox.events == ["found a", "lost a"])
            if side == "a":
                with pytest.raises(OSError, match="current cluster key"):
                    await stream.send(FRAME)
            else:
                assert await stream.receive() is None
        with pytest.raises(FetchFailed, match="did not prove"):
            await dial()


# ---- a data directory


def disk_of_an_established_member():
    files = FaultyFiles()
    details = member_info.encode(member_info.Details(address="h:1", directory_id=1))
    payload = encode(Configuration(voters=ALL, details=tuple((name, details) for name in ALL)))
    identity = Identity(cluster="dledger", group="broker-a", member="n1")
    with closing(recover(files, "data", identity)) as recovered:
        log = recovered.log
        log.write([log.encode([Entry(index=1, term=1, kind=Kind.CONFIG, payload=payload)])])
        recovered.hard_state_file.save(1, None, 1)
    files.put("data/LOCK", b"")
    return files


@pytest.mark.parametrize("kind", ["old", "empty", "restored", "rescued"])
async def test_only_an_old_member_of_an_established_group_starts_without_the_proof(kind):
    files = disk_of_an_established_member()
    if kind == "restored":
        back_up(files, "data", "backup", taken="now", members_of=members_of)
        names = {"member": "n1", "members": ALL, "cluster": None, "group": None}
        restore_member(files, "backup", "new", random_bits=getrandbits, **names)
    elif kind == "rescued":
        rescue_member(files, "data", getrandbits)
    directory = "new" if kind in ("empty", "restored") else "data"
    config = LedgerConfig(node="n1", peers={"n1": "h:1"}, data_dir=directory)
    own_proof = MemberProof(config, files, HOST, Keys([OLD]))
    opener = LogOpener(
        config=config, files=files, host=HOST, proof=own_proof, has_snapshots=False, on_delay=None
    )
    await opener.close(await opener.open())
    assert (kind != "old") == own_proof.is_required == (FILE_NAME in files.list(directory))


# ---- a group


async def start(group, name, keys):
    member = group.make(name)
    member.ledger.use_keys(keys)
    await group.nursery.start(member.run)
    return member.ledger


async def test_a_new_group_never_admits_a_member_without_the_secret(open_group):
    async with open_group(3) as group:
        with capture_logs() as logs:
            ledgers = [await start(group, name, Keys([OLD])) for name in ("n0", "n1")]
            assert all(ledger.requires_proof for ledger in ledgers)
            # With a proof, this member list would stop the members of a new group.
            await group.start("n2", peers=group.peers | {"n3": "127.0.0.1:1"})
            await wait_until(lambda: warnings(logs).count(("peer.refused", NOT_PROVEN)) >= 2)
        assert [None] * 3 == [member.error for member in group.members.values()]
        assert "members.settings_differ" not in {log["event"] for log in logs}
        assert not any(ledger.is_connected_to("n2") for ledger in ledgers)


async def test_an_old_directory_admits_unproven_peers_only_until_the_upgrade_ends(open_group):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        await wait_directory_ids_recorded(group, *ALL)
        await leader.ledger.commit(b"before")
        await group.wait_applied(1)
        name, keys = group.follower().name, Keys([OLD])
        await group.stop(name)
        ledger = await start(group, name, keys)
        await leader.ledger.commit(b"during")
        await group.wait_applied(2, name)
        assert not ledger.requires_proof

        keys.upgraded = True
        assert ledger.requires_proof
        await group.wait_until(lambda: not ledger.is_connected_to(leader.name))
        await wait_until((group.folder / name / FILE_NAME).exists)
        await group.stop(name)
        assert (await start(group, name, Keys([OLD]))).requires_proof  # As before a replay.

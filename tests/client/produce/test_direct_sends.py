"""Compares the blocking client's direct sends with those that pass through its event loop."""

import errno
import signal
import ssl
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from dledger_py.client import ClientClosed, ClientError, SendUncertain, sync
from dledger_py.client.produce import direct_sends
from dledger_py.client.produce.encoded_send import encode_send
from dledger_py.client.transport import blocking_connection, retry
from dledger_py.client.transport.retry import BackOff
from dledger_py.remoting.wire import progress
from dledger_py.remoting.wire.frame import encode_response
from tests.client.fake_broker import SEND
from tests.polling import PATIENCE_S, wait_until
from tests.remoting.tls_clients import OTHER_CA, trusting
from tests.runtime.certificates import CA

GARBAGE = b"HTTP/1.1 400 Bad Request\r\n\r\n"
SILENCE = "silence"
UNKNOWN, BUSY, ILLEGAL, DENIED, NOT_FLUSHED = 1, 2, 13, 16, 10


@pytest.fixture(autouse=True)
def quick_attempts(monkeypatch):
    monkeypatch.setattr(retry, "SEND_BACK_OFF", BackOff(0.001, 0.001))
    monkeypatch.setattr(blocking_connection, "OPEN_TIMEOUT_S", 20)  # The machine may be busy.


def server_context(issuer=CA, name="127.0.0.1"):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    issuer.issue_cert(name).configure_cert(context)
    return context


@pytest.fixture
def secure(servers, monkeypatch):
    """The arguments of `connect` for servers that use TLS."""
    monkeypatch.setattr(direct_sends, "SENDS_BEFORE_HANDSHAKE", 0)
    servers.cluster.names.tls = servers.cluster.broker.tls = server_context()
    return {"tls": trusting(), "access_key": "user", "secret_key": "secret"}


def send_once(servers, responses, *, is_direct, security=None, **options):
    """Return what a send does if its attempts get these *responses*, of which the last repeats."""
    broker, attempts = servers.cluster.broker, []

    def respond(peer, frame):
        attempts.append((peer, frame))
        response = responses[min(len(attempts), len(responses)) - 1]
        if response in (SILENCE, GARBAGE):
            return None if response == SILENCE else GARBAGE
        if response in (0, NOT_FLUSHED):
            fields = {"msgId": "0" * 32, "queueId": "0", "queueOffset": "7"}
            return encode_response(frame, response, fields)
        return encode_response(frame, response, remark="no")

    with sync.connect(servers.address, **security or {}) as mq:
        broker.handlers[SEND] = broker.store_one
        mq.send("t", b"connects")
        (shared,) = broker.peers
        broker.handlers[SEND] = respond
        if not is_direct:
            mq._direct = None
        try:
            receipt = mq.send("t", **{"json": [1]} | options)
            outcome = (receipt.status, receipt.queue_offset, receipt.broker, receipt.duplicate)
        except ClientError as error:
            outcome = (type(error), error.retryable)
    servers.wait_for(lambda: not broker.peers)
    assert is_direct == (attempts[0][0] is not shared)
    requests = {(frame.fields["i"], frame.body) for _, frame in attempts}
    assert 1 == len(requests)  # Every attempt has the same unique id.
    first = attempts[0][1]
    properties = [item for item in first.fields["i"].split("\x02") if "UNIQ_KEY" not in item]
    return outcome, first.body, {**first.fields, "g": "time", "i": properties, "Signature": ""}


@pytest.mark.parametrize(
    "responses",
    [
        [0],
        [NOT_FLUSHED],
        [BUSY, 0],
        [UNKNOWN, 0],
        [GARBAGE, 0],
        [ILLEGAL],
        [DENIED],
        [UNKNOWN, ILLEGAL],
        [GARBAGE, ILLEGAL],
    ],
    ids=str,
)
def test_both_paths_send_the_same_request_and_have_the_same_outcome(servers, responses):
    options = {"tag": "paid", "properties": {"city": "Zürich"}}
    direct, general = (
        send_once(servers, responses, is_direct=is_direct, keys=iter("ab"), **options)
        for is_direct in (True, False)
    )
    assert general == direct


@pytest.mark.parametrize("responses", [[0], [GARBAGE, 0], [UNKNOWN, ILLEGAL]], ids=str)
@pytest.mark.parametrize("is_secure", [False, True], ids=["plain", "secure"])
@pytest.mark.parametrize(
    "options",
    [{"group": "key"}, {"queue": 0}, {"json": list(range(550_000))}],
    ids=["group", "queue", "large"],
)
def test_ordered_large_and_secure_sends_are_the_same_on_both_paths(
    request, servers, responses, is_secure, options
):
    security = request.getfixturevalue("secure") if is_secure else None
    direct, general = (
        send_once(servers, responses, is_direct=is_direct, security=security, **options)
        for is_direct in (True, False)
    )
    assert general == direct


@pytest.mark.parametrize("fault", ["issuer", "name", "client certificate"])
def test_the_shared_connection_is_used_if_a_new_one_fails_to_authenticate(servers, secure, fault):
    broker = servers.cluster.broker
    with sync.connect(servers.address, **secure) as mq:
        mq.send("t", b"connects")
        issuer, name = OTHER_CA if fault == "issuer" else CA, "127.0.0.1"
        broker.tls = server_context(issuer, "other.invalid" if fault == "name" else name)
        if fault == "client certificate":
            broker.tls.verify_mode = ssl.CERT_REQUIRED
        lookups = len(servers.cluster.names.requests)
        mq.send("t", b"has no failed attempt")
        assert (1, lookups) == (len(broker.peers), len(servers.cluster.names.requests))


def test_a_few_sends_do_not_pay_for_a_handshake(servers, secure, monkeypatch):
    monkeypatch.setattr(direct_sends, "SENDS_BEFORE_HANDSHAKE", 2)
    connections = []
    with sync.connect(servers.address, **secure) as mq:
        for _ in range(5):
            mq.send("t", b"x")
            connections.append(len(servers.cluster.broker.peers))
    assert [1, 1, 1, 2, 2] == connections


def test_a_large_send_asks_for_progress_notices_and_waits_beyond_them(servers):
    broker = servers.cluster.broker

    def respond_later(peer, frame):
        async def finish():
            await peer.send(progress.NOTICE)
            await peer.send(broker.store_one(peer, frame))

        threads.submit(servers.portal.call, finish)

    with sync.connect(servers.address) as mq, ThreadPoolExecutor(1) as threads:
        mq.send("t", b"connects")
        broker.handlers[SEND] = respond_later
        assert [1, 2] == [mq.send("t", bytes(20_000)).queue_offset for _ in range(2)]
    assert (1, 3) == (len(broker.requests_of(progress.CODE)), len(broker.requests_of(SEND)))


@pytest.mark.parametrize("first_is_direct", [True, False], ids=["direct", "loop"])
@pytest.mark.parametrize("response", [0, BUSY, ILLEGAL])
def test_a_send_waits_for_the_earlier_one_of_its_group_on_the_other_path(
    servers, monkeypatch, response, first_is_direct
):
    monkeypatch.setattr(retry, "attempt_timeout_s", lambda left_s: left_s)
    broker, held = servers.cluster.broker, []

    def hold_first(peer, frame):
        if not held:
            return held.append((peer, frame))
        if frame.body == b"first" and response == ILLEGAL:
            return encode_response(frame, response)
        return broker.store_one(peer, frame)

    def is_waiting():
        return any(backlog.sends for backlog in mq._client._producer.order._backlogs.values())

    with sync.connect(servers.address, timeout_s=40) as mq, ThreadPoolExecutor(2) as threads:
        mq.send("t", b"connects")
        broker.handlers[SEND] = hold_first
        direct, mq._direct = mq._direct, mq._direct if first_is_direct else None
        threads.submit(mq.send, "t", b"first", group="key")
        servers.wait_for(lambda: held)
        mq._direct = direct
        second = threads.submit(mq.send, "t", b"second", group="key")
        servers.portal.call(wait_until, lambda: is_waiting() or second.done())
        mq.send("t", b"other", group="other")
        ((peer, frame),) = held
        answer = encode_response(frame, response) if response else broker.store_one(peer, frame)
        servers.portal.call(peer.send, answer)
        second.result(20)
        mq.send("t", b"third", group="key")
    names = (b"other", b"first", b"second", b"third")
    stored = [name for record in broker.store.queues["t", 0] for name in names if name in record]
    assert [name for name in names if name != b"first" or response != ILLEGAL] == stored


def test_a_claim_that_is_never_released_blocks_its_group_only_until_its_timeout(servers):
    with sync.connect(servers.address) as mq:
        mq.send("t", b"connects")
        order = mq._client._producer.order
        assert order.try_acquire(order.claim_for(encode_send("id", "t", b"x", group="key"), 0))
        mq._direct = None
        mq.send("t", b"continues", group="key")


@pytest.mark.parametrize("is_direct", [True, False])
@pytest.mark.parametrize("failure", [UNKNOWN, GARBAGE], ids=["unknown", "lost"])
def test_the_route_is_looked_up_again_before_the_second_attempt(servers, failure, is_direct):
    """A route may list only the leader, which would otherwise get the second attempt too."""
    names, broker, lookups = servers.cluster.names, servers.cluster.broker, []

    def respond(peer, frame):
        lookups.append(len(names.requests))
        if len(lookups) != 2:
            return broker.store_one(peer, frame)
        return GARBAGE if failure == GARBAGE else encode_response(frame, failure)

    broker.handlers[SEND] = respond
    with sync.connect(servers.address) as mq:
        mq.send("t", b"connects")
        if not is_direct:
            mq._direct = None
        mq.send("t", b"fails once")
    assert lookups[1] < lookups[2]


def test_a_silent_broker_leaves_the_outcome_unknown_on_both_paths(servers, monkeypatch):
    # A stalled test process must not look like a blocked event loop.
    monkeypatch.setattr("dledger_py.client.transport.loop_thread.BLOCKED_LOOP_S", PATIENCE_S)
    direct, general = (
        send_once(servers, [SILENCE], is_direct=is_direct, timeout_s=1.5)[0]
        for is_direct in (True, False)
    )
    assert general == direct == (SendUncertain, True)


@pytest.mark.parametrize("is_direct", [True, False])
def test_no_connection_to_a_silent_server_is_used_again(servers, monkeypatch, is_direct):
    """Behind a stable address, only a new connection can reach another member."""
    monkeypatch.setattr(retry, "attempt_timeout_s", lambda left_s: 0.3 if left_s > 0 else None)
    monkeypatch.setattr("dledger_py.client.transport.connection.SILENCE_TIMEOUT_S", 0.1)
    monkeypatch.setattr("dledger_py.client.produce.producer.SILENCE_TIMEOUT_S", 0)
    # The fake still responds to the client's other requests, such as its first heartbeat.
    monkeypatch.setattr("dledger_py.client.transport.connection.LIVENESS_WINDOW_S", 0)
    broker, peers, stale = servers.cluster.broker, [], []

    def respond(peer, frame):
        if frame.body == b"meets silence":
            peers.append(peer)
            if len(peers) == 1:
                stale.extend(broker.peers)
                return None
        return broker.store_one(peer, frame)

    broker.handlers[SEND] = respond
    with sync.connect(servers.address) as mq:
        mq.send("t", b"connects")
        if not is_direct:
            mq._direct = None
        mq.send("t", b"meets silence")
    assert peers[-1] not in stale


@pytest.mark.parametrize("number", [(), (errno.ETIMEDOUT,)], ids=["plain", "errno"])
def test_the_timeout_that_a_signal_handler_raises_reaches_the_caller(servers, number):
    def interrupt(_signal, frame):
        is_waiting = frame.f_code.co_name != "_send"  # Rarely, the write has not returned yet.
        raise TimeoutError(*(number if is_waiting else ()), "the application's own")

    def stay_silent(_peer, _frame):
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, interrupt)
    with sync.connect(servers.address) as mq:
        mq.send("t", b"connects")
        handlers = servers.cluster.broker.handlers
        store_one = handlers[SEND]
        handlers[SEND] = lambda *request: (
            handlers.update({SEND: store_one}) or stay_silent(*request)
        )
        try:
            with pytest.raises(TimeoutError, match="own"):
                mq.send("t", b"is interrupted")
        finally:
            signal.signal(signal.SIGUSR1, previous)


@pytest.mark.parametrize("options", [{"group": "key"}, {"queue": 0}])
def test_an_ordered_send_follows_a_one_way_message_on_the_shared_connection(servers, options):
    with sync.connect(servers.address) as mq:
        mq.send("t", b"connects")
        mq.send_oneway("t", b"first", **options)
        mq.send("t", b"second", **options)
        assert 1 == len(servers.cluster.broker.peers)
    with pytest.raises(ClientClosed):
        mq.send("t", b"late")


def test_threads_that_take_either_path_have_distinct_ids_and_their_own_receipts(servers):
    everyone = threading.Barrier(4)

    def send_many(thread):
        everyone.wait()
        return [(f"{thread}.{n}", mq.send("t", f"{thread}.{n}")) for n in range(25)]

    with sync.connect(servers.address) as mq, ThreadPoolExecutor(4) as threads:
        mq.send("t", b"connects")
        sent = [pair for pairs in threads.map(send_many, range(4)) for pair in pairs]
        assert 2 == len(servers.cluster.broker.peers)
        assert mq._direct._ids.make()[:20] != mq._client._ids.make()[:20]
    stored = servers.cluster.store.queues["t", 0]
    assert 100 == len({receipt.message_id for _, receipt in sent})
    for body, receipt in sent:
        record = stored[receipt.queue_offset]
        assert body.encode() in record
        assert receipt.message_id.encode() in record


PATCHED_SOCKETS = """
from gevent import monkey
monkey.patch_socket()
import sys
from concurrent.futures import ThreadPoolExecutor
from dledger_py.client.sync import connect

with connect(sys.argv[1]) as mq, ThreadPoolExecutor(1) as thread:
    for _ in range(2):
        mq.send("t", b"from the main thread")
    thread.submit(mq.send, "t", b"from another thread").result()
    assert mq._direct._idle
"""

DAEMON = """
import gc, os, sys
from dledger_py.client.sync import connect

def start(backend):
    with connect(sys.argv[1], backend=backend) as mq:
        for _ in range(2):
            mq.send("t", b"from the parent")
        if os.fork():
            assert 0 == os.wait()[1]
            return None
        os.closerange(3, 64)
        return [os.open(os.devnull, os.O_RDONLY) for _ in range(3, 64)]

for backend in ("trio", "asyncio"):
    if descriptors := start(backend):
        gc.collect()
        for descriptor in descriptors:
            os.fstat(descriptor)
        os._exit(0)
"""


@pytest.mark.parametrize("program", [PATCHED_SOCKETS, DAEMON], ids=["gevent", "daemon"])
def test_the_socket_belongs_to_no_thread_and_to_no_forked_child(servers, program):
    command = [sys.executable, "-W", "ignore", "-c", program, servers.address]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (0, "") == (done.returncode, done.stderr)

"""The leader treats a consumer behind a relay like a local one, and survives the relay's faults."""

import pytest

from dledger_py.access.forwarding import forwarded_fields
from dledger_py.broker.clients.client_table import RECONNECT_GRACE_MS
from dledger_py.broker.pop import relayed_connections
from dledger_py.broker.pop.pop_handler import FORWARDED_WAIT_MS
from dledger_py.broker.pop.relayed_connections import LINK_TIMEOUT_MS, PROBE_INTERVAL_MS
from dledger_py.broker.pop.suspects import RECHECK_MS
from dledger_py.remoting.commands.connection_reports import (
    ConnectionDetails,
    ConnectionEvent,
    ReportConnection,
    ReportedConsumer,
)
from dledger_py.remoting.commands.pop import ALONE_DEATHS, ChangeInvisibleTime
from dledger_py.remoting.connection_reporter import ConnectionReporter
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.schema import encode
from tests.broker.pop.pop_harness import GROUP, INVISIBLE_MS, PopHarness, PopResult, pop

ALICE, BOB = "10.0.0.7:1", "10.0.0.8:1"
HOUR_MS = 3_600_000
BLAMELESS, COUNTED = (0, "1"), (1, None)


class Relay:
    """A real reporter on a fake link. It sees the leader's requests only in `serve`."""

    def __init__(self, harness):
        self.harness, self.link, self.reporter = harness, harness.connect(), ConnectionReporter()
        self.closed, self._served = False, 0

    def connect(self, address, language="PYTHON"):
        consumer = ReportedConsumer(group=GROUP, client_id=address, language=language)
        self.reporter.put(address, ConnectionDetails(consumers=(consumer,)))

    def on_behalf_of(self, address):
        fields = forwarded_fields({}, member="n1", client=address, keys=None)
        return {"by": self.link, "fields": fields}

    def pop(self, address, **how):
        got = self.harness.pop(**self.on_behalf_of(address), **how)
        self.serve()
        return got

    def serve(self):
        while self._served < len(self.link.told):
            request, self._served = self.link.told[self._served], self._served + 1
            frame = Frame(code=request.code, opaque=self._served, fields=encode(request))
            self.reporter.on_request(self, frame)

    def respond_nowait(self, request, code=0):
        if on_reply := self.link.awaited.pop(request.opaque, None):
            on_reply(Frame(code=code))

    def send_oneway_nowait(self, request, body=b""):
        self.harness.ask(request, body, by=self.link, one_way=True)


@pytest.fixture
def harness(tmp_path):
    harness = PopHarness(tmp_path).populate()
    harness.send(b"x")
    return harness


@pytest.fixture
def relay(harness):
    relay = Relay(harness)
    relay.connect(ALICE)
    relay.connect(BOB)
    return relay


def advance(harness, ms):
    harness.advance(ms)
    harness.heartbeats.expire()
    harness.end_iteration()
    harness.advance(0)


def next_delivery(harness):
    """Return the failed attempts and the deaths of the message, once its lease has expired."""
    advance(harness, INVISIBLE_MS)
    (record,) = harness.pop().records
    return record.reconsume_times, record.property(props.CONSUMER_DEATHS)


@pytest.mark.parametrize(("closing", "expected"), [(ALICE, BLAMELESS), (BOB, COUNTED)])
def test_a_death_interrupts_only_the_deliveries_of_that_consumer(harness, relay, closing, expected):
    relay.pop(ALICE)
    relay.pop(BOB)
    relay.reporter.remove(closing)

    assert expected == next_delivery(harness)


def test_a_death_is_noticed_if_it_precedes_the_arrival_of_the_pop(harness, relay):
    relay.reporter.remove(ALICE)
    relay.pop(ALICE)

    assert BLAMELESS == next_delivery(harness)


def test_a_death_is_noticed_later_if_its_report_is_lost(harness, relay):
    relay.pop(ALICE)
    relay.closed = True
    relay.reporter.remove(ALICE)
    relay.closed = False
    advance(harness, PROBE_INTERVAL_MS)
    relay.serve()

    assert BLAMELESS == next_delivery(harness)


def test_a_death_during_leasing_releases_the_messages_immediately(harness, relay):
    relay.pop(ALICE, topic="orders", queue_id=1)
    harness.put(pop(), **relay.on_behalf_of(ALICE))
    relay.reporter.remove(ALICE)
    harness.advance(0)

    assert [0] == harness.pop().times


@pytest.mark.parametrize("fault", ["closes", "stops", "does not know the client"])
def test_the_faults_of_a_relay_are_not_deaths_and_leave_nothing_behind(harness, relay, fault):
    client = "10.0.0.99:1" if fault == "does not know the client" else ALICE
    harness.pop(**relay.on_behalf_of(client))
    relay.serve()
    if fault == "closes":
        relay.link.close()
    elif fault == "stops":
        relay.reporter.remove(ALICE, may_have_died=False)

    assert ({}, []) == (harness.broker.parts.relayed._stand_ins, harness.pop_owners.all())
    assert COUNTED == next_delivery(harness)


def test_the_death_of_apaches_proxy_behind_a_follower_is_not_that_of_a_consumer(harness, relay):
    relay.reporter.put(ALICE, ConnectionDetails(is_tracked=False))
    relay.pop(ALICE)
    relay.reporter.remove(ALICE)

    assert COUNTED == next_delivery(harness)


def test_a_report_on_another_connection_is_ignored(harness, relay):
    relay.pop(ALICE)
    other = Relay(harness)
    other.connect(BOB)
    other.pop(BOB)
    other.send_oneway_nowait(ReportConnection(address=ALICE, event=int(ConnectionEvent.CLOSED)))

    assert COUNTED == next_delivery(harness)


def test_consumers_beyond_the_limit_are_served_without_a_stand_in(harness, relay, monkeypatch):
    monkeypatch.setattr(relayed_connections, "STAND_INS_MAX", 1)
    relay.pop(BOB, queue_id=1)

    assert [b"x"] == relay.pop(ALICE).bodies
    assert 1 == len(harness.broker.parts.relayed._stand_ins)


@pytest.mark.parametrize("reconnects", [False, True])
def test_the_messages_of_a_dead_consumer_return_unless_it_reconnects(harness, relay, reconnects):
    relay.pop(ALICE, invisible_time=HOUR_MS)
    relay.reporter.remove(ALICE)
    if reconnects:
        harness.beat(GROUP, "orders", client_id=ALICE, by=harness.connect())
    advance(harness, RECONNECT_GRACE_MS)

    assert ([] if reconnects else [b"x"]) == harness.pop().bodies


@pytest.mark.parametrize("state", ["silent", "polling", "behind a frozen relay"])
def test_the_leader_renews_the_leases_only_of_a_silent_worker(harness, relay, state):
    relay.pop(ALICE, invisible_time=10_000, hold_time=HOUR_MS)
    for _ in range((PROBE_INTERVAL_MS + LINK_TIMEOUT_MS + 10_000) // 1_000):
        if state == "polling":
            relay.reporter.polled(ALICE, GROUP)
        if state != "behind a frozen relay":
            relay.serve()
        advance(harness, 1_000)

    assert ([] if state == "silent" else [b"x"]) == harness.pop().bodies


def test_only_the_consumer_with_a_suspect_waits_and_its_pops_do_not_spin(harness, relay):
    for _ in range(ALONE_DEATHS):
        relay.pop(ALICE)
        relay.reporter.remove(ALICE)
        advance(harness, INVISIBLE_MS)
        relay.connect(ALICE)
    assert [b"x"] == relay.pop(ALICE).bodies
    harness.send(b"y")

    assert harness.ask(pop(poll_time=15_000), **relay.on_behalf_of(ALICE)) is None
    for _ in range(FORWARDED_WAIT_MS // RECHECK_MS + 1):
        harness.advance(RECHECK_MS)
    assert ResponseCode.POLLING_TIMEOUT == PopResult(relay.link.answers[-1]).code
    assert [b"y"] == relay.pop(BOB).bodies


def test_a_consumer_with_a_full_cohort_waits_and_its_pops_do_not_spin(harness, relay):
    harness.send(b"y")
    harness.send(b"z")
    for _ in range(ALONE_DEATHS - 1):
        while relay.pop(ALICE).bodies:
            pass
        relay.reporter.remove(ALICE)
        advance(harness, INVISIBLE_MS)
        relay.connect(ALICE)
    assert [1, 1, 0] == [len(relay.pop(ALICE).bodies) for _ in range(3)]

    assert harness.ask(pop(poll_time=15_000), **relay.on_behalf_of(ALICE)) is None
    assert [b"z"] == relay.pop(BOB).bodies


@pytest.mark.parametrize(("language", "failed"), [("JAVA", 1), ("GO", 0)])
def test_a_change_by_a_java_push_consumer_is_a_failure(harness, relay, language, failed):
    relay.connect(ALICE, language)
    (handle,) = relay.pop(ALICE).handles
    change = ChangeInvisibleTime(
        consumer_group=GROUP,
        topic="orders",
        queue_id=0,
        extra_info=handle.encode(),
        offset=handle.offset,
        invisible_time=HOUR_MS,
    )
    harness.ask(change, **relay.on_behalf_of(ALICE))

    assert failed == len(harness.machine.pops.get((GROUP, "orders", 0)).failed)

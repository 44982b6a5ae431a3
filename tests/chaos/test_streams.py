"""Tests that the checker for Apache's clients finds loss, reordering and long pauses."""

import pytest

from chaos.apache.limits import BEHAVIOURS, Setup, limit
from chaos.apache.load import Load
from chaos.apache.programs import LAUNCHERS
from chaos.apache.report import check_load
from chaos.checkers.streams import (
    Effect,
    Limit,
    SpreadStream,
    Stream,
    effects,
    findings,
    spread_findings,
)

LIMIT = Limit(send_s=2, consumer_s=3)


def stream_of(events: str, *, ordered: bool = False) -> Stream:
    """Build a stream. `a1@2` acknowledges message 1 at 2 s, `r` is a delivery and `f` a failure."""
    stream = Stream(client="java", ordered=ordered)
    for word in events.split():
        number, at_s = word[1:].split("@")
        event = {"a": "acked", "r": "received", "f": "failed"}[word[0]]
        stream.record({"event": event, "key": f"p-{number}", "error": "refused"}, float(at_s))
    return stream


@pytest.mark.parametrize(
    "events, finding",
    [
        ("f0@1", "no send was acknowledged"),
        ("a0@1 a1@2 r0@2", "1 acknowledged messages were not delivered (the first was p-1)"),
        ("a0@1 a4@2 r4@2 r0@2", "1 messages were delivered out of order (the first was p-0)"),
        ("a0@1 r0@1 a1@3.5 r1@3.5", "fault 1: sends paused for 2.50 s; the limit is 2 s"),
        ("a0@1 r0@1 a1@2 r1@4.5", "fault 1: deliveries paused for 3.50 s; the limit is 3 s"),
    ],
)
def test_each_kind_of_failure_is_found(events, finding):
    assert findings(stream_of(events, ordered=True), [0], LIMIT) == [f"java-ordered: {finding}"]


def test_failed_sends_fail_a_run_if_the_client_should_retry_them():
    stream = stream_of("f0@1 a1@1 r1@1", ordered=False)

    assert findings(stream, [0], limit("java", "kill", Setup())) == [
        "java: fault 1: 1 sends failed; the limit is 0"
    ]
    assert findings(stream, [0], limit("node", "kill", Setup())) == []


@pytest.mark.parametrize(
    "events",
    [
        pytest.param("a0@1 a1@2 r1@2 r0@2", id="different message groups overtake each other"),
        pytest.param("a0@1 a4@2 r0@2 r4@2 r0@3 r4@3", id="messages are redelivered"),
        pytest.param("f0@1 a4@2 r4@2 r0@2", id="a failed send is stored late"),
        pytest.param("r0@1 a0@2", id="a delivery is reported before its acknowledgement"),
    ],
)
def test_correct_histories_pass(events):
    assert findings(stream_of(events, ordered=True), [0], LIMIT) == []


def test_one_stuck_queue_is_a_consumer_pause_although_others_are_consumed():
    stream = stream_of("a0@1 a1@2 r1@2 a2@3 r2@3 a3@4 r3@4 r0@5")
    assert effects(stream, [0]) == [Effect(failed_sends=0, send_pause_s=1, consumer_pause_s=4)]


def test_effects_are_attributed_to_the_last_fault_and_startup_is_ignored():
    stream = stream_of("f0@0 a1@1 r1@9 a2@9 r2@9 f3@11 a4@12 r4@12 a5@13 r5@14")
    assert effects(stream, [10, 12.5]) == [
        Effect(failed_sends=1, send_pause_s=3, consumer_pause_s=3),
        Effect(failed_sends=0, send_pause_s=1, consumer_pause_s=2),
    ]


def test_the_report_has_a_row_of_figures_and_fails_on_a_long_pause():
    stream = stream_of("a0@0 r0@0 f1@1 a2@3 r2@3 r2@3 a3@4 r3@4")
    report = check_load(
        Load(streams=[stream], faults=[(0.5, "kill"), (3.5, "kill")]), lambda _: LIMIT
    )
    row = [cell.strip() for cell in report.text.splitlines()[2].split("|")[1:-1]]
    assert row == ["java", "3", "1", "2.00 s", "3.00 s", "2.00 s", "3.00 s", "0", "1", ""]
    assert not report.passed


@pytest.mark.parametrize("client", LAUNCHERS)
def test_no_client_may_wait_for_its_route_refresh_with_a_stable_address(client):
    allowed = limit(client, "kill", Setup(stable_address=True))
    assert allowed.send_s == (1 if BEHAVIOURS[client].fails_fast else 4)
    assert limit(client, "kill", Setup(stable_address=False)).send_s > 30


def spread_stream(*places: str) -> SpreadStream:
    """Build a stream whose message `n` is acknowledged at `n` s, and stored in `places[n]`."""
    stream = SpreadStream(client="go", ordered=True)
    for number, broker in enumerate(places):
        for event in ("acked", "received"):
            stream.record({"event": event, "key": f"p-{number}"}, number)
        stream.locate(f"p-{number}", broker, 0)
    return stream


@pytest.mark.parametrize(
    "places, absent, finding",
    [
        ("aabba", "b", None),
        ("aabbb", "b", "message group 0 is stored in 2 queues"),
        ("aabba", "a", "sends to message group 0 were acknowledged while a was away"),
        ("aaaaa", "b", "the message groups did not span two broker groups"),
    ],
)
def test_a_message_group_waits_for_its_broker_group(places, absent, finding):
    stream = spread_stream(*places)
    stream.absences.append((absent, 3.5, 9))

    assert spread_findings(stream) == ([f"go-ordered: {finding}"] if finding else [])


def test_the_message_groups_of_a_running_broker_group_must_flow():
    stalled = spread_stream(*"aabba").stalled(["p"], since_s=4, absent="b")

    assert stalled == ["p could not send to message group 1"]

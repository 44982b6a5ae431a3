"""Tests which missing, wrong and reordered messages the delivery checker reports or excuses."""

import pytest
from attrs import evolve

from chaos.checkers import deliveries
from chaos.checkers.delivery_events import (
    Action,
    Decided,
    Failing,
    GaveUp,
    Handled,
    Published,
    Reported,
    Ruined,
    Subscribed,
    WritesLost,
)
from chaos.checkers.history import History


def published(value="m", at_s=10.0, **fields):
    defaults = {"topic": "T", "key": "k", "queue_id": 0, "is_stored": True, "keeps_order": True}
    return Published(value=value, began_s=at_s, ended_s=at_s + 1, **defaults | fields)


def subscribed(at_s=1.0, **fields):
    return Subscribed(group="g", topic="T", began_s=at_s, ended_s=at_s + 1, **fields)


def handled(value="m", **fields):
    return Handled(group="g", topic="T", value=value, **fields)


def decided(action, name, at_s):
    return Decided(action=action, name=name, began_s=at_s, ended_s=at_s + 1)


def report(count=1, at_s=20.0, group="g"):
    return Reported(group=group, count=count, at_s=at_s)


KEPT = decided(Action.KEEP, "T", 0)
RUINED_QUEUE = Ruined(topic="T", queue_ids=(0,), values=("other",))
EXCUSED = {
    "handled": [handled()],
    "reported": [report()],
    "reported after the rule was removed": [KEPT, decided(Action.LIMIT, "T", 15), report()],
    "the topic was deleted": [KEPT, decided(Action.DELETE_TOPIC, "T", 15)],
    "the group was deleted": [decided(Action.DELETE_GROUP, "g", 5)],
    "the offsets were reset": [decided(Action.RESET_OFFSETS, "g", 15)],
    "the message was lost": [WritesLost(began_s=10.5, ended_s=12)],
    "the subscription was lost": [WritesLost(began_s=1.5, ended_s=5)],
    "its chunk is ruined": [Ruined(topic="T", queue_ids=(0,), values=("m",)), GaveUp()],
    "it waits behind a ruined chunk": [RUINED_QUEUE],
    "its key always fails": [Failing(group="g", key="k")],
}
NOT_EXCUSED = {
    "nothing happened": [],
    "the handler failed": [handled(succeeded=False)],
    "a rule keeps it": [KEPT, report()],
    "the report is older": [report(at_s=5)],
    "the report names another group": [report(group="other")],
    "the report names too few": [published("second"), report()],
    "the topic was deleted earlier": [decided(Action.DELETE_TOPIC, "T", 5)],
    "the deleted group subscribed again": [decided(Action.DELETE_GROUP, "g", 3), subscribed(5)],
    "the offsets were reset earlier": [decided(Action.RESET_OFFSETS, "g", 5)],
    "earlier writes were lost": [WritesLost(began_s=4, ended_s=9)],
    "a promoted site stored it": [WritesLost(began_s=9, ended_s=19, survivors=("m",))],
    "later writes were lost": [WritesLost(began_s=12, ended_s=19)],
    "another queue is ruined": [Ruined(topic="T", queue_ids=(1,), values=("other",))],
    "another broker group's queue is ruined": [evolve(RUINED_QUEUE, broker="other")],
    "the chunk before it was given up": [RUINED_QUEUE, GaveUp()],
    "another key always fails": [Failing(group="g", key="other")],
}


@pytest.mark.parametrize("case", EXCUSED)
def test_a_message_is_not_demanded(case):
    assert () == deliveries.skipped(History([subscribed(), published(), *EXCUSED[case]]))


@pytest.mark.parametrize("case", NOT_EXCUSED)
def test_a_missing_message_is_found(case):
    (finding,) = deliveries.skipped(History([subscribed(), published(), *NOT_EXCUSED[case]]))

    assert finding.startswith("g has not handled 1 messages of T")


def test_only_acknowledged_messages_after_the_subscription_are_demanded():
    events = [published("early", 0), published("unknown", is_stored=None), published()]

    assert 1 == deliveries.count_due(History([subscribed(), *events]))


def test_only_the_newest_message_of_a_compacted_key_is_demanded():
    events = [published("old", 10, supersedes=True), published("new", 20, supersedes=True)]

    (finding,) = deliveries.skipped(History([subscribed(), *events]))

    assert "1 messages" in finding
    assert "the first is new" in finding


@pytest.mark.parametrize("is_stored, findings", [(True, 0), (None, 0), (False, 1)])
def test_a_refused_message_must_not_be_delivered(is_stored, findings):
    assert findings == len(
        deliveries.invented(History([published(is_stored=is_stored), handled()]))
    )


@pytest.mark.parametrize(
    "order, key, findings", [("ab", "k", 0), ("aba", "k", 0), ("ba", "k", 1), ("ba", "other", 0)]
)
def test_an_ordered_group_handles_each_key_in_order(order, key, findings):
    events = [subscribed(is_ordered=True), published("a", 10), published("b", 20, key=key)]

    assert findings == len(deliveries.overtaken(History([*events, *map(handled, order)])))


@pytest.mark.parametrize(
    ("defined_at_s", "findings"), [((1,), 1), ((4,), 0), ((4, 8), 1), ((4, 15), 0)]
)
def test_order_that_needs_a_definition_ends_when_that_is_lost(defined_at_s, findings):
    definitions = [decided(Action.ORDER_GROUP, "g", at_s) for at_s in defined_at_s]
    events = [subscribed(0, is_ordered=True), *definitions, WritesLost(began_s=3, ended_s=6)]
    events += [published("a", 10), published("b", 20), handled("b"), handled("a")]

    assert findings == len(deliveries.overtaken(History(events)))


@pytest.mark.parametrize(("first_copy", "findings"), [("x", 1), ("y", 0)])
def test_order_applies_to_the_copies_that_were_acknowledged(first_copy, findings):
    sends = [published("a", 10, broker="x"), published("b", 20, broker="x")]
    handlings = [handled("b", broker=first_copy), *(handled(name, broker="x") for name in "ab")]
    history = History([subscribed(is_ordered=True), *sends, *handlings])

    assert findings == len(deliveries.overtaken(history))


@pytest.mark.parametrize(("broker", "findings"), [("a", 0), ("", 0), ("b", 1)])
def test_a_loss_does_not_excuse_the_messages_of_another_broker_group(broker, findings):
    loss = WritesLost(broker="a", began_s=10.5, ended_s=12)
    history = History((subscribed(), published(broker=broker), loss))

    assert findings == len(deliveries.skipped(history))


@pytest.mark.parametrize(("lost_at_s", "findings"), [(5, 1), (15, 0)])
def test_a_repeated_commit_may_be_among_later_lost_writes(lost_at_s, findings):
    loss = WritesLost(began_s=lost_at_s, ended_s=lost_at_s + 1)
    history = History((subscribed(), published(is_repeated=True), loss))
    assert len(deliveries.skipped(history)) == findings


@pytest.mark.parametrize(
    ("keeps_queue", "others", "findings"),
    [
        (True, [], 1),
        (False, [], 0),
        (True, [WritesLost(began_s=0.1, ended_s=0.2)], 0),
    ],
    ids=["fixed queues", "changed queues", "the topic's creation may be lost"],
)
def test_a_key_stays_in_its_queue_and_in_order_across_broker_groups(keeps_queue, others, findings):
    sends = [
        published("a", 10, broker="x", keeps_queue=keeps_queue),
        published("b", 20, broker="y", keeps_queue=keeps_queue),
    ]
    handlings = [handled("b", broker="y"), handled("a", broker="x")]
    history = History([subscribed(is_ordered=True), *sends, *handlings, *others])

    assert findings == len(deliveries.moved(history)) == len(deliveries.overtaken(history))


def test_a_consumer_reveals_the_queue_of_a_message_without_a_receipt():
    sends = [published(value, queue_id=None, keeps_queue=True) for value in "ab"]
    handlings = [handled("a", broker="x", queue_id=0), handled("b", broker="x", queue_id=1)]
    history = History([subscribed(is_ordered=True), *sends, *handlings])

    assert deliveries.moved(history) == ("k of T is in x/0 (a) and in x/1 (b)",)

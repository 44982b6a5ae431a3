"""Stores and checks the data of feature levels 4 to 6, for `make_data` and `test_data`."""

from datetime import timedelta

import trio

from dledger_py.admin import retention
from dledger_py.admin.groups import update as update_group
from dledger_py.admin.messages.lookups import search
from tests.polling import wait_next_poll
from tests.released.ordered_pops import pop_one

LOG_BYTES = 512 << 10
"""The log's size limit. Everything that is stored after `store_archive` fits into the log."""

RULES = {"KeptForever": "forever", "KeptUntilConsumed": "until consumed, 1GiB"}
EVENTS = [b"event %d" % number for number in range(20)]
QUOTAS = [
    ("group", "kept-keyed", "receive", 2000, None),
    ("topic", "KeptForever", "send", 4321, 1 << 20),
    ("user", "reader", "receive", None, 2 << 20),
]


async def store_archive(mq, admin):
    """Store messages that only the archive has, by filling the log until it is trimmed."""
    for topic, rule in RULES.items():
        await admin.update_topic(topic, read_queues=1, write_queues=1)
        await retention.set_rule(admin, topic, rule)
        for number, body in enumerate(EVENTS):
            await mq.send(topic, body, keys=[f"event-{number}"])
    compacted = "+cleanup.policy=COMPACTION"
    await admin.update_topic("KeptCompacted", read_queues=1, write_queues=1, attributes=compacted)
    for body in (b"a=1", b"b=1", b"a=2", b"c=1", b"a=3"):
        await mq.send("KeptCompacted", body, keys=[body[:1].decode()])
    await mq.send("KeptArchivedDelay", b"from the archive", delay=timedelta(hours=2))
    for _ in range(2 * LOG_BYTES // 4000):
        await mq.send("Filler", bytes(4000))  # The client compresses larger bodies.
    with trio.fail_after(120):
        for topic, count in {**dict.fromkeys(RULES, len(EVENTS)), "KeptCompacted": 3}.items():
            while await _stored(admin, topic) != (0, count):
                await wait_next_poll()


async def store_lite_topics_and_message_groups(mq, admin, leader):
    """Store priorities, lite topics, a keyed pop in flight, a committed transaction and quotas."""
    kind = "+message.type=PRIORITY"
    await admin.update_topic("KeptJobs", read_queues=3, write_queues=3, attributes=kind)
    for priority in (0, 2, 1):
        await mq.send("KeptJobs", b"p%d" % priority, priority=priority)
    await admin.update_topic("KeptSessions", attributes="+message.type=LITE")
    bound = {"attributes": {"+lite.bind.topic": "KeptSessions"}, "consume_message_orderly": True}
    await update_group(admin, "kept-gateway", bound)
    for number in range(6):
        await mq.send("KeptSessions", b"s%d" % number, lite_topic=("alice", "bob")[number % 2])
    await update_group(admin, "kept-keyed", {"attributes": {"+order.scope": "message_group"}})
    _, first_ack = await pop_one(admin, leader, "kept-keyed")
    await admin.ask(leader, first_ack)
    assert b"b1" == (await pop_one(admin, leader, "kept-keyed"))[0]
    async with mq.transaction("KeptCommitted", b"committed", queue=0):
        pass
    for kind, name, direction, messages, size in QUOTAS:
        await admin.set_quota(
            kind, name, direction, messages_per_second=messages, bytes_per_second=size
        )


async def check_archive(mq, admin):
    for topic, rule in RULES.items():
        (status,) = await retention.status(admin, topic)
        assert retention.parse_retention(rule) == status.rule
        assert (0, len(EVENTS)) == await _stored(admin, topic)
        assert EVENTS == await _first(mq.consumer("new", topic, from_="first", concurrency=1), 20)
    found = await search(admin, "KeptForever", "event-7")
    assert [b"event 7"] == [message.body for message in found.messages]
    compacted = mq.consumer("new", "KeptCompacted", from_="first", concurrency=1)
    assert [b"b=1", b"c=1", b"a=3"] == await _first(compacted, 3)
    delayed = mq.consumer("new", "KeptArchivedDelay", from_="first")
    assert [b"from the archive"] == await _first(delayed, 1)


async def check_lite_topics_and_message_groups(mq, admin, leader):
    assert [b"p2", b"p1", b"p0"] == await _first(mq.pop_consumer("kept-jobs", "KeptJobs"), 3)
    alice = mq.lite_consumer("kept-gateway", "KeptSessions", ["alice"])
    assert [b"s0", b"s2", b"s4"] == await _first(alice, 3)
    # `a1` was acknowledged. `b1` is redelivered, and blocks only `b2`.
    popped = [(await pop_one(admin, leader, "kept-keyed"))[0] for _ in range(3)]
    assert ({b"a2", b"b1"}, None) == (set(popped[:2]), popped[2]), popped
    committed = (await mq.pull("KeptCommitted", 0, 0)).messages
    assert [b"committed"] == [message.body for message in committed]
    assert QUOTAS == [
        (row.kind, row.name, row.direction, row.messages_per_second, row.bytes_per_second)
        for row in await admin.quotas()
    ]


async def _stored(admin, topic):
    """Return the numbers of the topic's messages in the log and in the archive."""
    (status,) = await retention.status(admin, topic)
    return status.storage.log_messages, status.storage.archive_messages


async def _first(consumer, count):
    bodies = []
    async with consumer as messages:
        while len(bodies) < count:
            message = await anext(messages)
            message.ack()
            bodies.append(message.body)
    return bodies

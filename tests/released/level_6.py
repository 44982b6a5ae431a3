"""Stores and checks the data of feature level 6, for `make_data` and `test_data`."""

from datetime import timedelta

import trio

from dledger_py.admin import retention
from dledger_py.admin.messages.lookups import search
from tests.polling import wait_next_poll
from tests.released.level_4 import first_bodies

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


async def store_quotas(admin):
    for kind, name, direction, messages, size in QUOTAS:
        await admin.set_quota(
            kind, name, direction, messages_per_second=messages, bytes_per_second=size
        )


async def check_archive(mq, admin):
    for topic, rule in RULES.items():
        (status,) = await retention.status(admin, topic)
        assert retention.parse_retention(rule) == status.rule
        assert (0, len(EVENTS)) == await _stored(admin, topic)
        events = mq.consumer("new", topic, from_="first", concurrency=1)
        assert EVENTS == await first_bodies(events, len(EVENTS))
    found = await search(admin, "KeptForever", "event-7")
    assert [b"event 7"] == [message.body for message in found.messages]
    compacted = mq.consumer("new", "KeptCompacted", from_="first", concurrency=1)
    assert [b"b=1", b"c=1", b"a=3"] == await first_bodies(compacted, 3)
    delayed = mq.consumer("new", "KeptArchivedDelay", from_="first")
    assert [b"from the archive"] == await first_bodies(delayed, 1)


async def check_quotas(admin):
    assert QUOTAS == [
        (row.kind, row.name, row.direction, row.messages_per_second, row.bytes_per_second)
        for row in await admin.quotas()
    ]


async def _stored(admin, topic):
    """Return the numbers of the topic's messages in the log and in the archive."""
    (status,) = await retention.status(admin, topic)
    return status.storage.log_messages, status.storage.archive_messages

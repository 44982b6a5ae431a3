"""Names the keys that an ordered message has blocked for long, for `Admin.health`.

Invariants: Every finding is a note, because nothing is lost, and a rollout must be able to
continue. A key is read with the caller's permissions, and is left out if it cannot be read.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import anyio

from dledger_py.admin.records import MemberState
from dledger_py.admin.requests.membership import by_group, leader_among
from dledger_py.admin.requests.requester import Requester, ask, ask_for, map_concurrently
from dledger_py.client.errors import ClientError
from dledger_py.monitoring.blocked_keys import BlockedKey, BlockedKeysReport
from dledger_py.monitoring.health import Finding, Severity
from dledger_py.remoting.commands.progress import QueryConsumeQueue, QueueEntries
from dledger_py.remoting.commands.queries import ViewMessage
from dledger_py.remoting.wire.message import MalformedRecord, decode_records
from dledger_py.remoting.wire.properties import SHARDING_KEY
from dledger_py.values.durations import format_duration

READ_TIMEOUT_S: Final = 2.0
"""How long reading a key may delay the report."""


async def blocked_key_findings(
    requester: Requester, members: Sequence[MemberState]
) -> list[Finding]:
    """Return one note for each key that a leader reports."""
    leaders = filter(None, map(leader_among, by_group(members).values()))
    reports = [(leader, BlockedKeysReport.of_runtime(leader.runtime)) for leader in leaders]

    async def describe(row: tuple[MemberState, BlockedKey]) -> str:
        leader, blocked = row
        key = blocked.lite_topic or await _read_key(requester, leader.address, blocked)
        return _describe(blocked, key, leader.broker_name)

    rows = [(leader, blocked) for leader, report in reports for blocked in report.keys]
    texts = list(await map_concurrently(rows, describe))
    if any(report.has_more for _leader, report in reports):
        texts.append("further keys are blocked, and are named once these are resolved")
    return [Finding(severity=Severity.NOTE, about="consumers", text=text) for text in texts]


async def _read_key(requester: Requester, address: str, blocked: BlockedKey) -> str | None:
    request = QueryConsumeQueue(
        topic=blocked.topic, queue_id=blocked.queue_id, index=blocked.offset, count=1
    )
    with suppress(ClientError, MalformedRecord), anyio.move_on_after(READ_TIMEOUT_S):
        for entry in (await ask_for(requester, address, request, QueueEntries)).queue_data:
            view = ViewMessage(offset=entry.physic_offset, topic=blocked.topic)
            for record in decode_records((await ask(requester, address, view)).body):
                return record.property(SHARDING_KEY)
    return None


def _describe(blocked: BlockedKey, key: str | None, broker_name: str) -> str:
    place = "its lite topic" if blocked.lite_topic else f"queue {blocked.queue_id}"
    subject = f"key {key!r:.100}" if key else "a message"
    waiting = "the rest of the queue waits" if blocked.blocks_queue else "its later messages wait"
    return (
        f"consumer group {blocked.group} has been blocked by {subject} of topic {blocked.topic} "
        f"for {format_duration(blocked.blocked_s)} ({broker_name}, {place}, offset "
        f"{blocked.offset}), so {waiting}; fix or start its consumer, or if `dledger admin jobs -g "
        f"{blocked.group} retrying` lists the message, drop it with cancelJob"
    )

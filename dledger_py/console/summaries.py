"""Lists topics and consumer groups, and collects the statistics for their table rows."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from attrs import frozen

from dledger_py.admin import Admin, GroupProgress, QueueState, UnknownName, message_states
from dledger_py.admin.consumers import lite_topics, message_groups
from dledger_py.admin.requests.config_tables import read_groups
from dledger_py.admin.requests.missing_groups import GroupsMissing, partial_results
from dledger_py.admin.requests.requester import map_concurrently, preferred_address
from dledger_py.client.errors import AccessDenied, ClientError, NoRoute, ResponseError
from dledger_py.console.formats import reason
from dledger_py.remoting.commands.lite_admin import ParentTopicInfo
from dledger_py.remoting.commands.message_groups import BlockedGroups
from dledger_py.remoting.commands.message_states import MessageCounts, StateCounts
from dledger_py.remoting.commands.quotas import QuotaStatus
from dledger_py.remoting.commands.routes import ClusterInfo
from dledger_py.remoting.commands.system_groups import is_system_group
from dledger_py.remoting.commands.system_topics import is_reserved_everywhere, is_system_topic
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX, RETRY_PREFIX
from dledger_py.remoting.wire.codes import ResponseCode

BLOCKED_TOPICS_MAX: Final = 5
"""The number of lagging topics in which a group's page looks for blocked message groups."""


@frozen
class UnavailableRow:
    """A row whose statistics could not be read."""

    name: str
    failure: str

    @classmethod
    def of(cls, name: str, error: ClientError) -> UnavailableRow:
        return cls(name, "No permission" if isinstance(error, AccessDenied) else reason(error))


@frozen
class TopicSummary:
    """The statistics of a topic across all broker groups."""

    name: str
    queues: tuple[QueueState, ...] = ()
    stored_per_s: float = 0.0

    @property
    def messages(self) -> int:
        return sum(queue.messages for queue in self.queues)

    @property
    def newest_ms(self) -> int:
        return max((queue.last_update_ms for queue in self.queues), default=0)


@frozen
class GroupSummary:
    """The statistics of a consumer group across all broker groups."""

    name: str
    progress: GroupProgress
    counts: MessageCounts | None
    """The messages in each state, or None if a broker cannot count them."""
    dead_letters: TopicSummary | None
    """The dead-letter topic, or None if the user is not permitted to see it."""

    @property
    def total(self) -> StateCounts | None:
        """The counts of all topics. Brokers do not know the progress of broadcasting consumers."""
        return self.counts.total if self.counts and self.progress.model != "BROADCASTING" else None

    @property
    def waiting(self) -> int:
        """The number of ready messages or, if brokers cannot count them, the offset lag."""
        return self.total.ready if self.total else self.progress.lag

    @property
    def unfinished(self) -> int:
        """The number of messages that have reached the group and are neither finished nor dead."""
        if (total := self.total) is None:
            return self.progress.lag
        return total.ready + total.in_flight + total.retrying + total.blocked

    @property
    def topics(self) -> list[str]:
        names = {queue.topic for queue in self.progress.queues}
        return sorted(topic for topic in names if not topic.startswith(RETRY_PREFIX))


def is_reserved(name: str, info: ClusterInfo) -> bool:
    """Check whether a broker group treats this name as that of a system topic."""
    return (
        is_reserved_everywhere(name)
        or name in (info.lost_groups or ())
        or any(
            is_system_topic(name, cluster=cluster, broker=broker)
            for cluster, brokers in info.cluster_addr_table.items()
            for broker in brokers
        )
    )


async def topic_names(admin: Admin) -> dict[str, list[str]]:
    """Return the topic names, grouped by kind."""
    info = await admin.cluster_info()
    kinds: dict[str, list[str]] = {"application": [], "retry": [], "dead-letter": [], "system": []}
    for name in sorted(await admin.topic_list(), key=str.lower):
        if name.startswith(RETRY_PREFIX):
            kinds["retry"].append(name)
        elif name.startswith(DEAD_LETTER_PREFIX):
            kinds["dead-letter"].append(name)
        elif is_reserved(name, info):
            kinds["system"].append(name)
        else:
            kinds["application"].append(name)
    return kinds


async def group_names(admin: Admin) -> dict[str, list[str]]:
    """Return the consumer group names, grouped by kind."""
    names: set[str] = set()
    for address in map(preferred_address, await admin.broker_groups()):
        names.update(await read_groups(admin, address))
    kinds: dict[str, list[str]] = {"application": [], "system": []}
    for name in sorted(names, key=str.lower):
        kinds["system" if is_system_group(name) else "application"].append(name)
    return kinds


async def topic_summary(admin: Admin, topic: str) -> TopicSummary:
    """Return the summary of a topic. **Raises** NoRoute if the topic does not exist."""
    queues, per_s = await admin.topic_status_and_rate(topic)
    sorted_queues = sorted(queues, key=lambda queue: (queue.broker_name, queue.queue_id))
    return TopicSummary(topic, tuple(sorted_queues), per_s)


async def group_summary(admin: Admin, group: str, topic: str | None = None) -> GroupSummary:
    """Return a consumer group's summary, which is empty if the group has never consumed."""
    try:
        progress = await admin.consumer_progress(group, topic=topic)
    except UnknownName:
        progress = GroupProgress(group=group, queues=(), consume_tps=0, online=0)
    try:
        dead_letters = await topic_summary(admin, DEAD_LETTER_PREFIX + group)
    except NoRoute, GroupsMissing:  # Reading the progress has reported the missing groups.
        dead_letters = TopicSummary(DEAD_LETTER_PREFIX + group)
    except AccessDenied:
        dead_letters = None
    counts = await message_states.counts(admin, group, topic=topic)
    return GroupSummary(group, progress, counts, dead_letters)


async def lite_parent(admin: Admin, group: str) -> str | None:
    """Return a lite group's parent. Return None for other groups. **Raises** AccessDenied."""
    with suppress(UnknownName):
        return await lite_topics.parent_of(admin, group)
    return None


async def quotas_of(admin: Admin, kind: str, name: str) -> list[QuotaStatus]:
    """Return the quotas of a topic, group or user, or nothing if the viewer may not see them."""
    with suppress(AccessDenied), partial_results():  # The page reports the groups that matter.
        return [row for row in await admin.quotas() if (row.kind, row.name) == (kind, name)]
    return []


async def parent_summary(admin: Admin, topic: str) -> Sequence[ParentTopicInfo]:
    """Return a parent's totals in each broker group, or nothing for any other topic."""
    try:
        return list((await lite_topics.parent_info(admin, topic)).values())
    except ResponseError as error:
        if error.code in (ResponseCode.INVALID_PARAMETER, ResponseCode.REQUEST_CODE_NOT_SUPPORTED):
            return []
        raise


async def blocked_by_topic(admin: Admin, progress: GroupProgress) -> dict[str, BlockedGroups]:
    """Return the blocked message groups of the topics with the largest lag, where permitted."""
    queues = sorted(progress.queues, key=lambda queue: -queue.lag)
    topics = dict.fromkeys(queue.topic for queue in queues if queue.lag > 0 and not queue.is_lite)
    results = {}
    for topic in list(topics)[:BLOCKED_TOPICS_MAX]:
        with suppress(AccessDenied, NoRoute, ResponseError, UnknownName):
            blocked = await message_groups.blocked_groups(admin, progress.group, topic)
            if blocked.count:
                results[topic] = blocked
    return results


async def topic_rows(admin: Admin, names: Sequence[str]) -> Sequence[TopicSummary | UnavailableRow]:
    async def row(name: str) -> TopicSummary | UnavailableRow:
        try:
            return await topic_summary(admin, name)
        except ClientError as error:
            return UnavailableRow.of(name, error)

    return await map_concurrently(names, row)


async def group_rows(
    admin: Admin, names: Sequence[str], topic: str | None = None
) -> Sequence[GroupSummary | UnavailableRow]:
    async def row(name: str) -> GroupSummary | UnavailableRow:
        try:
            return await group_summary(admin, name, topic)
        except ClientError as error:
            return UnavailableRow.of(name, error)

    return await map_concurrently(names, row)

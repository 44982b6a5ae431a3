"""Moves a consumer group's due retries to the retry topic that its consumers read.

Push consumers read `%RETRY%group`, and pops read `%RETRY%group+topic`. When a group switches from
one kind of consumer to the other, the retries that were waiting arrive in a topic that no consumer
reads. Ordered retries that pop consumers have returned move too. Unordered ones stay in flight
until `pop.redelivery` stores them again, and the other retries overtake them. A retry whose
original topic does not exist becomes a dead letter, because no pop could receive it.

If none of a group's push consumers subscribes to a retry's topic, the retry also moves to that
topic's pop retry topic. It would otherwise block the others, and it returns when its consumer does.

Invariants: The group's offset passes a retry only after its copy is stored, so a leader change can
duplicate a retry but cannot lose it. A move does not count as an attempt.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import trio
from attrs import define, evolve, field

from dledger_py.actors import ChoreTask
from dledger_py.broker.clients.active_consumers import (
    pushed_topics,
    retried_topics,
    waiting_push_consumers,
)
from dledger_py.broker.clients.client_table import ConsumerGroup
from dledger_py.broker.consume.retry_filters import own_retries_filter
from dledger_py.broker.consume.retry_messages import RetryEncoder
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import ArchiveUnavailable, MessagesTrimmed
from dledger_py.broker.original_topics import with_retried_topic
from dledger_py.broker.produce.late_messages import read_queue_for
from dledger_py.broker.state import names
from dledger_py.broker.state.commands import Command
from dledger_py.broker.state.commands.offsets import CommitOffsets, EndResets
from dledger_py.broker.state.commands.topics_and_groups import EnsureTopics
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.broker.state.positions import was_unsubscribed
from dledger_py.broker.state.put_messages import Message
from dledger_py.broker.state.replies import MessageReply, Reason
from dledger_py.broker.state.topics import dead_letter_topic, pop_retry_topic
from dledger_py.broker.store.cold_reads import wait_for_read
from dledger_py.ledger.errors import LedgerError
from dledger_py.remoting.consumed_topics import consumed_topic
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record, decode_records

CHECK_INTERVAL_S: Final = 2.0
"""How often to look for stranded retries. They move if no consumer has taken one in this time."""

MESSAGES_MAX: Final = 256
BYTES_MAX: Final = 256 * 1024
"""The limits on one log entry. A larger message has an entry to itself."""

ENTRIES_MAX: Final = 16
"""How many entries one queue may add per check, so that it does not hold up the other queues."""

NO_TOPIC_REASON: Final = "its topic does not exist, so pop consumers cannot receive its retry"


@define(eq=False)
class StrandedRetries(ChoreTask):
    """Moves stranded retries while this member is the leader."""

    broker: BrokerContext
    _offsets: dict[GroupQueue, int] = field(factory=dict, init=False)
    """The offset in each stranded queue at the previous check."""

    async def work(self) -> None:
        while True:
            await trio.sleep(CHECK_INTERVAL_S)
            await self.check()

    async def check(self) -> None:
        """Move the retries that have been stranded since the previous check."""
        previous, self._offsets = self._offsets, {}
        for group_queue in list(self._stranded_queues()):
            if previous.get(group_queue) == self._offset(group_queue):
                with suppress(LedgerError, Refused, ArchiveUnavailable, MessagesTrimmed):
                    for _ in range(ENTRIES_MAX):
                        if not await self._move(group_queue):
                            break
            self._offsets[group_queue] = self._offset(group_queue)

    def _stranded_queues(self) -> Iterator[GroupQueue]:
        broker = self.broker
        if not broker.leadership.leads:
            return
        for group in broker.client_table.consumer_groups():
            for topic in self._unread_topics(group):
                for queue_id, end in broker.state.queues.ends(topic).items():
                    if self._offset((group.name, topic, queue_id)) < end:
                        yield group.name, topic, queue_id

    def _unread_topics(self, group: ConsumerGroup) -> list[str]:
        """Return the retry topics that belong to a kind of consumer that is absent or waiting."""
        state, name = self.broker.state, group.name
        config = state.groups.get(name)
        if config is None or config.options.lite_parent or names.is_system_group(name):
            return []
        pushed = pushed_topics(state, group)
        unread = [names.pop_retry_topic_name(name, topic) for topic in sorted(pushed)]
        if (kept := self._topics_for_push_consumers(group)) is not None:
            is_stranded = bool(retried_topics(state, name, group) - kept)
        else:
            consumers = group.consumer_subscriptions.clustering()
            is_stranded = any(consumer.pops and consumer.filters for consumer in consumers)
        return [*unread, names.retry_topic_name(name)] if is_stranded else unread

    def _topics_for_push_consumers(self, group: ConsumerGroup) -> set[str] | None:
        """Return the topics of the active readers of push retries, or None if there are none."""
        waiting = waiting_push_consumers(self.broker.state, group)
        consumers = group.consumer_subscriptions.clustering()
        readers = [c for c in consumers if c.reads_retries and c not in waiting]
        if any(not reader.filters for reader in readers):  # It reads only retries, of any topic.
            return retried_topics(self.broker.state, group.name, group)
        return {topic for reader in readers for topic in reader.filters} if readers else None

    def _is_left_to_push_consumers(self, name: str, original: str) -> bool:
        """Check whether a push retry of the topic `original` has to stay where it is."""
        group = self.broker.client_table.consumer_group(name)
        if group is None or (kept := self._topics_for_push_consumers(group)) is None:
            return False
        return original not in retried_topics(self.broker.state, name, group) - kept

    def _offset(self, group_queue: GroupQueue) -> int:
        state = self.broker.state
        popped = state.pops.get(group_queue)
        offset = popped.pull_offset if popped else state.offsets.get(*group_queue) or 0
        return max(offset, self.broker.queues.min_offset(*group_queue[1:]))

    async def _move(self, group_queue: GroupQueue) -> bool:
        """Move the first retries of a queue, and return whether the group's offset has advanced."""
        broker, (group, topic, queue_id) = self.broker, group_queue
        if (reset := broker.state.resets.get(*group_queue)) is not None:
            queues = ((queue_id, reset[0]),)  # No consumer will come to end the reset.
            await broker.proposer.commit(
                EndResets(stamped_ms=broker.now_ms(), group=group, topic=topic, queues=queues)
            )
        offset = self._offset(group_queue)
        units = broker.queues.range(topic, queue_id, offset, MESSAGES_MAX)
        read = partial(
            broker.reader.read,
            units,
            range(len(units.offsets)),
            messages_max=MESSAGES_MAX,
            bytes_max=BYTES_MAX,
        )
        fetched = await wait_for_read(read, broker.cold_reads, f"group {group}")
        copies, end = await self._copies(group_queue, decode_records(fetched.body))
        end = fetched.next_offset if end is None else end
        if end <= offset or not self._may_advance(group_queue, offset):
            return False
        if copies and not await self._store(copies):
            return False
        if self._may_advance(group_queue, offset):
            commits = ((*group_queue, end),)
            await broker.proposer.commit(CommitOffsets(stamped_ms=broker.now_ms(), commits=commits))
        return self._offset(group_queue) >= end

    def _may_advance(self, group_queue: GroupQueue, offset: int) -> bool:
        """Check that nothing else has moved the offset, and that a commit would be accepted."""
        state, (group, topic, _queue_id) = self.broker.state, group_queue
        popped = state.pops.get(group_queue)
        return (
            self.broker.leadership.leads
            and group in state.groups
            and self._offset(group_queue) == offset
            and not (popped and popped.order.has_lease(self.broker.now_ms()))
            and state.resets.get(*group_queue) is None
            and not was_unsubscribed(state, group, topic)
        )

    async def _copies(
        self, group_queue: GroupQueue, records: Sequence[Record]
    ) -> tuple[list[Message], int | None]:
        """Return the copies, and the offset of the first retry that has to stay, if any.

        This also commits what pop consumers need in order to receive the copies.
        """
        state, (group, topic, _queue_id) = self.broker.state, group_queue
        push_retries = names.retry_topic_name(group)
        copies, own_retries = list[Message](), own_retries_filter(state, group, topic)
        for stored in records:
            if self._is_settled_by_pops(group_queue, stored.queue_offset):
                continue
            record = with_retried_topic(stored, names.popped_topic(group, topic))
            properties = props.decode(record.properties)
            if own_retries is not None and not own_retries.matches(properties):
                continue
            target_name = push_retries  # The push consumers' heartbeats create it.
            if topic == push_retries:
                if self._is_left_to_push_consumers(group, consumed_topic(properties)):
                    return copies, record.queue_offset
                target_name, commands = self._plan_for_pops(group, consumed_topic(properties))
                for command in commands:
                    await self.broker.proposer.commit(command)
            target = state.topics.get(target_name)
            if target is None or not target.writable or not target.write_queues:
                return copies, record.queue_offset
            copies.append(self._copy(group_queue, record, properties, target_name))
        return copies, None

    def _plan_for_pops(self, group: str, original: str) -> tuple[str, list[Command]]:
        """Return the topic to which a push retry moves, and the commands that make it readable."""
        broker, state = self.broker, self.broker.state
        commands: list[Command] = []
        config = state.topics.get(original)
        if config is None or names.is_retry_topic(original):
            target = dead_letter_topic(group)
        else:
            target = pop_retry_topic(group, original)
            if add_read_queue := read_queue_for(broker, config):
                commands.append(add_read_queue)
        if target.name not in state.topics:
            commands.append(EnsureTopics(stamped_ms=broker.now_ms(), topics=(target,)))
        return target.name, commands

    def _copy(
        self, source: GroupQueue, record: Record, properties: dict[str, str], target: str
    ) -> Message:
        """Encode a retry for the topic `target`. This changes `properties`."""
        broker, (group, topic, _queue_id) = self.broker, source
        properties[props.REAL_TOPIC], properties[props.REAL_QUEUE_ID] = target, "0"
        if names.split_pop_retry_topic(target):
            properties.setdefault(props.FIRST_POP_TIME, str(broker.now_ms()))
        else:
            properties.pop(props.FIRST_POP_TIME, None)
        # The encoder increments the count again.
        record = evolve(record, reconsume_times=max(0, record.reconsume_times) - 1)
        encoder = RetryEncoder(broker.state, broker.now_ms(), broker.store_host)
        if names.is_dead_letter_topic(target):
            properties[props.REAL_TOPIC] = topic
            return encoder.dead_letter(record, properties, group, NO_TOPIC_REASON)
        return encoder.retry(record, properties, (target, 0))

    def _is_settled_by_pops(self, group_queue: GroupQueue, offset: int) -> bool:
        """Check whether a retry has been acknowledged, or will be redelivered from a checkpoint."""
        popped = self.broker.state.pops.get(group_queue)
        return (
            popped is not None
            and offset < popped.next_offset
            and offset not in popped.order.held
            and popped.order.precedes_deferred(offset)
        )

    async def _store(self, copies: Sequence[Message]) -> bool:
        """Store the copies, and return whether that has certainly succeeded."""
        replies: list[MessageReply] = []
        finished = trio.Event()

        def on_stored(stored: Sequence[MessageReply]) -> None:
            replies.extend(stored)
            finished.set()

        self.broker.disk.admit(is_retry=True)
        self.broker.put_batch.add(copies, on_stored, lambda _error: finished.set())
        self.broker.put_batch.propose()
        await finished.wait()
        return bool(replies) and not any(isinstance(reply, Reason) for reply in replies)

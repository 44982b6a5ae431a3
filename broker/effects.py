"""Executes the effects of applied entries, in the same way on every member.

Applying an entry changes only the replicated state. Any other work, such as indexing messages or
responding to long polls, is returned as a list of effects (`state.effects`).
"""

from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Final

from attrs import define
from msgspec.structs import replace

from dledger_py.actors import Chore
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.formats import UNIT_TAGS_CODE
from dledger_py.broker.monitoring.events import Events
from dledger_py.broker.pop.lite_clients import LiteClients
from dledger_py.broker.retention.retention import Retention
from dledger_py.broker.state import put_messages
from dledger_py.broker.state.effects import (
    BeginQueues,
    ChunksChanged,
    ClosureChanged,
    DropEntries,
    DropQueues,
    DueTimeAdvanced,
    GapsChanged,
    GapsEnabled,
    GroupsChanged,
    IndexLiteMessages,
    IndexMessages,
    LimitReached,
    LiteSubscriptionChanged,
    LossCovered,
    OffsetsReset,
    PeerChanged,
    PeersEnabled,
    QueueFreed,
    SettingsChanged,
    SubscribersAdded,
    TopicsChanged,
    TrimQueues,
    UsersChanged,
)
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.ledger.machine import Applied, Committed
from dledger_py.remoting.commands.lite import split_lite_queue_name

_PLAIN_PUT: Final = bytes((put_messages.TAG, put_messages.VERSION))


@define(eq=False)
class EffectPerformer:
    """Provides the `perform` callback for a broker's ledger."""

    broker: BrokerContext
    retention: Chore[Retention]
    lite_clients: LiteClients
    events: Events

    def perform(self, committed: Committed, applied: Applied) -> None:
        """Execute the effects of one entry in order. There must be at least one."""
        self._perform_all(committed, applied)
        disk = self.broker.disk
        if committed.position >= self.retention.current.due_position:
            self.retention.call(lambda task: task.check_soon(), None)
        if committed.position >= disk.due_position:
            with suppress(OSError):  # The periodic check reports the error.
                disk.update_refusal()

    def _perform_all(self, committed: Committed, applied: Applied) -> None:
        broker = self.broker
        if shift := broker.state.log_losses.shift:
            committed = replace(committed, position=committed.position + shift)
        if broker.deduplication_cache is not None:
            broker.deduplication_cache.applied(committed, applied)
        effects = applied.effects
        if committed.payload[:2] == _PLAIN_PUT:
            broker.half_messages.put_applied(committed)
            # A plain put only indexes messages, unless it is the first entry after a loss. A pop
            # that wakes up leases messages from all queues. If any pops are waiting, index the
            # queues one at a time, so that the first pop does not take all the messages.
            if not broker.held_pops.polls.busy and type(effects[0]) is not LossCovered:
                self._index(effects)
                return
        for effect in effects:
            self._perform(effect)
        self.lite_clients.wake()

    def _index(self, effects: Sequence[IndexMessages]) -> None:
        broker = self.broker
        broker.queues.index_all(effects)
        for effect in effects:
            topic = effect.topic
            if broker.long_polls.busy and broker.long_polls.waits(topic, effect.queue_id):
                codes = (code for (code,) in UNIT_TAGS_CODE.iter_unpack(effect.units))
                broker.long_polls.wake(topic, effect.queue_id, codes)
            if topic in DELAY_TOPICS:
                broker.changes.delay_queue.publish(topic, effect.queue_id)

    def _perform(self, effect: object) -> None:
        broker = self.broker
        match effect:
            case IndexMessages():
                self._index([effect])
                if broker.held_pops.polls.busy:
                    broker.held_pops.arrived(effect.topic, effect.queue_id)
            case DueTimeAdvanced(group, topic, queue_id):
                broker.changes.pop_due.publish((group, topic, queue_id))
            case QueueFreed(group, topic, queue_id):
                if lite_name := split_lite_queue_name(topic):
                    self.lite_clients.add_candidate(*lite_name, group)
                else:
                    broker.held_pops.wake_unblocked(group, topic, queue_id)
            case IndexLiteMessages(first_offset, units, lite_topics):
                broker.queues.index(LITE_INDEX, 0, first_offset, units)
                for parent, name in lite_topics:
                    self.lite_clients.add_candidate(parent, name)
            case LiteSubscriptionChanged():
                self.lite_clients.subscription_changed(effect)
            case TrimQueues(queues):
                for topic, queue_id, first_offset in queues:
                    broker.queues.trim(topic, queue_id, first_offset)
            case GapsChanged(queues_with_gaps):
                for topic, queue_id, gaps in queues_with_gaps:
                    broker.queues.set_gaps(topic, queue_id, gaps)
            case LossCovered(offset) if broker.ledger.view.ready:  # It may be raising the level.
                text = f"acknowledged writes may have been lost, so offsets continue at {offset}"
                self.events.report("log.gap_left", broker.config.broker_name, text, offset=offset)
            case GapsEnabled():
                broker.ledger.track_losses()
            case PeersEnabled():
                broker.settings.refresh()  # The group may have been founded.
                broker.registrar.changed()
                broker.changes.reporting.publish()
            case ClosureChanged():
                broker.registrar.changed()
                broker.changes.reporting.publish()
            case DropEntries(index):
                broker.ledger.trim(index)
            case ChunksChanged():
                broker.archive.chunks_changed(effect)
            case DropQueues(topic):
                broker.queues.drop(topic)
                broker.rates.forget_topic(topic)
            case BeginQueues(topic, first_offsets):
                for queue_id, first_offset in first_offsets:
                    broker.queues.begin(topic, queue_id, first_offset)
            case TopicsChanged(topics):
                broker.long_polls.wake_topics(topics)
                broker.held_pops.polls.wake_topics(topics)
                broker.registrar.changed(topics)
                self._report(topics)
            case PeerChanged(peer, topics):
                shared = [topic for topic in topics if topic in broker.state.topics]
                broker.registrar.changed(shared)
                self._report(shared, peer)  # It may now need their subscribers.
            case SubscribersAdded(topics):
                broker.new_subscriptions.forget_recorded(topics)
                self._report(topics)
            case GroupsChanged(groups):
                for group in groups:
                    self.lite_clients.group_changed(group)
                    self._report(broker.state.subscribed_topics(group))
                    if group not in broker.state.groups:
                        broker.rates.forget_group(group)
                        broker.new_subscriptions.forget_deleted(group, broker.monotonic_ms())
            case UsersChanged():
                broker.registrar.changed(topics=())
            case SettingsChanged():
                broker.settings.refresh()
            case OffsetsReset(group, topic):
                broker.client_table.forget_pulled(group, topic)
                self._report((topic,))
                broker.long_polls.wake_topics((topic,))
                broker.held_pops.polls.wake_topics((topic,))
            case LimitReached(limit, owner) if broker.leadership.leads:
                broker.limits.record(limit, owner)

    def _report(self, topics: Collection[str], peer: str | None = None) -> None:
        self.broker.changes.reports_due.publish(topics, peer)

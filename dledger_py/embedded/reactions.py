"""Finds the client reactions that the clock must wait for.

A reaction is something that a client is expected to do, such as acknowledging a message. A retry
delay starts when the message is nacked, so the clock must not advance between a delivery and its
outcome. A reaction is *certain* if it depends only on the client library in this process. A
reaction that depends on application code or on another process may never happen.
"""

from collections.abc import Hashable, Iterator

from attrs import field, frozen

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.produce.half_records import read_half
from dledger_py.client.telemetry.probes import Caller, Watch
from dledger_py.embedded.journal import Journal, failures
from dledger_py.embedded.progress import ConsumerProgress
from dledger_py.remoting.commands.heartbeats import TAG_EXPRESSION, MessageModel
from dledger_py.remoting.wire import properties as props


@frozen
class Reaction:
    """Something that a client is expected to do."""

    text: str
    key: Hashable = None
    certain: bool = field(default=False, eq=False)


@frozen
class Reactions:
    """Finds the expected reactions. `caller` is the task or thread that is advancing the clock."""

    broker: BrokerContext
    watch: Watch
    journal: Journal
    caller: Caller

    def pending_requests(self) -> Iterator[Reaction]:
        """Yield the requests that in-process clients have started to send."""
        if any(sender.has_unsent() for sender in tuple(self.watch.senders)):
            yield Reaction("a client to send its requests", certain=True)
        for probe in tuple(self.watch.probes):
            if probe.activity().reporting:
                yield Reaction(f"group {probe.group} to report an outcome", certain=True)

    def expected(self) -> Iterator[Reaction]:
        self.journal.catch_up(self.broker)
        for group in self._groups():
            if not self._is_idle(group):
                yield from self.consumer_reactions(group)
        yield from self._producer_reactions()
        yield from self.pending_requests()

    def idle_groups(self) -> set[str]:
        """Return the idle consumer groups.

        A group is idle if only the caller receives its messages, because the caller is waiting for
        the clock.
        """
        return {progress.group for progress in self._groups() if self._is_idle(progress)}

    def _groups(self) -> list[ConsumerProgress]:
        names = {group.name for group in self.broker.client_table.consumer_groups()}
        names |= {probe.group for probe in tuple(self.watch.probes)}
        # A proxy registers its consumers shortly after their first pop.
        pop_groups = {group for (group, _topic, _id), _queue in self.broker.state.pops.queues()}
        names |= {name for name in pop_groups if name not in self.watch.subscriptions}
        return [ConsumerProgress(name, self.broker, self.watch, self.journal) for name in names]

    def _is_idle(self, group: ConsumerProgress) -> bool:
        return _is_local(group) and not any(
            probe.has_other_receiver(self.caller) for probe in group.probes
        )

    def consumer_reactions(self, group: ConsumerProgress) -> Iterator[Reaction]:
        if group.connected and group.connected.message_model is MessageModel.BROADCASTING:
            return  # The broker never redelivers to a broadcasting group.
        is_ready = (
            _is_local(group)
            and all(probe.has_other_receiver(self.caller) for probe in group.probes)
            and not any(activity.handling for activity in group.activities)
        )
        failed_deliveries, now_ms = failures(group.group, self.journal.copies), self.broker.now_ms()
        for copy in self.journal.copies:
            subscription, pop = group.subscription_for(copy), group.in_flight(copy)
            if pop is not None and pop.until_ms > now_ms:
                is_open = not pop.changed
            else:
                is_open = (
                    subscription is not None
                    and not group.has_passed(copy)
                    and (copy.message_id, copy.reconsume_times) not in failed_deliveries
                    and not group.is_blocked(copy, now_ms)
                    and not group.lacks_subscriber(copy)
                    and self.journal.is_stored(self.broker, copy)
                )
            if is_open:
                by_tag = subscription is not None and subscription.expression_type == TAG_EXPRESSION
                text = f"group {group.group} to acknowledge or nack message {copy.message_id}"
                yield Reaction(text, copy.offset_message_id, certain=is_ready and by_tag)

    def _producer_reactions(self) -> Iterator[Reaction]:
        broker = self.broker
        for position, half in broker.state.transactions.newest_first():
            group = read_half(broker.indexed_reader, position, half).property(props.PRODUCER_GROUP)
            if all(client.ignores_checks for client in broker.client_table.producers(group or "")):
                yield Reaction(f"a producer of group {group} to connect", position)
            elif self.watch.checks[position] < half.checks:
                yield Reaction(f"group {group} to answer check {half.checks}", position)


def _is_local(group: ConsumerProgress) -> bool:
    """Check whether all consumers of *group* run in this process and are watched."""
    consumer_count = len(group.connected.clients) if group.connected else 0
    return len(group.probes) >= max(1, consumer_count)

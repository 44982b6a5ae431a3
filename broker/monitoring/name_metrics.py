"""Collects the metrics that have one series per topic or consumer group.

The number of series in each metric is limited by `metrics.names_max`.

Topics get their own series in order of first use. If a busy topic were later moved out of the
shared series, that counter would decrease, which Prometheus interprets as a restart. Only the
leader reports lag and clients, because RocketMQ's dashboards sum over all brokers.

**Source**: RocketMQ's BrokerMetricsManager.java and ConsumerLagCalculator.java.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final

from attrs import define, field

from dledger_py.broker.clients.client_table import ConnectedClient
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import MessagesTrimmed
from dledger_py.broker.monitoring.lag import OTHER, Lag
from dledger_py.broker.produce.message_types import ATTRIBUTE, NORMAL
from dledger_py.broker.state import names
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.broker.statistics.rates import Tally
from dledger_py.broker.statistics.totals import Totals
from dledger_py.monitoring.samples import STEPS_MAX, Samples, Yielder
from dledger_py.remoting.commands.message_states import COUNTED_STATES, StateCounts
from dledger_py.remoting.wire.codes import LanguageCode

QUEUES_PER_SCRAPE_MAX: Final = 1000
"""The maximum number of queues from which a scrape reads message timestamps.

A scrape always reads at least one queue for each consumer group.
"""
READ_STEPS: Final = 25
SERIES_STEPS: Final = 3

CONSUME_MODES: Final = ("pull", "push", "pop")  # Indexed by ConsumeType.
CLIENT_LABELS: Final = ("language", "version", "protocol_type")
VERSION_4_0_0: Final = 213


@define(eq=False)
class NameMetrics:
    """Adds the per-topic and per-group series to one scrape."""

    broker: BrokerContext
    out: Samples
    _yielder: Yielder = field(factory=Yielder)

    async def add_topics(self) -> None:
        rates = self.broker.rates
        for name, help_text, tally in (
            ("rocketmq_messages_in_total", "Messages stored.", rates.put_by_topic),
            (
                "rocketmq_throughput_in_total",
                "Bytes of message bodies stored.",
                rates.put_bytes_by_topic,
            ),
        ):
            for key, count in await self._totals(tally):
                topic = key or OTHER
                if topic != names.HALF_TOPIC:  # A transaction is counted when it commits.
                    kind, system = self._type_of(topic), self._is_system(topic)
                    labels = {"topic": topic, "message_type": kind, "is_system": system}
                    self.out.counter(name, help_text, count, **labels)
                await self._yielder.step(SERIES_STEPS)
        for name, help_text, tally in (
            ("rocketmq_commit_messages_total", "Transactions committed.", rates.committed_by_topic),
            (
                "rocketmq_rollback_messages_total",
                "Transactions rolled back.",
                rates.rolled_back_by_topic,
            ),
        ):
            for key, count in await self._totals(tally):
                self.out.counter(name, help_text, count, topic=key or OTHER)
                await self._yielder.step()

    async def add_groups(self) -> None:
        rates = self.broker.rates
        for name, help_text, tally in (
            ("rocketmq_messages_out_total", "Messages delivered.", rates.delivered_by_group),
            ("rocketmq_throughput_out_total", "Bytes delivered.", rates.delivered_bytes_by_group),
            (
                "rocketmq_send_to_dlq_messages_total",
                "Messages sent to the dead-letter queue.",
                rates.dead_letters_by_group,
            ),
            (
                "dledger_expired_unread_total",
                "Messages deleted before they were consumed.",
                rates.expired_unread_by_group,
            ),
        ):
            for key, count in await self._totals(tally):
                self._group_samples(*key or (OTHER, OTHER)).counter(name, help_text, count)
                await self._yielder.step(SERIES_STEPS)

    async def add_quotas(self) -> None:
        labels = ("kind", "name", "direction", "outcome")
        for key, count in list(self.broker.quotas.budgets.totals.counts.items()):
            values = dict(zip(labels, key, strict=True)) if key else dict.fromkeys(labels, OTHER)
            self.out.labelled(**values).counter(
                "dledger_throttled_requests_total",
                "Requests that a quota delayed or rejected.",
                count,
            )
            await self._yielder.step(SERIES_STEPS)

    async def add_lags(self, lags: Sequence[Lag]) -> None:
        for lag in lags:
            gauge = self._group_samples(lag.topic, lag.group).gauge
            gauge(
                "rocketmq_consumer_lag_messages",
                "Messages that have not been consumed.",
                lag.ready + lag.in_flight,
            )
            gauge(
                "rocketmq_consumer_ready_messages",
                "Messages that have not been delivered.",
                lag.ready,
            )
            gauge(
                "rocketmq_consumer_inflight_messages",
                "Messages that were delivered but not yet acknowledged.",
                lag.in_flight,
            )
            gauge(
                "dledger_consumer_stuck",
                "1 if the group's offset in a queue has stopped advancing.",
                lag.stuck,
            )
            self._add_priority_and_blocked_lags(lag)
            await self._yielder.step((8 + len(lag.by_priority)) * SERIES_STEPS)

    async def add_states(self, rows: Sequence[tuple[str, StateCounts]], is_complete: bool) -> None:
        """Add the counts of each consumer group in each topic."""
        self.out.gauge(
            "dledger_consumer_messages_complete",
            "0 while the broker has yet to read some messages in order to count them.",
            is_complete,
        )
        for group, counts in rows:
            gauge = self.out.labelled(topic=counts.topic, consumer_group=group).gauge
            for state in COUNTED_STATES:
                gauge(
                    "dledger_consumer_messages",
                    "The messages of a consumer group in each state.",
                    counts.of(state),
                    state=state.key,
                )
            if counts.oldest_ready_ms is not None or not counts.ready:
                gauge(
                    "dledger_consumer_oldest_ready_seconds",
                    "The age of the oldest ready message.",
                    (counts.oldest_ready_ms or 0) / 1000,
                )
            await self._yielder.step(7 * SERIES_STEPS)

    def add_lite_totals(self) -> None:
        state, gauge = self.broker.state, self.out.gauge
        gauge("dledger_lite_topics", "The number of lite topics.", state.lite_topics.count)
        gauge(
            "dledger_lite_topics_max",
            "The limit on the number of lite topics.",
            self.broker.config.lite_topics_max,
        )
        gauge(
            "dledger_lite_subscriptions",
            "The number of pairs of a client and a lite topic that it subscribes to.",
            state.lite_subscriptions.count,
        )

    def _add_priority_and_blocked_lags(self, lag: Lag) -> None:
        gauge = self._group_samples(lag.topic, lag.group).gauge
        for priority, count in lag.by_priority.items():
            gauge(
                "dledger_consumer_priority_lag_messages",
                "Messages of one priority that have not been consumed.",
                count,
                priority=str(priority),
            )
        if not (lag.blocked_groups or lag.full_queues):
            return
        gauge(
            "dledger_consumer_blocked_message_groups",
            "Message groups that wait for an acknowledgement.",
            lag.blocked_groups,
        )
        gauge(
            "dledger_consumer_failing_message_groups",
            "Blocked message groups whose first message has failed at least once.",
            lag.failing_groups,
        )
        gauge(
            "dledger_consumer_waiting_messages",
            "Messages in the look-ahead that wait behind blocked message groups.",
            lag.waiting,
        )
        gauge(
            "dledger_consumer_look_ahead_full_queues",
            "Queues whose look-ahead is full.",
            lag.full_queues,
        )

    async def add_ages(self, lags: Sequence[Lag]) -> None:
        """Add the age of the oldest unconsumed messages. This may read from disk."""
        queues_per_group = max(
            1, QUEUES_PER_SCRAPE_MAX // max(1, sum(bool(lag.queues) for lag in lags))
        )
        for lag in lags:
            if lag.group == OTHER or lag.is_lite:  # Only a scan finds the oldest lite message.
                continue
            lag_ms = queueing_ms = 0
            for queue in lag.queues[:queues_per_group]:
                age_ms = await self._age_ms(lag.topic, queue.queue_id, queue.committed_offset)
                lag_ms = max(lag_ms, age_ms)
                if queue.next_offset != queue.committed_offset:
                    age_ms = await self._age_ms(lag.topic, queue.queue_id, queue.next_offset)
                queueing_ms = max(queueing_ms, age_ms)
            gauge = self._group_samples(lag.topic, lag.group).gauge
            gauge(
                "rocketmq_consumer_lag_latency_milliseconds",
                "The age of the oldest unconsumed message.",
                lag_ms,
            )
            gauge(
                "rocketmq_consumer_queueing_latency_milliseconds",
                "The age of the oldest undelivered message.",
                queueing_ms,
            )
            await self._yielder.step(2 * SERIES_STEPS)

    async def add_clients(self) -> None:
        table, names_max = self.broker.client_table, self.broker.config.metrics.names_max
        producers: Totals[tuple[str, ...]] = Totals(names_max)
        for clients in tuple(table.producer_groups().values()):
            await self._count(producers, clients.values())
        await self._add_counts("rocketmq_producer_connections", producers, CLIENT_LABELS)
        consumers: Totals[tuple[str, ...]] = Totals(names_max)
        for group in tuple(table.consumer_groups()):
            mode, system = CONSUME_MODES[group.consume_type], self._is_system("", group.name)
            await self._count(consumers, group.clients.values(), group.name, mode, system)
        labels = (*CLIENT_LABELS, "consumer_group", "consume_mode", "is_system")
        await self._add_counts("rocketmq_consumer_connections", consumers, labels)

    async def _count(
        self, totals: Totals[tuple[str, ...]], clients: Iterable[ConnectedClient], *labels: str
    ) -> None:
        for client in [client for client in clients if not client.is_remote]:
            language = client.language if client.language in LanguageCode.__members__ else "other"
            protocol = "grpc" if client.behind_proxy else "remoting"
            totals.add((language.lower(), version_text(client.version), protocol, *labels))
            await self._yielder.step()

    async def _add_counts(
        self, name: str, totals: Totals[tuple[str, ...]], labels: tuple[str, ...]
    ) -> None:
        for key, count in totals.counts.items():
            values = dict(zip(labels, key, strict=True)) if key else dict.fromkeys(labels, OTHER)
            self.out.gauge(name, "The number of connected clients.", count, **values)
            await self._yielder.step()

    async def _totals[KeyT](self, tally: Tally[KeyT]) -> list[tuple[KeyT | None, int]]:
        active_keys = tuple(tally.meters)
        for start in range(0, len(active_keys), STEPS_MAX):
            tally.update_totals(active_keys[start : start + STEPS_MAX])
            await self._yielder.step(STEPS_MAX)
        return list(tally.totals.counts.items())

    async def _age_ms(self, topic: str, queue_id: int, offset: int) -> int:
        await self._yielder.step(READ_STEPS)
        broker, stored_ms = self.broker, None
        with suppress(MessagesTrimmed):
            offset = max(offset, broker.queues.min_offset(topic, queue_id))
            stored_ms = await broker.stored_times.if_available(topic, queue_id, offset)
        return 0 if stored_ms is None else max(0, broker.now_ms() - stored_ms)

    def _group_samples(self, topic: str, group: str) -> Samples:
        return self.out.labelled(
            topic=names.popped_topic(group, topic),
            consumer_group=group,
            is_retry=str(names.is_retry_topic(topic)).lower(),
            is_system=self._is_system(topic, group),
        )

    def _is_system(self, topic: str, group: str = "") -> str:
        system = self.broker.config.is_system_topic(topic)
        return str(system or group.startswith(names.SYSTEM_GROUP_PREFIX)).lower()

    def _type_of(self, topic: str) -> str:
        if topic in DELAY_TOPICS:
            return "delay"
        config = self.broker.state.topics.get(topic)
        return dict(config.attributes if config else ()).get(ATTRIBUTE, NORMAL).lower()


def version_text(number: int) -> str:
    """Format a version number as a label, such as `v5_3_3` for 479.

    In MQVersion.java, each release from 4.0.0 to 5.9.9 has two consecutive numbers: one for the
    snapshot and one for the final release.
    """
    release, is_final = divmod(number - VERSION_4_0_0 + 1, 2)
    if not 0 <= release < 200:
        return "other"
    return "v" + "_".join(str(400 + release)) + ("" if is_final else "_snapshot")

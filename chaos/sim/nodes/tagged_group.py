"""A consumer group whose two consumers have different tags, and are absent from time to time.

- W50: Every message is finally handled by its tag's consumer, and in an ordered group only after
  the earlier messages of its key.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import count
from random import Random

import trio
from attrs import define, field

from chaos.doubles.fault_injection import PowerCut
from chaos.sim.nodes.clients import RETRY_DELAY_S, SETTLING_S, Clients, wait_for_level
from chaos.sim.nodes.event_log import Violation
from chaos.sim.nodes.members import Member
from dledger_py.broker.clients import tags_in_force
from dledger_py.broker.pop import other_tags
from dledger_py.broker.state.feature_level import GROUP_TAGS
from dledger_py.client import ClientError, Message
from dledger_py.client.pop import postponements
from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.retention_rules import RetentionRule
from dledger_py.remoting.commands.topics import CreateTopic

TOPIC = "Tagged"
GROUP = "sim-tagged"
TAGS = ("a", "b")
KEYS = "klmnopqr"
SEND_INTERVAL_S = 0.3
SHIFT_S_MAX = 8.0
DRAIN_TIMEOUT_S = 180.0

TAG_PATCHES = (
    (tags_in_force, "IN_FORCE_MS", 10**12),  # No tag may expire, even if a clock jumps.
    (other_tags, "IN_FORCE_MS", 10**12),
    (postponements, "SPACING_TOTAL_S_MAX", 0),  # The spacing uses the real clock.
)


@define(eq=False, kw_only=True)
class TaggedGroup:
    """The producer, and one consumer on each client machine."""

    machines: Sequence[Clients]
    members: tuple[str, ...]
    leader: Callable[[], Member | None]
    random: Random
    fail: Callable[[Violation], None]
    ordered: bool
    _sent: dict[int, str] = field(factory=dict)
    """The key of each acknowledged message, by number."""
    _handled: set[int] = field(factory=set)
    _scope: trio.CancelScope = field(factory=trio.CancelScope)
    _producing: trio.CancelScope = field(factory=trio.CancelScope)

    async def run(self) -> None:
        with self._scope:
            await self.machines[0].keep_trying(_create_topic, self.members, self.random)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._produce)
                for clients, tag in zip(self.machines, TAGS, strict=True):
                    nursery.start_soon(self._consume, clients, tag)

    async def finish(self) -> None:
        """Wait for the remaining messages. **Raises** Violation."""
        self._producing.cancel()
        deadline_s = trio.current_time() + DRAIN_TIMEOUT_S
        while unhandled := self._sent.keys() - self._handled:
            if trio.current_time() > deadline_s:
                raise Violation(f"W50: the messages {sorted(unhandled)} were never handled")
            await trio.sleep(1.0)
        self._scope.cancel()

    def _has_all_tags(self) -> bool:
        if (leader := self.leader()) is None or leader.broker is None:
            return False
        return len(leader.broker.context.state.group_tags.rows_of(GROUP)) == len(TAGS)

    async def _produce(self) -> None:
        with self._producing:
            async with self.machines[0].connected("tagger") as client:
                for number in count():
                    await trio.sleep(self.random.expovariate(1 / SEND_INTERVAL_S))
                    if self._sent or self._has_all_tags():
                        key, tag = self.random.choice(KEYS), self.random.choice(TAGS)
                        with suppress(ClientError):
                            await client.send(TOPIC, str(number), group=key, tag=tag)
                            self._sent[number] = key

    async def _consume(self, clients: Clients, tag: str) -> None:
        for number in count():
            try:
                async with (
                    clients.connected(f"tag-{tag}-{number}") as client,
                    client.pop_consumer(
                        GROUP,
                        {TOPIC: tag},
                        invisible_s=4.0,
                        ordered=self.ordered,
                        order_by="message_group" if self.ordered else "queue",
                    ) as consumer,
                ):
                    with trio.move_on_after(self._shift_s(finally_s=DRAIN_TIMEOUT_S)):
                        async for message in consumer:
                            self._handle(message)
            except* (ClientError, PowerCut) as errors:
                clients.event_log.add("tags", f"consumer {tag} failed: {errors.exceptions[0]}")
            await trio.sleep(self._shift_s(finally_s=RETRY_DELAY_S))

    def _shift_s(self, *, finally_s: float) -> float:
        return finally_s if self._producing.cancel_called else self.random.uniform(0, SHIFT_S_MAX)

    def _handle(self, message: Message) -> None:
        self._handled.add(number := int(message.text))
        for other in self._sent.keys() - self._handled if self.ordered else ():
            if other < number and self._sent[other] == message.group:
                self.fail(Violation(f"W50: message {number} was handled before {other}"))
        message.ack()


async def _create_topic(connection: Connection) -> None:
    await wait_for_level(GROUP_TAGS, connection)
    rule = RetentionRule(forever=True).attributes()
    attributes = ",".join(f"+{name}={value}" for name, value in rule.items())
    await connection.call(
        CreateTopic(
            topic=TOPIC, read_queue_nums=2, write_queue_nums=2, perm=6, attributes=attributes
        )
    )
    await trio.sleep(SETTLING_S)

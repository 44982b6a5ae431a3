"""Two pop consumers of one group that fail messages, fall silent, and die with messages in flight.

- W28: A failed message is not delivered before its retry delay has passed.
- W29: A steady leader keeps the leases and the handles of a connected but silent consumer.
- W30: If a consumer of a steady leader dies, the death is recorded in its messages. It counts as an
  attempt only for a suspect that has passed through all the cohorts.
- W31: A suspect has a pop to itself.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from random import Random

import trio
from attrs import define, field

from chaos.sim.nodes.clients import RETRY_DELAY_S, TOPIC, Clients
from chaos.sim.nodes.event_log import Violation
from chaos.sim.nodes.pop_clients import ACCEPTED_CODES, Delivery, deliveries_of
from chaos.sim.nodes.steadiness import INTERVAL_S, Steadiness
from dledger_py.client import ClientError, ResponseError
from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.heartbeats import (
    ConsumerData,
    ConsumeType,
    Heartbeat,
    HeartbeatData,
    encode_heartbeat,
)
from dledger_py.remoting.commands.pop import ALONE_DEATHS, ANY_QUEUE, SUSPECT_DEATHS, PopMessage
from dledger_py.remoting.wire.codes import ResponseCode

GROUP = "sim-leases"
INVISIBLE_MS = 2_000
SILENCE_S = 3.0
HOLD_MS = 10_000
RETRY_DELAYS_MS = (300, 1_700, 6_000)

PROMPT_S = 0.7
"""A pop that takes longer may have used up too much of its lease for W29 and W30."""


@define(eq=False)
class _History:
    """What the consumers know about a message."""

    latest: Delivery | None = None
    attempts_max: int = 0
    """The number of deliveries that may have counted as attempts, apart from lost pops."""
    due_ms: int = 0
    deaths_min: int = 0
    """The deaths that must have been recorded. An ordered message shows them only as a suspect."""
    died_at_s: float | None = None
    """When the consumer of the latest delivery died, if the leader must have noticed."""


@define(eq=False, kw_only=True)
class LeaseClients:
    """The consumers, of which each client machine has one."""

    machines: Sequence[Clients]
    steadiness: Steadiness
    random: Random
    fail: Callable[[Violation], None]
    checked: Counter[str] = field(factory=Counter)
    """How often the conditions of each invariant were met."""
    _order: str = field(init=False)
    _histories: dict[str, _History] = field(factory=dict)
    _lost_pops: int = 0
    """The pops that have had no response, including those in progress."""
    _doubted_at_s: float = 0.0
    """When a pop last failed or was slow. It may have received any message."""
    _pops_began_s: dict[str, float] = field(factory=dict)

    async def run(self) -> None:
        self._order = self.random.choice(("none", "none", "queue", "message_group"))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.steadiness.run)
            for clients in self.machines:
                nursery.start_soon(self._consume, clients)

    async def _consume(self, clients: Clients) -> None:
        """Run one consumer after another, each with its own connection to the leader."""
        lives = 0
        while not clients.stopped:
            if (leader := self.steadiness.leader()) is not None:
                lives += 1
                try:
                    await self._live(clients, leader.name, f"{clients.machine.name}-{lives}")
                except ClientError as error:
                    clients.event_log.add(clients.machine.name, f"request failed: {error}")
            await trio.sleep(RETRY_DELAY_S)

    async def _live(self, clients: Clients, member: str, client_id: str) -> None:
        consumer = ConsumerData(group_name=GROUP, consume_type=ConsumeType.CONSUME_POP)
        heartbeat = HeartbeatData(client_id=client_id, consumer_data_set=(consumer,))
        async with clients.dial(member) as connection:
            await connection.call(Heartbeat(), encode_heartbeat(heartbeat))
            while not clients.stopped:
                began_s = trio.current_time()
                deliveries = await self._pop(connection, client_id)
                is_prompt = trio.current_time() - began_s < PROMPT_S
                clients.event_log.add(client_id, f"popped {deliveries}")
                if not deliveries:
                    await trio.sleep(RETRY_DELAY_S)
                    continue
                has_killed = any(delivery.deaths for delivery in deliveries)
                if self.random.random() < (0.7 if has_killed else 0.15):
                    break
                is_silent = self.random.random() < 0.2
                await trio.sleep(SILENCE_S if is_silent else 0)
                is_valid = await self._complete(connection, deliveries, must_fail=is_silent)
                if is_silent and is_prompt and self.steadiness.has_led(member, began_s):
                    self._check(
                        "W29", is_valid, f"silent {client_id} lost the lease on {deliveries}"
                    )
            else:
                return
        clients.event_log.add(client_id, "died")
        died_at_s = trio.current_time()
        await trio.sleep(3 * INTERVAL_S)
        if is_prompt and self.steadiness.has_led(member, began_s):
            self._excuse(deliveries, died_at_s)

    async def _pop(self, connection: Connection, client_id: str) -> list[Delivery]:
        request = PopMessage(
            consumer_group=GROUP,
            topic=TOPIC,
            queue_id=ANY_QUEUE,
            max_msg_nums=4,
            invisible_time=INVISIBLE_MS,
            poll_time=300,
            order=self._order != "none",
            by_message_group=self._order == "message_group",
            hold_time=HOLD_MS,
        )
        self._lost_pops += 1
        began_s = self._pops_began_s[client_id] = trio.current_time()
        try:
            reply = await connection.call(request, accept=ACCEPTED_CODES)
        except ClientError:
            self._doubted_at_s = trio.current_time()
            raise
        finally:
            del self._pops_began_s[client_id]
        self._lost_pops -= 1
        if trio.current_time() - began_s > PROMPT_S:
            self._doubted_at_s = trio.current_time()
        deliveries = deliveries_of(reply, GROUP)
        for delivery in deliveries:
            self._receive(delivery)
            if delivery.deaths >= SUSPECT_DEATHS:
                self._check("W31", len(deliveries) == 1, f"a suspect is among {deliveries}")
        return deliveries

    def _receive(self, delivery: Delivery) -> None:
        history = self._histories.setdefault(delivery.name, _History())
        latest, attempts_max = history.latest, history.attempts_max + self._lost_pops
        history.attempts_max += 1
        self._check(
            "W13",
            delivery.attempts <= attempts_max,
            f"{delivery} has more than {attempts_max} failed attempts",
        )
        if latest is not None and delivery.handle.pop_ms < latest.handle.pop_ms:
            return  # The response has been overtaken.
        if history.due_ms:
            early_ms = history.due_ms - delivery.handle.pop_ms
            self._check("W28", early_ms <= 0, f"{delivery} is {early_ms} ms early")
        if latest and history.died_at_s and self._has_seen_all_since(history.died_at_s):
            history.deaths_min = max(history.deaths_min, latest.deaths) + 1
            is_shown = self._order == "none" or history.deaths_min >= SUSPECT_DEATHS
            self._check(
                "W30",
                (delivery.deaths >= history.deaths_min or not is_shown)
                and delivery.attempts == latest.attempts + (latest.deaths >= ALONE_DEATHS),
                f"{latest} returned as {delivery} after {history.deaths_min} deaths",
            )
        else:
            history.deaths_min = 0
        history.latest, history.due_ms, history.died_at_s = delivery, 0, None

    def _has_seen_all_since(self, since_s: float) -> bool:
        slow_s = trio.current_time() - PROMPT_S
        return self._doubted_at_s < since_s and all(
            began_s > slow_s for began_s in self._pops_began_s.values()
        )

    async def _complete(
        self, connection: Connection, deliveries: list[Delivery], *, must_fail: bool
    ) -> bool:
        """Acknowledge or fail each message. Return False if one was no longer this consumer's."""
        stopped_queues: set[int] = set()
        is_valid = all(self._histories[d.name].latest is d for d in deliveries)
        for delivery in deliveries:
            history, handle = self._histories[delivery.name], delivery.handle
            is_skipped = self._order != "none" and handle.queue_id in stopped_queues
            if not (is_skipped or must_fail or self.random.random() < 0.3):
                await connection.call(delivery.acknowledgement())
                continue
            stopped_queues.add(handle.queue_id)
            delay_ms = 0 if is_skipped else self.random.choice(RETRY_DELAYS_MS)
            change = delivery.change(delay_ms, suspend=is_skipped, retry=not is_skipped or None)
            try:
                await connection.call(change)
            except ResponseError as error:
                if error.code != ResponseCode.NO_MESSAGE:
                    raise
                is_valid = False
            else:
                if history.latest is delivery and not is_skipped:
                    history.due_ms = handle.pop_ms + delay_ms
        return is_valid

    def _excuse(self, deliveries: list[Delivery], died_at_s: float) -> None:
        for delivery in deliveries:
            history = self._histories[delivery.name]
            if history.latest is delivery:
                history.died_at_s = died_at_s
                history.attempts_max -= delivery.deaths < ALONE_DEATHS

    def _check(self, invariant: str, holds: bool, failure: str) -> None:
        self.checked[invariant] += 1
        if not holds:
            self.fail(Violation(f"{invariant}: {failure} (order: {self._order})"))

"""A consumer group with slow handlers, which an operator purges, resets and redeploys.

- W44: Two ordered consumers never handle one key at the same time while each has a lease or a lock.
  A lock covers only its own queue.
- W45: Every message and resent dead letter is finally handled, unless it was purged. A retry from
  before a redeployment blocks no other key, except with order per queue.
- W46: A snapshot restores the group's messages in flight exactly.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from itertools import count
from random import Random
from typing import Any

import trio
from attrs import define, evolve, field, frozen

from chaos.doubles.fault_injection import PowerCut
from chaos.sim.mutants.mutant import Patch
from chaos.sim.nodes.clients import RETRY_DELAY_S, SETTLING_S, Clients, wait_for_level
from chaos.sim.nodes.event_log import Violation
from chaos.sim.nodes.members import Member
from dledger_py.admin.messages.dead_letters import dead_letters, resend_dead_letter
from dledger_py.broker.state.commands.jobs import PurgeMessages
from dledger_py.broker.state.errors import SnapshotRefused
from dledger_py.broker.state.feature_level import HIGHEST
from dledger_py.broker.state.locks import LEASE_MS
from dledger_py.broker.state.snapshot import SnapshotPoint, encode_snapshot, restore_snapshot
from dledger_py.client import Client, ClientError, Consumer, Message, PopConsumer
from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.groups import DeleteGroup
from dledger_py.remoting.commands.job_actions import PurgeQueue
from dledger_py.remoting.commands.resets import ResetOffsets
from dledger_py.remoting.commands.retention_rules import RetentionRule
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire.schema import Request

TOPIC = "Jobs"
GROUP = "sim-redeployed"
QUEUES = 2
KEYS = ("a", "b", "c", "d")
KINDS = {"push": 1, "pop": 1, "ordered_push": 2, "queue": 2, "message_group": 3}
"""The weight of each kind of consumer. The last two are pop consumers with that kind of order."""

INVISIBLE_S = 4.0
HANDLERS = 3
HANDLING_S = (0.05, 0.3, 0.3, 1.0, 2.5)
RETRY_DELAYS_S = (1.0, 1.0, 5.0)
SEND_INTERVAL_S = 0.5
ACTION_INTERVAL_S = 1.5

PARKED = "parked"
"""The key and the value of a message that always fails, and whose retry is due after the run."""
PARKED_S = 3600.0
PARKING_TIMEOUT_S = 15.0
DEPLOYMENT_S = 4.0
ROLLING_DELAY_S = 2.0
DRAIN_TIMEOUT_S = 90.0


@frozen(kw_only=True)
class Claim:
    """The period of group time in which a consumer has a message to itself."""

    start_ms: int
    end_ms: int
    is_lock: bool
    topic: str
    """The topic that stores the message, which may be a retry topic."""


@define(eq=False, kw_only=True)
class RedeployedGroup:
    """The producer, the operator, and one consumer on each client machine."""

    machines: Sequence[Clients]
    members: tuple[str, ...]
    leader: Callable[[], Member | None]
    random: Random
    fail: Callable[[Violation], None]
    actions: Counter[str] = field(factory=Counter)
    """How often each of the operator's actions has succeeded."""
    _kind: str = ""
    _redeployed: trio.Event = field(factory=trio.Event)
    _parked: trio.Event = field(factory=trio.Event)
    _unhandled: set[str] = field(factory=set)
    _running: list[tuple[Message, Claim]] = field(factory=list)
    """The messages that ordered consumers are handling."""
    _resent_offsets: set[int] = field(factory=set)
    _purged_position: int = 0
    _scope: trio.CancelScope = field(factory=trio.CancelScope)
    _producing: trio.CancelScope = field(factory=trio.CancelScope)
    _operating: trio.CancelScope = field(factory=trio.CancelScope)

    async def run(self) -> None:
        with self._scope:
            await self.machines[0].keep_trying(_create_topic, self.members, self.random)
            self._redeploy(self._draw_kind())
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._produce)
                nursery.start_soon(self._operate)
                for clients in self.machines:
                    nursery.start_soon(self._consume, clients)

    async def finish(self) -> None:
        """Deploy each kind once more, the last while a retry waits. **Raises** Violation."""
        self._operating.cancel()
        *earlier_kinds, kind = self.random.sample(list(KINDS), len(KINDS))
        for earlier_kind in earlier_kinds:
            self._redeploy(earlier_kind)
            await trio.sleep(DEPLOYMENT_S)
        if kind not in ("queue", "ordered_push"):  # There, a waiting retry must block its queue.
            with suppress(ClientError), trio.move_on_after(PARKING_TIMEOUT_S):
                async with self.machines[0].connected("parker") as client:
                    await client.send(TOPIC, PARKED, group=PARKED)
                await self._parked.wait()
        self._redeploy(kind)
        await trio.sleep(DEPLOYMENT_S)
        self._producing.cancel()
        deadline_s = trio.current_time() + DRAIN_TIMEOUT_S
        while self._unhandled:
            if trio.current_time() > deadline_s:
                raise Violation(f"W45: {kind} consumers never handled {sorted(self._unhandled)}")
            await trio.sleep(1.0)
        self._scope.cancel()

    def observer(self) -> Patch:
        """Return a patch that notices each purge, including those whose response is lost."""
        apply = PurgeMessages.apply

        # Any: the arguments and the result of the observed method.
        def observed(command: PurgeMessages, tables: Any, position: int) -> Any:
            if command.group == GROUP and position > self._purged_position:
                self._purged_position = position
                self._unhandled.clear()
            return apply(command, tables, position)

        return PurgeMessages, "apply", observed

    def _log(self, text: str) -> None:
        self.machines[0].event_log.add("jobs", text)

    # ---- the application

    async def _produce(self) -> None:
        with self._producing:
            async with self.machines[0].connected("producer") as client:
                for number in count():
                    await trio.sleep(self.random.expovariate(1 / SEND_INTERVAL_S))
                    key = self.random.choice(KEYS)
                    with suppress(ClientError), self._sending(value := f"{key}{number}"):
                        await client.send(TOPIC, value, group=key)

    @contextmanager
    def _sending(self, value: str) -> Iterator[None]:
        """Expect a message to be handled, unless the block that sends it fails."""
        self._unhandled.add(value)
        try:
            yield
        except BaseException:
            self._unhandled.discard(value)
            raise

    async def _consume(self, clients: Clients) -> None:
        """Run one consumer after another. The machines switch separately, so kinds overlap."""
        for number in count():
            kind, redeployed, name = (
                self._kind,
                self._redeployed,
                f"{clients.machine.name}-{number}",
            )
            try:
                async with (
                    clients.connected(name) as client,
                    _open(client, kind) as consumer,
                    trio.open_nursery() as nursery,
                ):
                    for _ in range(HANDLERS):
                        nursery.start_soon(self._handle_all, consumer, kind, name)
                    await redeployed.wait()
                    await trio.sleep(ROLLING_DELAY_S * self.machines.index(clients))
                    consumer.stop()
            except* ClientError as errors:
                self._log(f"{name} failed: {errors.exceptions[0]}")
            except* PowerCut:
                pass  # The run has ended while the consumer was leaving its group.
            await trio.sleep(self.random.uniform(0, RETRY_DELAY_S))

    async def _handle_all(self, consumer: Consumer | PopConsumer, kind: str, name: str) -> None:
        async for message in consumer:
            self._log(f"{name} ({kind}) starts {message.text}")
            if kind not in ("push", "pop") and (claim := self._claim(consumer, message)):
                self._check_alone(message, claim)
            try:
                await trio.sleep(self.random.choice(HANDLING_S))
            finally:
                self._running = [other for other in self._running if other[0] is not message]
            self._log(f"{name} {self._complete(message)} {message.text}")
            self._check_snapshot()

    def _claim(self, consumer: Consumer | PopConsumer, message: Message) -> Claim | None:
        if isinstance(consumer, PopConsumer):
            handle = consumer._in_progress[id(message)].handle
            end_ms, topic = handle.pop_ms + handle.invisible_ms, handle.real_topic(GROUP, TOPIC)
            return Claim(start_ms=handle.pop_ms, end_ms=end_ms, is_lock=False, topic=topic)
        if (leader := self.leader()) is None or leader.broker is None:
            return None
        now_ms = leader.broker.context.now_ms()  # A consumer trusts its lock for half the period.
        end_ms = now_ms + LEASE_MS // 2
        return Claim(start_ms=now_ms, end_ms=end_ms, is_lock=True, topic=message.queue.topic)

    def _check_alone(self, message: Message, claim: Claim) -> None:
        for other, held in self._running:
            if (claim.is_lock or held.is_lock) and claim.topic != held.topic:
                continue
            overlaps = max(claim.start_ms, held.start_ms) < min(claim.end_ms, held.end_ms)
            if other.group == message.group and overlaps:
                text = f"{message.text} ({claim}) runs beside {other.text} ({held})"
                self.fail(Violation(f"W44: {text}"))
        self._running.append((message, claim))

    def _complete(self, message: Message) -> str:
        if message.group == PARKED:
            message.nack(PARKED_S)
            self._parked.set()
            return "parks"
        if (chance := self.random.random()) < 0.2:
            message.nack(self.random.choice(RETRY_DELAYS_S))
            return "fails"
        self._unhandled.discard(message.text)
        if chance < 0.35:
            message.reject()
            return "rejects"
        message.ack()
        return "finishes"

    # ---- the operator

    async def _operate(self) -> None:
        actions = ("redeploy", "redeploy", "resend", "resend", "purge", "reset", "delete")
        with self._operating:
            async with self.machines[1].connected("operator") as client:
                while True:
                    await trio.sleep(self.random.expovariate(1 / ACTION_INTERVAL_S))
                    self._log(action := self.random.choice(actions))
                    try:
                        await self._act(client, action)
                        self.actions[action] += 1
                    except ClientError as error:
                        self._log(f"{action} failed: {error}")
                    self._check_snapshot()

    async def _act(self, client: Client, action: str) -> None:
        match action:
            case "redeploy":
                self._redeploy(self._draw_kind())
            case "resend":
                await self._resend(client)
            case "purge":
                await self._request(PurgeQueue(consumer_group=GROUP, topic=TOPIC))
            case "delete":  # The offsets remain, and the consumers re-create the group.
                await self._request(DeleteGroup(group_name=GROUP, clean_offset=False))
            case "reset":  # This skips nothing, and repeats too little to hide a lost message.
                queue_id = self.random.randrange(QUEUES)
                offset = await client.committed_offset(GROUP, TOPIC, queue_id)
                reset = ResetOffsets(group=GROUP, topic=TOPIC, timestamp=0, queue_id=queue_id)
                await self._request(evolve(reset, offset=offset))

    def _draw_kind(self) -> str:
        return self.random.choices(list(KINDS), list(KINDS.values()))[0]

    def _redeploy(self, kind: str) -> None:
        self._redeployed.set()
        self._kind, self._redeployed = kind, trio.Event()

    async def _resend(self, client: Client) -> None:
        for letter in [letter async for letter in dead_letters(client, GROUP)]:
            if letter.queue_offset not in self._resent_offsets:
                self._resent_offsets.add(letter.queue_offset)
                with self._sending(letter.text):
                    await resend_dead_letter(client, letter, GROUP, None)

    async def _request(self, request: Request[None]) -> None:
        async with self.machines[1].dial(self.random.choice(self.members)) as connection:
            await connection.call(request)

    def _check_snapshot(self) -> None:
        if (leader := self.leader()) is None or leader.broker is None:
            return
        state = leader.broker.context.state
        snapshot = encode_snapshot(state, SnapshotPoint(index=1, term=1, position=0))
        try:
            restored = restore_snapshot(snapshot)[0].pops
        except SnapshotRefused as error:
            self.fail(Violation(f"W46: {error}"))
            return
        for group_queue in state.pops.queues_of_group(GROUP):
            if (copy := restored.get(group_queue)) != (queue := state.pops.get(group_queue)):
                self.fail(Violation(f"W46: a snapshot restores {queue} as {copy}"))


async def _create_topic(connection: Connection) -> None:
    """Create the topic, with a rule that keeps its messages and retries when the log is trimmed."""
    await wait_for_level(HIGHEST, connection)
    rule = RetentionRule(forever=True).attributes()
    await connection.call(
        CreateTopic(
            topic=TOPIC,
            read_queue_nums=QUEUES,
            write_queue_nums=QUEUES,
            perm=6,
            attributes=",".join(f"+{name}={value}" for name, value in rule.items()),
        )
    )
    await trio.sleep(SETTLING_S)


def _open(client: Client, kind: str) -> AbstractAsyncContextManager[Consumer | PopConsumer]:
    if kind in ("push", "ordered_push"):
        ordered = kind != "push"
        return client.consumer(GROUP, TOPIC, concurrency=HANDLERS, from_="first", ordered=ordered)
    return client.pop_consumer(
        GROUP,
        TOPIC,
        concurrency=HANDLERS,
        invisible_s=INVISIBLE_S,
        ordered=kind != "pop",
        order_by="message_group" if kind == "message_group" else "queue",
    )

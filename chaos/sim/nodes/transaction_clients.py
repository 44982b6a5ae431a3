"""A simulated producer that ends several transactions together, and repeats its verdicts.

The producer checks invariant W17: a transaction's message is stored exactly once if a commit
succeeded, never if a rollback succeeded, and at most once otherwise. Some transactions use a topic
that the producer deletes just before the verdicts, so that entries contain declined verdicts.
"""

from collections import Counter
from contextlib import suppress
from random import Random

import trio
from attrs import define, evolve, field

from chaos.sim.nodes.clients import Clients
from chaos.sim.nodes.event_log import Violation
from dledger_py.client import ClientError
from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic
from dledger_py.remoting.commands.transactions import COMMIT, ROLLBACK, EndTransaction
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import TRANSACTION_PREPARED, parse_offset_message_id
from dledger_py.remoting.wire.schema import Request

TOPIC = "SimPayments"
DELETED_TOPIC = "SimDeleted"
GROUP = "sim-payers"
PAUSE_S = 0.5
KEPT_TOPIC = CreateTopic(
    topic=TOPIC, read_queue_nums=1, write_queue_nums=1, perm=6, attributes="+reserve.mode=forever"
)


@define(eq=False)
class TransactionClient:
    """A transactional producer that runs in the same process as `clients`."""

    clients: Clients
    members: tuple[str, ...]
    random: Random
    succeeded: set[tuple[str, int]] = field(factory=set)
    """The (message, verdict) pairs of `TOPIC` that a broker has acknowledged."""
    _count: int = 0
    _open: list[tuple[str, EndTransaction]] = field(factory=list)
    """The messages that will receive another verdict, whether or not they are still pending."""

    async def run(self) -> None:
        await self.clients.keep_trying(self._produce, self.members, self.random)

    async def _produce(self, connection: Connection) -> None:
        await connection.call(KEPT_TOPIC)
        while not self.clients.stopped:
            for _ in range(self.random.randint(1, 4)):
                await self._prepare(connection)
            await self._end_all(connection)
            await trio.sleep(self.random.expovariate(1 / PAUSE_S))

    async def _prepare(self, connection: Connection) -> None:
        self._count += 1
        name, topic = f"T{self._count}", self.random.choice((TOPIC, TOPIC, DELETED_TOPIC))
        properties = {
            props.TRANSACTION_PREPARED: "true",
            props.PRODUCER_GROUP: GROUP,
            props.UNIQ_KEY: name,
        }
        request = SendMessage(
            producer_group=GROUP,
            topic=topic,
            queue_id=0,
            default_topic="TBW102",
            default_topic_queue_nums=1,
            sys_flag=TRANSACTION_PREPARED,
            born_timestamp=0,
            properties=props.encode(properties),
        )
        reply = (await connection.call(request, name.encode())).header
        end = EndTransaction(
            producer_group=GROUP,
            tran_state_table_offset=reply.queue_offset,
            commit_log_offset=parse_offset_message_id(reply.msg_id)[2],
            commit_or_rollback=COMMIT,
            topic=topic,
        )
        self._open.append((name, end))

    async def _end_all(self, connection: Connection) -> None:
        """Send all verdicts together. Half of the messages receive another verdict later."""
        async with trio.open_nursery() as nursery:
            if self.random.random() < 0.5:
                nursery.start_soon(self._succeeds, connection, DeleteTopic(topic=DELETED_TOPIC))
            for name, end in self._open:
                for _ in range(self.random.randint(1, 2)):
                    verdict = self.random.choice((COMMIT, COMMIT, COMMIT, ROLLBACK))
                    request = evolve(end, commit_or_rollback=verdict)
                    nursery.start_soon(self._end, connection, name, request)
        self._open = [half for half in self._open if self.random.random() < 0.5]

    async def _end(self, connection: Connection, name: str, request: EndTransaction) -> None:
        if await self._succeeds(connection, request) and request.topic == TOPIC:
            self.succeeded.add((name, request.commit_or_rollback))
            self.clients.event_log.add(GROUP, f"ended {name}: {request.commit_or_rollback}")

    async def _succeeds(self, connection: Connection, request: Request[None]) -> bool:
        with suppress(ClientError):
            await connection.call(request)
            return True
        return False

    async def check(self) -> None:
        """Read the topic, and raise Violation if it contradicts the acknowledged verdicts."""
        succeeded = sorted(self.succeeded)
        if not succeeded:
            return  # The topic may not exist.
        stored = Counter(message.body.decode() for message in await self.clients.read(TOPIC, 0))
        for name, count in stored.items():
            if count > 1:
                raise Violation(f"W17: transaction {name} was stored {count} times")
        for name, verdict in succeeded:
            if stored[name] != (verdict == COMMIT):
                outcome = "committed but not" if verdict == COMMIT else "rolled back but"
                raise Violation(f"W17: transaction {name} was {outcome} stored")

"""A tenant that fills the shared tables and never lets go.

It pops messages without acknowledging them, locks queues, and leaves transactions open. Nothing
checks its own messages. The run passes only if the other applications still receive all of theirs.
"""

from collections.abc import Awaitable, Callable
from random import Random

import trio
from attrs import define

from chaos.sim.mutants.planted_bug import Patch
from chaos.sim.nodes.clients import Clients
from chaos.sim.nodes.mix import Feature, Mix
from dledger_py.broker.state import locks, pops, transactions
from dledger_py.client import ClientError
from dledger_py.client.transport.connection import Connection
from dledger_py.limits import ReachedLimits
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.locks import LockQueues, QueueLockBody
from dledger_py.remoting.commands.pop import FROM_FIRST, PopMessage
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.statistics import MessageQueue
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire import properties as props

NAME = "Greedy"
"""The name of the tenant's topic, consumer group and producer group."""

LIMIT = 240
"""The size of each table. Its reserve is enough for the other applications."""

QUEUES = 2 * LIMIT
BURST = 20
INTERVAL_S = 10.0  # This is short enough to keep the locks.
HOUR_MS = 3_600_000


def patches_of(mix: Mix, exercised: set[Feature]) -> list[Patch]:
    """Return patches that lower the limits, and notice when the tenant's pops are refused."""
    record = ReachedLimits.record

    def observed(limits: ReachedLimits, limit: str, owner: str) -> None:
        if (limit, owner) == ("pops_in_flight", f"group {NAME}"):
            exercised.add(Feature.GREEDY_TENANT)
        record(limits, limit, owner)

    if Feature.GREEDY_TENANT not in mix:
        return []
    return [
        (pops, "CHECKPOINTS_MAX", LIMIT),
        (locks, "LOCKS_MAX", LIMIT),
        (transactions, "HALF_MESSAGES_MAX", LIMIT),
        (ReachedLimits, "record", observed),
    ]


@define(eq=False, kw_only=True)
class GreedyTenant:
    """Sends its requests to any member, from the process of `clients`."""

    clients: Clients
    members: tuple[str, ...]
    random: Random

    async def run(self) -> None:
        """Take whatever has become free, until cancelled."""
        while True:
            await self.clients.keep_trying(self._take_all, self.members, self.random)
            await trio.sleep(INTERVAL_S)

    async def _take_all(self, connection: Connection) -> None:
        await connection.call(
            CreateTopic(topic=NAME, read_queue_nums=QUEUES, write_queue_nums=QUEUES, perm=6)
        )
        queues = tuple(
            MessageQueue(topic=NAME, broker_name="broker-a", queue_id=queue_id)
            for queue_id in range(QUEUES)
        )
        body = QueueLockBody(client_id=NAME, consumer_group=NAME, mq_set=queues)
        await connection.call(LockQueues(), encode_body(body))
        for take in (self._pop, self._begin_transaction):
            refusals: list[ClientError] = []
            while not refusals:
                async with trio.open_nursery() as nursery:
                    for _ in range(BURST):
                        nursery.start_soon(_attempt, take, connection, refusals)

    async def _pop(self, connection: Connection) -> None:
        await connection.call(SendMessage(producer_group=NAME, topic=NAME, queue_id=0), b"job")
        await connection.call(
            PopMessage(
                consumer_group=NAME,
                topic=NAME,
                queue_id=0,
                max_msg_nums=1,
                invisible_time=HOUR_MS,
                poll_time=0,
                init_mode=FROM_FIRST,
            )
        )

    async def _begin_transaction(self, connection: Connection) -> None:
        half = props.encode({props.TRANSACTION_PREPARED: "true", props.PRODUCER_GROUP: NAME})
        await connection.call(
            SendMessage(producer_group=NAME, topic=NAME, queue_id=0, properties=half), b"half"
        )


async def _attempt(
    take: Callable[[Connection], Awaitable[None]], connection: Connection, errors: list[ClientError]
) -> None:
    try:
        await take(connection)
    except ClientError as error:
        errors.append(error)

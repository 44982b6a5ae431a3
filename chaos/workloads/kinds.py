"""Our client sends and consumes the plain, ordered, delayed and transactional Java workloads.

It performs the commands of the remoting program, so the same checks apply to it.
"""

from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from typing import Any, Final

import trio
from attrs import define, field

from chaos.apache.driver import CallFailed, Json
from chaos.apache.kinds import ORDERED_KINDS, KindWorkload, ProxiedCluster, decision_of
from chaos.checkers.kinds import KindStream
from chaos.recorder import Recorder
from dledger_py.client import Client, ClientError, Message, TransactionState, connect

PRODUCER_GROUP: Final = "ours"


@define(eq=False)
class _Program:
    client: Client
    consumers: trio.Nursery
    callbacks: dict[str, Callable[[Json], str]] = field(factory=dict)

    async def call(self, op: str, **arguments: Any) -> Any:
        try:
            match op:
                case "open":
                    await self.consumers.start(self._consume, arguments)
                case "recall":
                    await self.client.recall(arguments["handle"])
                case "send" if "half" in arguments:
                    await self._transact(arguments["topic"], arguments["key"])
                case "send":
                    return await self._send(arguments)
                case _:
                    raise ValueError(f"our client does not perform the command {op!r}")
        except ClientError as error:
            raise CallFailed(f"{op}: {error}") from error
        return None

    async def _send(self, command: Json) -> Json:
        key, due_s = command["key"], command.get("due_s")
        delay = None if due_s is None else datetime.fromtimestamp(due_s, UTC)
        receipt = await self.client.send(
            command["topic"], key, keys=[key], group=command.get("group"), delay=delay
        )
        return {"handle": receipt.recall_handle}

    async def _transact(self, topic: str, key: str) -> None:
        """Unlike Java, our client cannot leave a transaction to a check on purpose."""
        async with self.client.transaction(topic, key, keys=[key]) as transaction:
            if decision_of(key) == "ROLLBACK":
                transaction.roll_back()

    async def _consume(self, command: Json, task_status: trio.TaskStatus[None]) -> None:
        async with self.client.consumer(
            command["group"], command["topic"], from_="first", ordered=command["kind"] == "orderly"
        ) as messages:
            task_status.started()
            async for message in messages:
                async with message.ack_on_success():
                    line = {"key": message.keys[0], "body": message.body.decode()}
                    self.callbacks[command["client"]](line)


async def _check(message: Message) -> TransactionState:
    return TransactionState[decision_of(message.keys[0])]


@asynccontextmanager
async def open_our_clients(
    cluster: ProxiedCluster, recorder: Recorder, kinds: Collection[str]
) -> AsyncIterator[list[KindWorkload]]:
    """Create the topics, and start the consumers. `java_load` runs the workloads."""
    async with (
        connect(cluster.namesrv_address, producer_group=PRODUCER_GROUP, check=_check) as client,
        trio.open_nursery() as consumers,
    ):
        program = _Program(client, consumers)
        workloads = [
            KindWorkload(
                cluster=cluster,
                driver=program,
                recorder=recorder,
                protocol="remoting",
                kind=kind,
                stream=KindStream(client=f"ours-{kind}", ordered=kind in ORDERED_KINDS),
                long_delays_until_s=0,
            )
            for kind in kinds
        ]
        for workload in workloads:
            await workload.create()
            await workload.open_consumer()
        yield workloads
        consumers.cancel_scope.cancel()

"""Drives the clients of one check as an application would."""

import math
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import trio
from attrs import Factory, define

from chaos.apache.driver import CallFailed, Driver, Json
from grpc_clients.deliveries import Deliveries
from tests.polling import wait_until

INVISIBLE_S = 10
"""The shortest invisible time that a proxy allows."""

POLL_S = 0.1
LITE_TOPICS = ("g0", "g1", "g2")
"""The default subscriptions of a lite consumer, which are named like the message groups."""


@define
class Barrier:
    """A barrier at which each check waits until the run opens it."""

    arrived: set[str] = Factory(set)
    opened: trio.Event = Factory(trio.Event)

    async def wait(self, name: str) -> None:
        self.arrived.add(name)
        await self.opened.wait()


@define
class Schedule:
    """The synchronisation points of the checks that run in parallel."""

    killed: bool
    start: Barrier = Factory(Barrier)
    halfway: Barrier = Factory(Barrier)
    """Opens at the first kill, before a new leader is elected."""
    kills_done: trio.Event = Factory(trio.Event)


@define(kw_only=True)
class Application:
    name: str
    """The name of the application's topic and of its consumer group."""
    driver: Driver
    login: Json
    """The connection arguments: `endpoints`, plus `user` and `secret` with access control."""
    schedule: Schedule
    opening: trio.Lock
    """Limits concurrent client starts, which would exceed their request timeout on a small machine.
    """
    is_lite: bool
    """Whether the topic has the type LITE. If so, the consumers are lite consumers, and each
    message is sent to a lite topic instead of a message group.
    """
    broker_groups: int
    deliveries: Deliveries
    problems: list[str] = Factory(list)
    failed_calls: list[str] = Factory(list)
    sent_at_s: list[float] = Factory(list)
    clients: list[str] = Factory(list)

    async def open(
        self,
        client: str,
        callback: Callable[[Json], str] | None = None,
        lite_topics: Sequence[str] = LITE_TOPICS,
        **changes: Any,
    ) -> None:
        """Open a client.

        `client` is `producer`, `simple` or `push`. It can be any name if `kind` is one of those.
        """
        self.driver.callbacks[f"{self.name}/{client}"] = callback or partial(
            self.consume, by=client
        )
        defaults = {
            "kind": client,
            "topic": self.name,
            "group": self.name,
            "tags": "*",
            **self.login,
        }
        arguments = defaults | changes
        subscribes = self.is_lite and arguments["kind"] != "producer" and "group" not in changes
        if subscribes:
            arguments["kind"] = f"lite-{arguments['kind']}"
        async with self.opening:
            await self.call_once("open", client, **arguments)
        self.clients.append(client)
        for name in lite_topics if subscribes else ():
            await self.call_once("subscribe", client, lite_topic=name)

    async def close(self) -> None:
        """Close the clients together, because Go's push consumer waits for its long poll."""
        async with trio.open_nursery() as nursery:
            for client in self.clients:
                nursery.start_soon(self.call_once, "close", client)

    async def start(self) -> None:
        await self.schedule.start.wait(self.name)

    async def halfway(self) -> None:
        if self.schedule.killed:
            await self.schedule.halfway.wait(self.name)

    async def call_once(self, op: str, client: str, **arguments: Any) -> Any:
        return await self.driver.call(op, client=f"{self.name}/{client}", **arguments)

    async def call(self, op: str, client: str, **arguments: Any) -> Any:
        """Make a call. Retry it if this run kills leaders; otherwise it must not fail."""
        while True:
            try:
                return await self.call_once(op, client, **arguments)
            except CallFailed as error:
                self.tolerate(error)
            await trio.sleep(POLL_S)

    def message(self, key: str, **changes: Any) -> Json:
        defaults = {"body": f"body of {key} 消息", "tag": "a", "note": f"é {key}", "group": ""}
        message = {"topic": self.name, "key": key, **defaults, **changes}
        if self.is_lite:
            message |= {"lite_topic": message["group"] or LITE_TOPICS[0], "group": ""}
        return message

    async def send(self, key: str, *, expected: bool = True, **changes: Any) -> Json:
        message = self.message(key, **changes)
        receipt = await self.call("send", "producer", **message)
        self.sent_at_s.append(time.time())
        if expected:
            self.deliveries.expected[key] = message | receipt
        return receipt

    def consume(self, message: Json, by: str = "push") -> str:
        self.deliveries.consumed.append(message | {"at_s": time.time(), "by": by})
        return "SUCCESS"

    async def receive(self, invisible_s: int, client: str = "simple") -> list[Json]:
        return await self.call("receive", client, invisible_s=invisible_s)

    async def receive_and_ack(self, invisible_s: int = INVISIBLE_S, client: str = "simple") -> None:
        for message in await self.receive(invisible_s, client):
            self.consume(message, client)
            try:
                await self.call_once("ack", client, message_id=message["message_id"])
            except CallFailed as error:
                self.tolerate(error)

    async def drain(self, until_s: float = 0) -> None:
        """Receive all expected messages, and continue until `until_s` to detect any others."""
        while self.deliveries.missing() or time.time() < until_s:
            await self.receive_and_ack()

    async def wait_consumed(self) -> None:
        await wait_until(lambda: not self.deliveries.missing(), timeout_s=math.inf)

    def expect(self, what: str, found: Any, wanted: Any) -> None:
        if found != wanted:
            self.problems.append(f"{what}: {found}, not {wanted}")

    def tolerate(self, error: CallFailed) -> None:
        if not self.schedule.killed:
            raise error
        self.failed_calls.append(str(error))

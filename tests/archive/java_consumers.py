"""Runs Apache's Java push consumers, over remoting and over gRPC, and collects what they receive.

    async with open_java_consumers(folder, namesrv=..., grpc=...) as java:
        consumer = await java.start("grpc", "billing", "Orders")
        await consumer.wait_for({b"order 1"})
        await consumer.stop()

The consumers have default settings, so a new group starts from the last offset. They accept every
message, and keep running until they are stopped. The remoting program commits every 0.5 s.
"""

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Literal
from zlib import crc32

from attrs import define, field

from bench.peers.maven import fetch_jars
from chaos.apache.driver import Driver, open_driver
from tests.migration.apache import servers
from tests.migration.apache.application import (
    WAIT_TIMEOUT_S,
    Application,
    Json,
    open_application,
    wait_until_empty,
)
from toolchain.children import run_tool

REMOTING_VERSION = "5.5.0"
GRPC_VERSION = "5.2.2"
GSON = "com.google.code.gson:gson:2.11.0"
GRPC_DRIVER = (
    Path(__file__).parents[1] / "interop/grpc_clients/java/src/main/java/interop/Driver.java"
)

Protocol = Literal["remoting", "grpc"]
PROTOCOLS: tuple[Protocol, ...] = ("remoting", "grpc")


@define(eq=False)
class JavaConsumers:
    """One JVM for each protocol. Only one task may use this object at a time."""

    remoting: Application
    grpc: Driver
    grpc_address: str
    _started: int = 0

    async def start(self, protocol: Protocol, group: str, topic: str) -> JavaConsumer:
        """Start a push consumer. A group can have one running remoting consumer."""
        self._started += 1
        consumer = JavaConsumer(self, protocol, group, f"consumer-{self._started}")
        if protocol == "remoting":
            consumer.read_count = len(await self.remoting.call("received", start=0))
            await self.remoting.call("subscribe", group=group, topic=topic, tags="*", mode="push")
        else:
            self.grpc.callbacks[consumer.name] = consumer.accept
            await self.grpc.call(
                "open", client=consumer.name, kind="push", endpoints=self.grpc_address,
                group=group, topic=topic, tags="*",
            )  # fmt: skip
        return consumer


@define(eq=False)
class JavaConsumer:
    """A push consumer. Messages are identified by their bodies, which must be UTF-8."""

    java: JavaConsumers
    protocol: Protocol
    group: str
    name: str
    read_count: int = 0
    _checksums: list[int] = field(factory=list)

    def accept(self, message: Json) -> str:
        self._checksums.append(crc32(message["body"].encode()))
        return "SUCCESS"

    async def received(self, bodies: Collection[bytes]) -> list[bytes]:
        """Return the deliveries of these bodies so far, in order and with repeats."""
        if self.protocol == "remoting":
            batches = await self.java.remoting.call("received", start=self.read_count)
            self.read_count += len(batches)
            for batch in batches:
                if batch["group"] == self.group:
                    self._checksums += (found["body_crc32"] for found in batch["messages"])
        known = {crc32(body): body for body in bodies}
        return [known[checksum] for checksum in self._checksums if checksum in known]

    async def wait_for(self, bodies: Collection[bytes]) -> None:
        """Wait until all of these bodies have arrived. The failure lists the missing ones."""

        async def missing() -> list[str]:
            return [body.decode()[:40] for body in set(bodies) - set(await self.received(bodies))]

        await wait_until_empty(missing)

    async def stop(self) -> None:
        """Shut the consumer down gracefully."""
        if self.protocol == "remoting":
            await self.java.remoting.call("unsubscribe", group=self.group)
        else:
            await self.java.grpc.call("close", client=self.name)


@asynccontextmanager
async def open_java_consumers(
    folder: Path, *, namesrv: str, grpc: str
) -> AsyncIterator[JavaConsumers]:
    """Build and start both programs. They write their logs to `folder`."""
    jars = servers.CACHE / f"grpc-driver-{GRPC_VERSION}"
    library = f"org.apache.rocketmq:rocketmq-client-java:{GRPC_VERSION}"
    await fetch_jars([library, GSON], jars, system="rocketmq-client-java")
    classes = folder / "classes"
    compiler = ["javac", "-J-XX:TieredStopAtLevel=1", "-proc:none", "-cp", f"{jars}/*"]
    await run_tool([*compiler, "-d", str(classes), str(GRPC_DRIVER)], timeout_s=WAIT_TIMEOUT_S)
    command = ["java", *servers.JVM_OPTIONS, f"-Duser.home={folder / 'grpc'}"]
    command += ["-cp", f"{jars}/*:{classes}", "interop.Driver"]
    async with (
        open_application(REMOTING_VERSION, folder / "remoting") as remoting,
        open_driver(command, folder / "grpc") as driver,
    ):
        await remoting.call("connect", namesrv=namesrv)
        yield JavaConsumers(remoting, driver, grpc)

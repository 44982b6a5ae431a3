"""Controls Apache's Java client, which runs in `Application.java`."""

import base64
import hashlib
import json
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import trio
from attrs import define

from tests.migration.apache import servers
from tests.polling import wait_until
from toolchain.children import run_tool

SOURCE = Path(__file__).with_name("Application.java")
TIMEOUT_MS = 30_000
WAIT_TIMEOUT_S = 120.0
POLL_INTERVAL_S = 0.3

Json = dict[str, Any]


class JavaError(Exception):
    """The Java client threw an exception."""


@define(eq=False)
class Application:
    """A producer and any number of consumers. Only one task may use it at a time."""

    process: trio.Process
    broker_name: str = ""
    address: str = ""

    async def connect(self, namesrv: str, broker_name: str, address: str) -> None:
        self.broker_name, self.address = broker_name, address
        await self.call("connect", namesrv=namesrv)

    async def call(self, method: str, **arguments: object) -> Any:
        """Call a public method of `Application.java`."""
        line = bytearray()
        with trio.fail_after(WAIT_TIMEOUT_S):
            request = json.dumps({"method": method, **arguments})
            await self.process.stdin.send_all(request.encode() + b"\n")
            while not line.endswith(b"\n"):
                data = await self.process.stdout.receive_some()
                assert data, "the Java client has exited"
                line += data
        response = json.loads(line)
        if "error" in response:
            raise JavaError(f"{request[:300]}\n{response['error']}")
        return response.get("result")

    async def api(self, name: str, *arguments: object) -> Any:
        """Call a method of `MQClientAPIImpl`. Pass None for a callback, and a message's handle."""
        return await self.call("api", name=name, arguments=arguments)

    async def request(self, name: str, *arguments: object) -> Any:
        """Call a method that takes the broker's address first and a timeout last."""
        return await self.api(name, self.address, *arguments, TIMEOUT_MS)

    def queue(self, topic: str, queue: int) -> Json:
        return {"topic": topic, "brokerName": self.broker_name, "queueId": queue}

    async def send(self, *messages: Json, queue: int = 0) -> Json:
        """Send one message, or several as a batch."""
        target = self.queue(messages[0]["topic"], queue)
        result = await self.call("send", messages=messages, queue=target)
        assert result["sendStatus"] == "SEND_OK", result
        return result

    async def read(self, topic: str, queue: int = 0) -> Json:
        """Return a queue's `min` and `max` offsets and all its `messages`."""
        offset, messages = 0, []
        while True:
            result = await self.call("pull", queue=self.queue(topic, queue), offset=offset)
            messages += result["messages"]
            assert result["next"] > offset or result["next"] >= result["max"], (topic, result)
            if (offset := result["next"]) >= result["max"]:
                return {"min": result["min"], "max": result["max"], "messages": messages}

    async def commit(self, group: str, topic: str, queue: int, offset: int) -> None:
        header = {"consumerGroup": group, "topic": topic, "queueId": queue, "commitOffset": offset}
        await self.request("updateConsumerOffset", header)

    async def committed(self, group: str, topic: str, queue: int) -> int:
        header = {"consumerGroup": group, "topic": topic, "queueId": queue}
        return await self.request("queryConsumerOffset", header)

    async def pop(
        self, group: str, topic: str, *, count: int, invisible_ms: int, ordered: bool = False
    ) -> list[Json]:
        header = {
            "consumerGroup": group, "topic": topic, "queueId": -1, "maxMsgNums": count,
            "invisibleTime": invisible_ms, "initMode": 0, "expType": "TAG", "exp": "*",
            "order": ordered, "bornTime": now_ms(),
        }  # fmt: skip
        arguments = (self.broker_name, self.address, header, TIMEOUT_MS, None)
        return await self.api("popMessageAsync", *arguments)

    async def acknowledge(self, group: str, popped: Json) -> None:
        header = _receipt(group, popped)
        result = await self.api("ackMessageAsync", self.address, TIMEOUT_MS, None, header)
        assert result["status"] == "OK", result

    async def change_invisible_time(self, group: str, popped: Json, invisible_ms: int) -> None:
        header = _receipt(group, popped) | {"invisibleTime": invisible_ms}
        arguments = (self.broker_name, self.address, header, TIMEOUT_MS, None)
        result = await self.api("changeInvisibleTimeAsync", *arguments)
        assert result["status"] == "OK", result


def _receipt(group: str, popped: Json) -> Json:
    """Return the header that identifies a popped message, as `ExtraInfoUtil` derives it."""
    receipt = popped["properties"]["POP_CK"]
    _, _, _, _, retry, _, queue, offset = receipt.split(" ")
    topic = popped["topic"]
    topics = {"0": topic, "1": f"%RETRY%{group}_{topic}", "2": f"%RETRY%{group}+{topic}"}
    return {
        "consumerGroup": group, "topic": topics[retry], "queueId": int(queue),
        "offset": int(offset), "extraInfo": receipt,
    }  # fmt: skip


def message(topic: str, label: str, body: bytes = b"", flag: int = 0, **properties: object) -> Json:
    """Build a message. The label identifies it in a test, and is also its first key."""
    properties = {"label": label, "KEYS": label, **properties}
    return {
        "topic": topic,
        "body": base64.b64encode(body or label.encode()).decode(),
        "flag": flag,
        "properties": {key: str(value) for key, value in properties.items()},
    }


def label_of(described: Json) -> str:
    return described["properties"]["label"]


def now_ms() -> int:
    return time.time_ns() // 1_000_000


async def eventually(attempt: Callable[[], Awaitable[Any]], what: str) -> Any:
    """Repeat an attempt until it returns a true value and the Java client does not throw."""
    return await wait_until(
        attempt, what, timeout_s=WAIT_TIMEOUT_S, interval_s=POLL_INTERVAL_S, retry_on=JavaError
    )


async def wait_until_empty(outstanding: Callable[[], Awaitable[list[str]]]) -> None:
    """Poll a list of the things that have yet to happen."""

    async def is_empty() -> bool:
        items = await outstanding()
        assert not items, ", ".join(sorted(items))
        return True

    await wait_until(
        is_empty, timeout_s=WAIT_TIMEOUT_S, interval_s=POLL_INTERVAL_S, retry_on=AssertionError
    )


@asynccontextmanager
async def open_application(version: str, folder: Path) -> AsyncIterator[Application]:
    """Start the client of one release. It writes its logs to `folder`."""
    jars = await servers.fetch(version)
    classes = await _compile(jars, version)
    await trio.Path(folder).mkdir(parents=True, exist_ok=True)
    command = ["java", *servers.JVM_OPTIONS, f"-Duser.home={folder}"]
    command += ["-cp", f"{jars}/*:{classes}", "Application"]
    with (folder / "application.out").open("ab") as log:
        process = await trio.lowlevel.open_process(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log
        )
    try:
        yield Application(process)
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()
            await process.stdio.aclose()


async def _compile(jars: Path, version: str) -> Path:
    digest = hashlib.sha256(SOURCE.read_bytes()).hexdigest()[:12]
    classes = servers.CACHE / f"migration-application-{version}-{digest}"
    if not classes.exists():
        with tempfile.TemporaryDirectory(dir=servers.CACHE) as scratch:
            command = ["javac", "-J-XX:TieredStopAtLevel=1", "-proc:none", "-cp", f"{jars}/*"]
            command += ["-d", f"{scratch}/classes", str(SOURCE)]
            await run_tool(command, timeout_s=WAIT_TIMEOUT_S)
            with suppress(OSError):  # Another test may have compiled the same source meanwhile.
                await trio.Path(scratch, "classes").rename(classes)
    return classes

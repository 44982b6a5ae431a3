"""Controls a program that calls one client library on command and makes no decisions itself.

Both directions carry one JSON object per line, and commands run in parallel.

- A command is `{"id", "op", arguments …}`. The program responds with `{"id", "result"}` or
  `{"id", "error"}`.
- A callback from the program is `{"callback", "client", "message"}`. The driver responds with
  `{"callback", "answer"}`.

A callback is a call to a push consumer's listener or a producer's transaction checker.
"""

import json
import os
import subprocess
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import trio
from attrs import Factory, define

Json = dict[str, Any]


class CallFailed(Exception):
    """The client library raised an error."""


class ProgramEnded(Exception):
    """The program exited unexpectedly."""


@define
class Driver:
    """A running program."""

    process: trio.Process
    home: Path
    callbacks: dict[str, Callable[[Json], str]] = Factory(dict)
    """The callbacks, keyed by client name."""
    _replies: list[trio.MemorySendChannel[Json]] = Factory(list)
    _writing: trio.Lock = Factory(trio.Lock)

    async def call(self, op: str, **arguments: Any) -> Any:
        sender, receiver = trio.open_memory_channel[Json](1)
        self._replies.append(sender)
        try:
            await self._write({"id": len(self._replies) - 1, "op": op, **arguments})
            reply = await receiver.receive()
        except trio.EndOfChannel, trio.BrokenResourceError:
            raise ProgramEnded(f"the program ended with {await self.process.wait()}") from None
        if "error" in reply:
            raise CallFailed(f"{op}: {' '.join(reply['error'].split())}")
        return reply.get("result")

    def logs(self) -> str:
        """Return the log output of the Python library."""
        return "".join(log.read_text() for log in self.home.glob("logs/rocketmq_python/*.log"))

    async def read(self, nursery: trio.Nursery) -> None:
        assert self.process.stdout is not None
        rest = b""
        async for chunk in self.process.stdout:
            *lines, rest = (rest + chunk).split(b"\n")
            for line in (json.loads(raw_line) for raw_line in lines if raw_line.startswith(b'{"')):
                if "callback" in line:
                    answer = self.callbacks[line["client"]](line["message"])
                    nursery.start_soon(self._answer, line["callback"], answer)
                else:
                    self._replies[line["id"]].send_nowait(line)
        for sender in self._replies:
            sender.close()

    async def _answer(self, callback: int, answer: str) -> None:
        with suppress(trio.BrokenResourceError):
            await self._write({"callback": callback, "answer": answer})

    async def _write(self, line: Json) -> None:
        assert self.process.stdin is not None
        async with self._writing:
            with trio.move_on_after(10, shield=True):  # A partial line would corrupt the next.
                await self.process.stdin.send_all(json.dumps(line).encode() + b"\n")


@asynccontextmanager
async def open_driver(command: Sequence[str], folder: Path) -> AsyncIterator[Driver]:
    """Start a program with `folder` as its home directory, where the libraries write their logs."""
    await trio.Path(folder).mkdir(parents=True)
    with (folder / "stderr.log").open("wb") as errors:
        process = await trio.lowlevel.open_process(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=errors,
            env={"PATH": os.environ["PATH"], "HOME": str(folder)},
        )
    assert process.stdin is not None
    assert process.stdout is not None
    driver = Driver(process, folder)
    try:
        async with process.stdin, process.stdout, trio.open_nursery() as nursery:
            nursery.start_soon(driver.read, nursery)
            yield driver
            nursery.cancel_scope.cancel()
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()

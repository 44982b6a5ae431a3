"""Checks the features of a client other than plain sending and consuming, one at a time.

Each check runs the client's program in the role `check`. The program tests one feature against the
cluster and verifies the result itself. When it prints `halfway`, the driver either kills the leader
or lets the program continue undisturbed.
"""

import subprocess
import time
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path

import grants
import trio
from attrs import define, field
from programs import Program
from scenario import END_TIMEOUT_S, Result, Running, ScenarioFailed
from security import OPEN, Access

from dledger_py.admin import groups
from dledger_py.admin.messages.lookups import Trace, trace
from dledger_py.client.errors import ClientError
from dledger_py.cluster.errors import ClusterError

EVERY_SECOND = {"type": "CUSTOMIZED", "customizedRetryPolicy": {"next": [1000]}}

TRACES_TIMEOUT_S = 30.0
"""How long to wait for trace records, which clients send from background threads."""


@define
class Check:
    """Tests one feature of one client. `disturb` is called when the program is halfway through."""

    program: Program
    name: str
    namesrv: str
    broker: str
    """The host:port of a member that is not killed."""
    folder: Path
    limit_s: int
    access: Access = OPEN
    disturb: Callable[[], Awaitable[object]] | None = None
    errors: list[str] = field(factory=list)
    _traced: dict[str, str] = field(factory=dict)
    """The ids of the traced messages, by key."""
    _kept: dict[str, str] = field(factory=dict)
    """The traced messages whose records were complete before the leader was killed."""
    _halfway: trio.Event = field(factory=trio.Event)
    _consumed: trio.Event = field(factory=trio.Event)

    @property
    def scenario(self) -> str:
        return f"{self.name}, killed" if self.disturb is not None else self.name

    @property
    def topic(self) -> str:
        return f"{self.program.name}-{self.name}{'-killed' if self.disturb else ''}"

    async def run(self) -> Result:
        started_at = time.monotonic()
        try:
            await self._play()
        except* (ScenarioFailed, ClusterError, ClientError) as group:
            self.errors += map(str, group.exceptions)
        return Result(
            client=self.program.name,
            scenario=self.scenario,
            history=None,
            duration_s=time.monotonic() - started_at,
            problems=tuple(self.errors),
        )

    async def _play(self) -> None:
        for name in (
            self.topic,
            *(
                f"{namespace}%{self.topic}"
                for namespace in grants.NAMESPACES
                if self.name == "namespace"
            ),
        ):
            await self.access.admin(self.namesrv).update_topic(
                name, cluster="DefaultCluster", read_queues=4, write_queues=4
            )
        if self.name == "retry-policy":
            changes = {"group_retry_policy": EVERY_SECOND}
            await groups.update(
                self.access.admin(self.namesrv),
                f"{self.topic}-retry-policy",
                changes,
                cluster="DefaultCluster",
            )
        self.folder.mkdir(parents=True)
        command = [*self.program.command(self.folder), "check"]
        for name, value in {
            "check": self.name,
            "namesrv": self.namesrv,
            "topic": self.topic,
            "broker": self.broker,
            "failover": str(self.disturb is not None).lower(),
            "deadline-s": self.limit_s,
            "log": self.folder / "client.log",
        }.items():
            command += [f"--{name}", str(value)]
        granted = grants.grants_for_check(self.program.name, self.name, self.topic)
        env = await self.access.admit(self.topic, granted)
        with (self.folder / "stderr.log").open("wb") as stderr:
            process = await trio.lowlevel.open_process(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr, env=env
            )
        running = Running(f"{self.program.name} {self.scenario}", process, self.folder, self._hear)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(running.listen)
                nursery.start_soon(self._check_traces, running)
                if self.disturb is not None:
                    nursery.start_soon(self._disturb, running)
                try:
                    await running.wait_end(self.limit_s + END_TIMEOUT_S)
                finally:
                    nursery.cancel_scope.cancel()
        finally:
            process.kill()
            with trio.CancelScope(shield=True):
                await process.wait()
        if self.disturb is not None and not self._halfway.is_set():
            raise ScenarioFailed(f"{running.name}: it ended before the leader was killed")
        if self._traced and not self._consumed.is_set():
            raise ScenarioFailed(f"{running.name}: it ended before its traces were checked")

    async def _check_traces(self, running: Running) -> None:
        """Check the traces before the program exits, because it would drop unsent records."""
        await self._consumed.wait()
        await self._wait_traces()
        assert running.process.stdin is not None
        await running.process.stdin.send_all(b"\n")

    async def _wait_traces(self) -> None:
        """Wait for the records of the traced messages.

        Clients try only once to send a record, so records may be lost when the leader is killed. In
        that case, only the records from before the kill and those of the last message are required.
        """
        wanted = self._traced
        if self.disturb is not None and self._halfway.is_set():
            wanted = self._kept
            if self.program.client.tracer_follows:
                last = list(self._traced)[-1]
                wanted = wanted | {last: self._traced[last]}
        await self._wait_traced(wanted)

    async def _wait_traced(self, wanted: Mapping[str, str]) -> None:
        """Wait until the traces show that each of these messages was sent and consumed."""
        for key, msg_id in wanted.items():
            found: object = None
            with trio.move_on_after(TRACES_TIMEOUT_S) as waiting:
                while True:
                    try:
                        found = message_trace = await trace(self.access.admin(self.namesrv), msg_id)
                    except ClientError as error:
                        found = error  # The new leader is not known yet.
                    else:
                        if _is_complete(message_trace):
                            break
                    await trio.sleep(0.5)
            if waiting.cancelled_caught:
                raise ScenarioFailed(f"{self.program.name}: the trace of {key} is {found}")

    async def _disturb(self, running: Running) -> None:
        await self._halfway.wait()
        assert self.disturb is not None
        if self._traced:
            kept = dict(self._traced)
            await self._wait_traced(kept)
            self._kept = kept
        await self.disturb()
        assert running.process.stdin is not None
        await running.process.stdin.send_all(b"\n")

    def _hear(self, line: dict[str, object]) -> None:
        match line:
            case {"event": "halfway"}:
                self._halfway.set()
            case {"event": "all-consumed"}:
                self._consumed.set()
            case {"event": "traced", "key": str(key), "id": str(msg_id)}:
                self._traced[key] = msg_id
            case {"event": "error", "error": error}:
                self.errors.append(str(error))
            case _:
                pass


def _is_complete(found: Trace) -> bool:
    """Check whether the trace is readable and shows a successful send and consumption."""
    sent, consumed = found.sent, found.consumed
    good = bool(sent and consumed) and sent[0].success and consumed[0].success
    return bool(good) and not found.unreadable

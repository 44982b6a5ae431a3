"""What the work queue loads share: a cluster, a fast way to fill it, and the report."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

import trio
from attrs import define, field, frozen

from bench.errors import LoadFailed
from bench.load import FIRST_OPAQUE, Template, send_all
from dledger_py.cluster.local import LocalCluster
from dledger_py.remoting.commands.operations import GetFeatureLevel
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire import properties as props

TIMEOUT_S: Final = 120.0
"""The limit for every wait. It is far above the goals, so that a slow result is still reported."""

POLL_INTERVAL_S: Final = 0.1

NUMBER: Final = str(FIRST_OPAQUE)
"""The placeholder that a template replaces with `FIRST_OPAQUE` plus the number of the message."""


@define
class Report:
    """Prints results, and remembers the goals that were missed."""

    missed: list[str] = field(factory=list)

    def title(self, text: str) -> None:
        print(f"\n{text}", flush=True)

    def figure(self, name: str, value: str) -> None:
        """Print a result that has no goal."""
        print(f"  {name:<34} {value}", flush=True)

    def goal(self, name: str, value: str, *, goal: str, is_met: bool) -> None:
        """Print a result beside its goal."""
        self.figure(name, f"{value:<38} {'met' if is_met else 'MISSED':<6} (goal: {goal})")
        if not is_met:
            self.missed.append(name)


@frozen(kw_only=True)
class Bench:
    """A running cluster, and the report of one load."""

    cluster: LocalCluster
    scale: float
    report: Report = field(factory=Report)

    def scaled(self, count: int) -> int:
        return max(1, round(count * self.scale))

    async def leader(self) -> str:
        """Wait for a leader, and return its address."""
        return self.cluster.members[await self.cluster.wait_leader(timeout_s=TIMEOUT_S)].address

    async def create_topic(self, topic: str, *, queues: int, attributes: str = "") -> None:
        """Wait until the new broker group has raised its feature level, and create a topic."""
        admin, leader = self.cluster.admin(), await self.leader()
        with trio.fail_after(TIMEOUT_S):
            while True:
                levels = (await admin.ask(leader, GetFeatureLevel())).header
                if levels.level == levels.highest:
                    break
                await trio.sleep(POLL_INTERVAL_S)
        request = CreateTopic(
            topic=topic,
            read_queue_nums=queues,
            write_queue_nums=queues,
            perm=6,
            attributes=attributes,
        )
        await admin.ask(leader, request)

    async def fill(self, templates: Sequence[Template], count: int, in_flight: int = 256) -> float:
        """Send requests from the templates in rotation, and return the duration in seconds."""
        leader, start_s = await self.leader(), trio.current_time()
        await trio.to_thread.run_sync(send_all, leader, templates, count, in_flight)
        return trio.current_time() - start_s

    async def on_all_members(self, action: Callable[[str], Awaitable[object]]) -> None:
        async with trio.open_nursery() as nursery:
            for node in self.cluster.members:
                nursery.start_soon(action, node)

    async def scrape(self) -> list[str]:
        """Return the metrics page of each member."""
        return [await _get(self.cluster.layout.metrics[node]) for node in self.cluster.members]

    async def metric(self, name: str) -> list[float]:
        """Return each member's value of a metric, or 0 if the member does not report it."""
        return [max(samples(page, name).values(), default=0) for page in await self.scrape()]

    async def wait_metric(self, name: str, minimum: float) -> None:
        """Wait until a metric has reached `minimum` on every member."""
        deadline_s = trio.current_time() + TIMEOUT_S
        while min(values := await self.metric(name)) < minimum:
            if trio.current_time() > deadline_s:
                raise LoadFailed(f"{name} is {values} after {TIMEOUT_S:g} s (expected {minimum})")
            await trio.sleep(POLL_INTERVAL_S)


def send_request(topic: str, properties: Mapping[str, str]) -> SendMessage:
    """Return a request that sends a message to queue 0."""
    return SendMessage(
        producer_group="bench", topic=topic, queue_id=0, properties=props.encode(properties)
    )


def numbered_send(topic: str, properties: Mapping[str, str]) -> Template:
    """Return a template for messages whose body and unique key contain their `NUMBER`."""
    request = send_request(topic, {props.UNIQ_KEY: NUMBER.zfill(32), **properties})
    return Template(request, NUMBER.encode())


def samples(page: str, name: str) -> dict[str, float]:
    """Return the values of one metric on a metrics page, keyed by the text of their labels."""
    lines = (line for line in page.splitlines() if line.startswith((name + "{", name + " ")))
    pairs = (line.removeprefix(name).rsplit(" ", 1) for line in lines)
    return {labels: float(value) for labels, value in pairs}


async def _get(address: str) -> str:
    host, _, port = address.rpartition(":")
    with trio.fail_after(TIMEOUT_S):
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            await stream.send_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
            return b"".join([chunk async for chunk in stream]).decode()

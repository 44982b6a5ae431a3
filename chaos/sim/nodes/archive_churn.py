"""Creates and deletes topics and changes their rules throughout an archive run.

Each topic starts without a rule, and is given the rule `forever` when a leader has planned to
delete its message, so the change races with the trim. The run must trim the log regardless (W24).

- W25: No message is deleted from a topic after the topic has been given the rule `forever`.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from random import Random
from typing import Any

import trio
from attrs import define, field

from chaos.sim.mutants.planted_bug import Patch
from chaos.sim.nodes.clients import Clients
from chaos.sim.nodes.event_log import Violation
from dledger_py.broker.retention.archiver import Archiver
from dledger_py.broker.state.tables import Tables
from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic

PREFIX = "SimChurn"
INTERVAL_S = 0.5
TOPICS_MAX = 14
"""The number of topics from which the oldest is deleted. The log holds the messages of about 8."""


@define(eq=False)
class Churn:
    """The client that changes topics, and the check of their first offsets."""

    clients: Clients
    random: Random
    _topics: deque[str] = field(factory=deque)
    _count: int = 0
    _planned: list[str] = field(factory=list)
    """The topics whose messages the latest step of a trim deletes."""
    _step_started: trio.Event = field(factory=trio.Event)
    _kept_from: dict[tuple[str, int], int] = field(factory=dict)
    """The first offset that each topic had with its rule, by name and last deletion."""

    def observer(self) -> Patch:
        """Return a patch that reports the plan of each step of a trim to `give_rules`."""
        run_step = Archiver._run_step

        async def announce_and_run(
            archiver: Archiver, cuts: Any, topics: Sequence[Any], *end: Any
        ) -> Any:
            self._planned = [item.topic for item in topics if item.topic not in cuts.by_topic]
            self._step_started.set()
            return await run_step(archiver, cuts, topics, *end)

        return Archiver, "_run_step", announce_and_run

    async def give_rules(self, connection: Connection) -> None:
        """Give a rule to one of the topics in each step of a trim."""
        while not self.clients.stopped:
            self._step_started = trio.Event()
            await self._step_started.wait()
            if topics := [topic for topic in self._planned if topic in self._topics]:
                await connection.call(_put(self.random.choice(topics), "+reserve.mode=forever"))

    async def replace_topics(self, connection: Connection) -> None:
        """Create and delete topics until the clients are stopped."""
        while not self.clients.stopped:
            await trio.sleep(self.random.expovariate(1 / INTERVAL_S))
            if len(self._topics) >= TOPICS_MAX:
                await connection.call(DeleteTopic(topic=self._topics[0]))
                self._topics.popleft()
            self._count += 1
            self._topics.append(topic := f"{PREFIX}{self._count}")
            await connection.call(_put(topic, ""))
            await connection.call(SendMessage(producer_group=PREFIX, topic=topic, queue_id=0), b"x")

    def check(self, tables: Tables) -> None:
        """Check the newest state of any member. **Raises** Violation."""
        for topic in _kept_topics(tables):
            # A gap moves the first offset of an empty queue, but not its rank.
            first = tables.queues.gaps(topic, 0).rank(tables.first_readable_offset(topic, 0))
            if first > self._kept_from.setdefault((topic, tables.deletions.position(topic)), first):
                raise Violation(f"W25: {topic} lost a message although it is kept forever")


def _put(topic: str, attributes: str) -> CreateTopic:
    return CreateTopic(
        topic=topic, read_queue_nums=1, write_queue_nums=1, perm=6, attributes=attributes
    )


def _kept_topics(tables: Tables) -> Iterator[str]:
    return (
        config.name
        for config in tables.topics
        if config.attributes and config.name.startswith(PREFIX)
    )

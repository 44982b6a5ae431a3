"""Runs the applications during the faults, and judges their history afterwards."""

from collections.abc import Callable, Iterator
from random import Random

import trio
from attrs import define, field

from chaos.checkers import deliveries
from chaos.checkers.delivery_events import Subscribed
from chaos.sim.nodes.applications.administrator import Administrator
from chaos.sim.nodes.applications.consumers import GroupConsumer
from chaos.sim.nodes.applications.context import RETRY_DELAY_S, Context
from chaos.sim.nodes.applications.greedy_tenant import GreedyTenant
from chaos.sim.nodes.applications.model import (
    SECRET,
    USER,
    Group,
    Mode,
    draw_groups,
    draw_topics,
)
from chaos.sim.nodes.applications.producers import Producer
from chaos.sim.nodes.applications.proxy import Proxy
from chaos.sim.nodes.clients import Clients
from chaos.sim.nodes.event_log import Violation
from chaos.sim.nodes.host import Machine
from chaos.sim.nodes.mix import Feature
from chaos.sim.nodes.scheduling import TASKS, random_source
from chaos.sim.nodes.undecided import undecided
from dledger_py.access.settings import AccessSettings
from dledger_py.client import ClientError
from dledger_py.client.credentials import Credentials

SENDS_PER_S = (3.0, 8.0)
"""The total rates from which each run chooses one."""

STEP_TIMEOUT_S = 60.0
DRAIN_TIMEOUT_S = 150.0
"""Routes are refreshed every 30 s, and the queue locks of a crashed consumer last for 60 s."""
POLL_INTERVAL_S = 1.0


@define(eq=False, kw_only=True)
class Applications:
    """The producers, the consumers and the administrator of one run."""

    context: Context
    clients: Clients
    """The administrator uses this machine."""
    members: tuple[str, ...]
    access: AccessSettings
    seed: str
    new_machine: Callable[[str, str], Machine]
    administrator: Administrator = field(init=False)
    _produced: trio.Event = field(factory=trio.Event)
    _scope: trio.CancelScope = field(factory=trio.CancelScope)

    def __attrs_post_init__(self) -> None:
        random = self._random("definitions")
        topics = draw_topics(self.context.mix, random)
        groups = draw_groups(self.context.mix, random, topics)
        self.administrator = Administrator(
            context=self.context,
            clients=self.clients,
            members=self.members,
            topics=topics,
            groups=groups,
            random=self._random("administrator"),
        )

    def _random(self, name: str) -> Random:
        return random_source(self.seed, f"applications/{name}")

    async def run(self) -> None:
        """Run until `stop` is called."""
        with self._scope:
            await self.administrator.define_all()
            async with trio.open_nursery() as nursery:
                proxy = None
                if Feature.GRPC in self.context.mix:
                    machine, context = self.new_machine("px", "10.0.4.1"), self.context
                    proxy = Proxy(machine, context.name_servers, self.access, context.event_log)
                    proxy.credentials = Credentials(USER, SECRET) if self.access.enforces else None
                    await nursery.start(proxy.run)
                for number, (group, name) in enumerate(self._consumers(), 1):
                    consumer = GroupConsumer(
                        context=self.context,
                        group=group,
                        machine=self.new_machine(f"g{number}", f"10.0.3.{number}"),
                        proxy=proxy,
                        random=self._random(name),
                    )
                    nursery.start_soon(consumer.run)
                nursery.start_soon(self._produce, proxy)
                if Feature.GREEDY_TENANT in self.context.mix:
                    random = self._random("greedy tenant")
                    tenant = GreedyTenant(clients=self.clients, members=self.members, random=random)
                    nursery.start_soon(tenant.run)

    def _consumers(self) -> Iterator[tuple[Group, str]]:
        """Yield each consumer's group and name. Where writes may be lost, some groups have two."""
        groups = self.administrator.groups
        yield from ((group, group.name) for group in groups)
        if self.context.mix.may_lose_writes:
            yield from ((group, f"{group.name}/2") for group in groups if group.mode is Mode.PULL)

    async def _produce(self, proxy: Proxy | None) -> None:
        process = self.new_machine("p", "10.0.3.100").boot()
        TASKS.set(process.tasks)
        topics = self.administrator.topics
        interval_s = len(topics) / self._random("rate").choice(SENDS_PER_S)
        while True:
            try:
                async with self.context.connect(
                    process, producer_group="shop", check=undecided
                ) as client:
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(self.administrator.run)
                        for topic in topics:
                            producer = Producer(
                                context=self.context,
                                topic=topic,
                                client=client,
                                proxy=proxy,
                                random=self._random(topic.name),
                                interval_s=interval_s,
                            )
                            nursery.start_soon(producer.run)
                    self._produced.set()
                    await trio.sleep_forever()  # The brokers may still check transactions.
            except ClientError:
                await trio.sleep(RETRY_DELAY_S)

    async def repair(self) -> None:
        """Restore the definitions in the healed cluster. **Raises** Violation."""
        with trio.move_on_after(STEP_TIMEOUT_S):
            return await self.administrator.settle()
        raise Violation(f"W9: the definitions were not accepted within {STEP_TIMEOUT_S:g} s")

    async def stop_producing(self) -> None:
        """Stop the producers and the administrator. **Raises** Violation."""
        self.context.is_producing = False
        with trio.move_on_after(STEP_TIMEOUT_S):
            return await self._produced.wait()
        raise Violation(f"W9: the applications' sends did not end within {STEP_TIMEOUT_S:g} s")

    async def drain(self) -> None:
        """Let every consumer run until nothing is missing. **Raises** Violation."""
        self.context.draining.set()
        deadline = trio.current_time() + DRAIN_TIMEOUT_S
        while (finding := self._first_finding()) and trio.current_time() < deadline:  # noqa: ASYNC110 - a condition on the whole history
            await trio.sleep(POLL_INTERVAL_S)
        if finding:
            raise Violation(finding)

    def _first_finding(self) -> str | None:
        history = self.context.history()
        for checker in deliveries.CHECKERS:
            for finding in checker(history):
                return f"{checker.__name__}: {finding}"
        subscribed = {event.group for event in history.of(Subscribed)}
        for group in self.administrator.groups:
            name, topic = group.name, group.topic.name
            if name not in subscribed and not self.context.is_subscribed(name, topic):
                return f"W9: {name} has never subscribed"
        return None

    def stop(self) -> None:
        self._scope.cancel()

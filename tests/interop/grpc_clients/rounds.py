"""Runs all checks of all clients in parallel on one cluster, with or without leader kills."""

import math
import ssl
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import trio
from attrs import Factory, define, frozen
from security import Access, SecureAccess

from chaos.apache.driver import CallFailed, Driver, Json, ProgramEnded, open_driver
from dledger_py.admin.groups import update as update_group
from dledger_py.client.transport.addresses import parse_address
from dledger_py.cluster.local import LocalCluster
from grpc_clients.application import POLL_S, Application, Schedule
from grpc_clients.catalog import CHECKS
from grpc_clients.deliveries import Deliveries
from grpc_clients.libraries import HIDES_PRIORITY, LIBRARIES, ONE_ADDRESS, USES_DEAD_ADDRESSES
from grpc_clients.resources import Resources
from tests.polling import wait_until

START_LIMIT_S = 120
HALFWAY_LIMIT_S = 15
CHECK_LIMIT_S = 100
"""The deadline, counted from the common start or the last kill. Messages that a killed server held
for a push consumer are redelivered after up to 60 s.
"""

BETWEEN_KILLS_S = 3


@frozen(kw_only=True)
class Outcome:
    client: str
    check: str
    application: Application


@define(kw_only=True)
class Round:
    cluster: LocalCluster
    access: Access
    folder: Path
    endpoints: Sequence[str]
    """The gRPC endpoints. If they belong to the brokers, the lowest one is killed, because the
    Python client connects to it.
    """
    checks: Mapping[str, Sequence[str]]
    """The drivers, keyed by client."""
    schedule: Schedule
    _limits: list[trio.CancelScope] = Factory(list)

    async def run(self) -> list[Outcome]:
        outcomes = []
        await Resources().create(self.cluster.admin(), "forbidden")
        await self._create_certificates()
        async with AsyncExitStack() as stack:
            for client, checks in self.checks.items():
                home, opening = self.folder / client, trio.Lock()
                command = LIBRARIES[client].command(home)
                driver = await stack.enter_async_context(open_driver(command, home))
                login = await self._login(client)
                if "user" in login:
                    await self._wait_user_known(client, driver, login)
                for check in checks:
                    name = f"{client}-{check}"
                    await self._create(name, check)
                    application = Application(
                        name=name,
                        driver=driver,
                        login=login,
                        schedule=self.schedule,
                        opening=opening,
                        is_lite=CHECKS[check].is_lite,
                        broker_groups=self.cluster.groups,
                        deliveries=Deliveries(has_priorities=client not in HIDES_PRIORITY),
                    )
                    outcomes.append(Outcome(client=client, check=check, application=application))
            async with trio.open_nursery() as nursery:
                for outcome in outcomes:
                    nursery.start_soon(self._check, outcome.check, outcome.application)
                await self._follow_schedule(len(outcomes))
        return outcomes

    def _addresses(self) -> set[str]:
        """Return the endpoints, and the brokers that may be behind them."""
        return {*self.endpoints, *(member.grpc_address for member in self.cluster.layout.members)}

    async def _create_certificates(self) -> None:
        """Make the first TLS connection to each server, which then creates its certificate.

        On a busy machine, that takes longer than the 5 s that the Go client allows for connecting.
        """
        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        for address in self._addresses():
            host, port = parse_address(address)
            async with await trio.open_tcp_stream(host, port) as stream:
                await trio.SSLStream(stream, context).do_handshake()

    async def _login(self, client: str) -> Json:
        single = ONE_ADDRESS | USES_DEAD_ADDRESSES if self.schedule.killed else ONE_ADDRESS
        endpoints = self.endpoints[-1:] if client in single else self.endpoints
        login = {"endpoints": ";".join(endpoints)}
        if isinstance(self.access, SecureAccess):
            grants = {
                f"Topic:{client}-*": "Pub Sub",
                f"Topic:%DLQ%{client}-*": "Sub",
                f"Group:{client}-*": "Sub",
            }
            user = await self.access.create_user(f"{client}-user", grants)
            login |= {"user": user.access_key, "secret": user.secret_key}
        return login

    async def _wait_user_known(self, client: str, driver: Driver, login: Json) -> None:
        """Wait until every proxy accepts a new user, which takes about a second."""
        name = f"{client}-login"
        await Resources(has_group=False).create(self.cluster.admin(), name)
        arguments = login | {"client": name, "kind": "producer", "topic": name}
        with trio.fail_after(START_LIMIT_S):
            for address in self._addresses():
                while True:
                    with suppress(CallFailed):
                        await driver.call("open", **arguments | {"endpoints": address})
                        break
                    await trio.sleep(POLL_S)
                await driver.call("close", client=name)

    async def _create(self, name: str, check: str) -> None:
        admin, cluster = self.cluster.admin(), self.cluster.cluster_name
        if resources := CHECKS[check].resources:
            await resources.create(admin, name)
        if check.endswith("dead-letters"):
            await update_group(admin, f"{name}-reader", {}, cluster=cluster)
            await admin.update_topic(f"%DLQ%{name}", cluster=cluster, read_queues=1, write_queues=1)

    async def _check(self, check: str, app: Application) -> None:
        with trio.CancelScope() as limit:
            self._limits.append(limit)
            try:
                await CHECKS[check].run(app)
                if not self.schedule.killed:
                    await app.close()
            except* (CallFailed, ProgramEnded) as errors:
                app.problems += map(str, errors.exceptions)
        if limit.cancelled_caught:
            app.problems += [f"no end within {CHECK_LIMIT_S} s", *app.failed_calls[-1:]]
        app.problems += app.deliveries.problems(killed=self.schedule.killed)
        self.schedule.start.arrived.add(app.name)
        self.schedule.halfway.arrived.add(app.name)

    async def _follow_schedule(self, count: int) -> None:
        schedule = self.schedule
        leader = min(self.cluster.layout.members, key=lambda member: member.grpc_address).node
        with trio.move_on_after(START_LIMIT_S):
            await wait_until(lambda: len(schedule.start.arrived) == count, timeout_s=math.inf)
        if schedule.killed:
            await self._make_leader(leader)
        schedule.start.opened.set()
        if schedule.killed:
            with trio.move_on_after(HALFWAY_LIMIT_S):
                await wait_until(lambda: len(schedule.halfway.arrived) == count, timeout_s=math.inf)
            await self._kill_as_leader(leader)
            schedule.halfway.opened.set()
            await trio.sleep(BETWEEN_KILLS_S)
            await self.cluster.start(leader)
            await trio.sleep(BETWEEN_KILLS_S)
            await self._kill_as_leader(leader)  # It stays down, so no client can wait for it.
        schedule.kills_done.set()
        for limit in self._limits:
            limit.deadline = trio.current_time() + CHECK_LIMIT_S

    async def _kill_as_leader(self, node: str) -> None:
        await self._make_leader(node)
        await self.cluster.kill(node)

    async def _make_leader(self, node: str) -> None:
        if await self.cluster.wait_leader() != node:
            await self.cluster.admin().transfer_leader(node, broker_name=self.cluster.broker_name)
            await trio.sleep(BETWEEN_KILLS_S)

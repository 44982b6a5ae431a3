"""The faults that can be injected into the three machines, and the pauses that they may cause."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Final, Literal

import trio
from attrs import frozen

from chaos.apache.load import Load
from chaos.machines.network import Machine
from chaos.machines.replacement import Replacement
from dledger_py.admin import Admin

HEALTHY_TIMEOUT_S: Final = 90.0
POLL_INTERVAL_S: Final = 0.25
RESTART_DELAY_S: Final = 0.1
"""systemd's default `RestartSec`, which applies to HAProxy and keepalived."""

OUTAGE_MIN_S: Final = 4.0
"""The minimum duration of a fault, which is long enough for every health check to detect it."""

RELOAD_S: Final = 11.0
"""How long it takes until HAProxy has closed its old connections after a reload."""


@frozen(kw_only=True)
class Site:
    """The three machines, as an operator sees them."""

    machines: list[Machine]

    def admin(self) -> Admin:
        return Admin([f"{machine.address}:9876" for machine in self.machines])

    async def holders(self) -> list[Machine]:
        """Return the machines that have the virtual address."""
        return [machine for machine in self.machines if await machine.has_virtual_address()]

    async def wait_healthy(self) -> tuple[Machine, Machine]:
        """Wait until the cluster is healthy and exactly one machine has the virtual address.

        Return the leader's machine and the machine with the virtual address.

        **Raises** TimeoutError after `HEALTHY_TIMEOUT_S`.
        """
        deadline = trio.current_time() + HEALTHY_TIMEOUT_S
        while True:
            for machine in self.machines:
                machine.check_services()
            health, holders = await self.admin().health(), await self.holders()
            if health.healthy and len(holders) == 1:
                nodes = {machine.node: machine for machine in self.machines}
                return nodes[health.groups[0].leader], holders[0]
            if trio.current_time() > deadline:
                raise TimeoutError(
                    f"the machines did not become healthy: {len(holders)} of them have the"
                    " virtual address, and the findings are"
                    f" {[finding.text for finding in health.findings]}"
                )
            await trio.sleep(POLL_INTERVAL_S)

    async def choose(self, *, is_leader: bool | None, has_address: bool | None) -> Machine:
        """Return a machine with the given roles. None means that a role does not matter.

        `is_leader` specifies whether the machine must run the leader, and `has_address` whether it
        must hold the virtual address. If no machine matches, leadership is transferred so that one
        does.
        """
        leader, holder = await self.wait_healthy()
        if is_leader is None or has_address is None:
            return leader if is_leader else holder
        others = [machine for machine in self.machines if machine is not holder]
        candidates = [holder] if is_leader == has_address else others
        if leader not in candidates:
            await self.admin().transfer_leader(candidates[0].node)
            leader, holder = await self.wait_healthy()
        return leader if is_leader else holder


async def _outage(
    site: Site,
    load: Load,
    cause: Callable[[], Awaitable[None]],
    repair: Callable[[], Awaitable[None]],
) -> None:
    """Inject a fault and then repair it.

    The clients must recover before the repair, and the repair must not move the virtual address.
    """
    await cause()
    await trio.sleep(OUTAGE_MIN_S)
    await load.wait_recovered()
    holders = await site.holders()
    await repair()
    await trio.sleep(OUTAGE_MIN_S)
    _leader, holder = await site.wait_healthy()
    if [holder] != holders:
        nodes = [machine.node for machine in holders]
        raise AssertionError(f"the repair moved the virtual address from {nodes} to {holder.node}")


def _kill_action(service: str) -> Action:
    return lambda site, load, machine: _outage(
        site, load, lambda: machine.kill(service), lambda: machine.start(service)
    )


def _stop_action(service: str) -> Action:
    return lambda site, load, machine: _outage(
        site, load, lambda: machine.stop(service), lambda: machine.start(service)
    )


def _crash_action(service: str) -> Action:
    async def crash(_site: Site, _load: Load, machine: Machine) -> None:
        await machine.kill(service)
        await trio.sleep(RESTART_DELAY_S)
        await machine.start(service)
        await trio.sleep(OUTAGE_MIN_S)

    return crash


async def _disconnect(site: Site, load: Load, machine: Machine) -> None:
    await _outage(site, load, machine.disconnect, machine.connect)


async def _upgrade(site: Site, _load: Load, first: Machine) -> None:
    for machine in (first, *(other for other in site.machines if other is not first)):
        for service in ("namesrv", "broker"):
            await machine.stop(service)
            await machine.start(service)
            await site.wait_healthy()


def _replace_action(*order: int, is_rebuilt: bool = False) -> Action:
    """Return an action that performs the steps of "Replace a machine" in the given order."""

    async def replace(site: Site, load: Load, old: Machine) -> None:
        replacement = await Replacement.create(site.machines, old, is_rebuilt=is_rebuilt)
        for number in order:
            await replacement.perform(number)
            await trio.sleep(RELOAD_S if number in (1, 4) else OUTAGE_MIN_S)
            await load.wait_recovered()

    return replace


Action = Callable[[Site, Load, Machine], Awaitable[None]]


@frozen(kw_only=True)
class Fault:
    """A fault to inject, and the roles that the target machine must have.

    `is_leader` specifies whether the machine runs the leader, and `has_address` whether it has the
    virtual address.
    """

    description: str
    action: Action
    limit_kind: Literal["stop", "kill", "silent"]
    is_leader: bool | None = None
    has_address: bool | None = None
    is_sudden: bool = True
    """Whether the machine loses its connections as soon as the action starts."""


FAULTS: Final[Mapping[str, Fault]] = {
    "kill": Fault(
        description="the leader is killed",
        action=_kill_action("broker"),
        limit_kind="kill",
        is_leader=True,
    ),
    "stop": Fault(
        description="the leader is stopped",
        action=_stop_action("broker"),
        limit_kind="stop",
        is_leader=True,
    ),
    "upgrade": Fault(
        description="all name servers and brokers are restarted in turn",
        action=_upgrade,
        limit_kind="stop",
        is_leader=True,
    ),
    "silent-leader": Fault(
        description="the leader's machine goes silent while another one has the virtual address",
        action=_disconnect,
        limit_kind="silent",
        is_leader=True,
        has_address=False,
    ),
    "silent-holder": Fault(
        description="a follower's machine goes silent while it has the virtual address",
        action=_disconnect,
        limit_kind="silent",
        is_leader=False,
        has_address=True,
    ),
    "silent-both": Fault(
        description="the leader's machine goes silent while it has the virtual address",
        action=_disconnect,
        limit_kind="silent",
        is_leader=True,
        has_address=True,
    ),
    "haproxy-crash": Fault(
        description="HAProxy is killed and restarted",
        action=_crash_action("haproxy"),
        limit_kind="silent",
        has_address=True,
    ),
    "haproxy-kill": Fault(
        description="HAProxy is killed and stays down",
        action=_kill_action("haproxy"),
        limit_kind="silent",
        has_address=True,
    ),
    "keepalived-crash": Fault(
        description="keepalived is killed and restarted",
        action=_crash_action("keepalived"),
        limit_kind="silent",
        has_address=True,
    ),
    "keepalived-stop": Fault(
        description="keepalived is stopped",
        action=_stop_action("keepalived"),
        limit_kind="silent",
        has_address=True,
    ),
    "replace": Fault(
        description="the running machine that has the leader and the virtual address is replaced",
        action=_replace_action(1, 2, 3, 4),
        limit_kind="silent",
        is_leader=True,
        has_address=True,
        is_sudden=False,
    ),
    "replace-reordered": Fault(
        description="a machine is replaced, and holds the virtual address until the last step",
        action=_replace_action(1, 2, 4, 3),
        limit_kind="silent",
        is_leader=True,
        has_address=True,
        is_sudden=False,
    ),
    "rebuild": Fault(
        description="a machine dies, and is rebuilt at its address under a new name",
        action=_replace_action(1, 2, 4, is_rebuilt=True),
        limit_kind="silent",
        is_leader=True,
        has_address=True,
        is_sudden=False,
    ),
}

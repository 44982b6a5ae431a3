"""Replaces a machine with the commands that the guide's "Replace a machine" shows."""

import shutil
from itertools import count
from typing import Final, Self

from attrs import frozen

from chaos.machines import guide
from chaos.machines.network import Machine, create_machine

(GENERATE_WITH_NEW,), (MOVE,), STOP, (START_BALANCER,) = guide.commands(
    "load-balancer.md", "Replace a machine"
)
((GENERATE, *RELOAD),) = guide.commands("load-balancer.md", "Update the generated files")

NAME_SERVERS: Final = ";".join(f"{name}:9876" for name in guide.NAMES)


@frozen
class Replacement:
    """The steps of one replacement. They keep `machines` equal to the machines that are on."""

    machines: list[Machine]
    old: Machine
    new: Machine

    @classmethod
    async def create(cls, machines: list[Machine], old: Machine, *, is_rebuilt: bool) -> Self:
        """Install the new machine. If `is_rebuilt`, the old one dies and leaves it its address."""
        node = f"n{max(int(machine.node[1:]) for machine in machines) + 1}"
        used = {machine.address for machine in machines}
        free = (host for number in count(1) if (host := f"10.0.0.{number}") not in used)
        address, folder = old.address if is_rebuilt else next(free), old.folder.with_name(node)
        guide.write_newcomer_configuration(node, address, folder / "etc")
        new = await create_machine(node, address, folder, ("namesrv", "broker"))
        replacement = cls(machines, old, new)
        if is_rebuilt:
            await old.disconnect()
            await replacement._turn_old_off()
        return replacement

    async def perform(self, number: int) -> None:
        """Perform the step that has this number in the guide."""
        await (self._prepare, self._move, self._retire, self._finish)[number - 1]()

    async def _prepare(self) -> None:
        shutil.copytree(self.machines[0].folder / "namesrv", self.new.folder / "namesrv")
        await self.new.boot()
        self.machines.append(self.new)
        added = f"{self.new.node}={self.new.address}"
        await self._update_balancers(GENERATE_WITH_NEW.replace("n3=10.0.0.4", added), self.machines)

    async def _move(self) -> None:
        line = MOVE.replace("n0 10.0.0.4", f"{self.old.node} {self.new.address}")
        await self.new.run(f"{line} -n {NAME_SERVERS}")

    async def _retire(self) -> None:
        for line in STOP:
            await self.old.run(line)
        hosts = self.old.folder.with_name("hosts")
        hosts.write_text(hosts.read_text().replace(f"{self.old.address} ", f"{self.new.address} "))
        await self._turn_old_off()

    async def _finish(self) -> None:
        remaining = [machine for machine in self.machines if machine is not self.old]
        await self._update_balancers(GENERATE, remaining)
        await self.new.run(GENERATE)
        for name in ("haproxy.cfg", "keepalived.conf", "clients.nft"):
            await self.new.run(f"cp generated/{name} /etc/{guide.FOLDERS[name]}/")
        await self.new.run(
            f"cp {guide.ROOT}/deploy/keepalived/reset-connections.py /etc/keepalived/"
        )
        await self.new.run(START_BALANCER)

    async def _update_balancers(self, generate: str, machines: list[Machine]) -> None:
        balancers = [machine for machine in machines if machine.pid("haproxy")]
        holders = [machine for machine in balancers if await machine.has_virtual_address()]
        for machine in sorted(balancers, key=lambda machine: machine in holders):
            for line in (generate, *RELOAD):
                await machine.run(line)

    async def _turn_old_off(self) -> None:
        self.machines.remove(self.old)
        await self.old.power_off()
        await self.old.delete()

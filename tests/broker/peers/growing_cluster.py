"""A name server with access control, to which a test adds real broker groups one by one."""

from contextlib import AsyncExitStack, asynccontextmanager, redirect_stderr, redirect_stdout
from io import StringIO
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from attrs import define, field
from structlog.testing import capture_logs

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.settings import AccessSettings
from dledger_py.admin import Admin
from dledger_py.admin.requests.requester import ask
from dledger_py.broker.peers import adoption
from dledger_py.cli.main import main
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from tests.addresses import name_server_address
from tests.broker.running_brokers import BrokerGroup, brokers
from tests.polling import wait_until


@define(eq=False)
class GrowingCluster:
    """The servers, and an `Admin` that signs with the cluster key."""

    folder: Path
    stack: AsyncExitStack
    nursery: trio.Nursery
    address: str
    access: AccessSettings
    admin: Admin
    groups: dict[str, BrokerGroup] = field(factory=dict)
    name_server: trio.CancelScope = field(factory=trio.CancelScope)
    _name_server_ended: trio.Event | None = None

    async def restart_name_server(self) -> None:
        """Start the name server, after stopping it if it is running."""
        if self._name_server_ended is not None:
            self.name_server.cancel()
            await self._name_server_ended.wait()
        scope, ended = self.name_server, self._name_server_ended = trio.CancelScope(), trio.Event()
        config = NamesrvConfig(listen=self.address, data_dir=self.folder, access=self.access)

        async def run(task_status):
            with scope:
                await NameServer(config).run(task_status=task_status)
            ended.set()

        await self.nursery.start(run)

    async def add(self, name: str, size: int = 1, **settings) -> BrokerGroup:
        """Start a broker group, and wait until it has registered."""
        (self.folder / name).mkdir()
        settings |= {"broker_name": name, "access": self.access, "namesrv": (self.address,)}
        group = await self.stack.enter_async_context(brokers(self.folder / name, size, **settings))
        self.groups[name] = group
        await self.start(name)
        return group

    async def start(self, name: str) -> None:
        await self.groups[name].start()
        await self.groups[name].wait_leader()
        await self.groups[name].wait_registered()

    async def leader(self, name: str):
        """Return the `Broker` that leads a group."""
        return (await self.groups[name].wait_leader()).broker

    async def state(self, name: str):
        return (await self.leader(name)).context.state

    async def wait_adopted(self, name: str):
        """Wait until a group has finished its adoption, and return its state."""
        state = await self.state(name)
        await wait_until(lambda: not state.adoption.is_pending)
        return state

    async def ask(self, name: str, request, body=None) -> None:
        """Send a request to only one broker group."""
        address = (await self.leader(name)).context.config.advertised
        await ask(self.admin, address, request, b"" if body is None else encode_body(body))

    def signed_by(self, user: str, secret: str = "a secret") -> Admin:
        return Admin(self.address, access_key=user, secret_key=secret)

    async def notes(self, admin: Admin | None = None) -> list[str]:
        """Return what `health` reports about definitions."""
        findings = (await (admin or self.admin).health()).findings
        return [f.text for f in findings if f.about == "definitions" or "users differ" in f.text]

    async def repair(self, *options: str):
        """Run `dledger admin repairDefinitions` with the cluster key."""
        target = ["-n", self.address, "--key-file", self.access.key_file]
        arguments = ["admin", "repairDefinitions", *target, *options]
        with (
            capture_logs(),  # The servers' lines must not appear in the command's output.
            redirect_stdout(StringIO()) as out,
            redirect_stderr(StringIO()) as err,
            pytest.raises(SystemExit) as ended,
        ):
            await trio.to_thread.run_sync(main, arguments)
        code = ended.value.code
        return SimpleNamespace(exit_code=code, stdout=out.getvalue(), stderr=err.getvalue())


@asynccontextmanager
async def growing_cluster(folder: Path, monkeypatch, mode: str = "enforcing"):
    """Yield a cluster that consists of broker-a."""
    for pause in ("SETTLE_S", "RETRY_S", "PAUSE_S_MIN", "PAUSE_S_MAX", "ALONE_S"):
        monkeypatch.setattr(adoption, pause, 0.02)
    ClusterKeys.create(folder / "key")
    access = AccessSettings(mode=mode, key_file=str(folder / "key"))
    async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
        address = name_server_address()
        admin = Admin.with_cluster_key(address, folder / "key")
        cluster = GrowingCluster(folder, stack, nursery, address, access, admin)
        stack.callback(lambda: cluster.name_server.cancel())
        await cluster.restart_name_server()
        await cluster.add("broker-a")
        yield cluster

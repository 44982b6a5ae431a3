"""Crashes the tasks of name servers and proxies, each in a process's whole tree, under clients."""

from contextlib import ExitStack, asynccontextmanager, closing

import pytest
import trio
from attrs import evolve
from structlog.testing import capture_logs

from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys
from dledger_py.access.settings import AccessSettings
from dledger_py.actors import FailStop, crash_series, first_cause, processes
from dledger_py.admin import Admin
from dledger_py.broker import node
from dledger_py.client.credentials import Credentials
from dledger_py.client.errors import ClientError
from dledger_py.client.transport.connection import open_connection
from dledger_py.cluster.ports import PortReservations
from dledger_py.grpc.calls import GrpcStatus
from dledger_py.grpc.server import GrpcServer
from dledger_py.monitoring.settings import MetricsSettings
from dledger_py.namesrv import app as namesrv
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.proxy import app as proxy
from dledger_py.proxy.config import GrpcSettings, ProxyConfig
from dledger_py.remoting.commands.capabilities import GetFeatureLevel
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.tasks import GetTaskTree, TaskList
from dledger_py.remoting.server import Server
from dledger_py.runtime import process
from tests.actors.crashing import chores_of, crash
from tests.broker.waiting.processes import open_processes
from tests.grpc.wire import Running, request
from tests.monitoring.scraping import Scraped, get
from tests.polling import PATIENCE_S, wait_until
from tests.runtime.certificates import settings_in

HELPERS = {"helpers/metrics endpoint", "helpers/freed memory"}


@pytest.fixture(autouse=True)
def _in_this_process(monkeypatch):
    monkeypatch.setattr(process, "freeze_heap", lambda: None)
    monkeypatch.setattr(process, "return_freed_memory", trio.sleep_forever)
    monkeypatch.setattr(crash_series, "FIRST_PAUSE_S", 0)
    with capture_logs():
        yield


@pytest.fixture
def access(tmp_path):
    ClusterKeys.create(tmp_path / "key")
    return AccessSettings(mode="enforcing", key_file=str(tmp_path / "key"))


@pytest.fixture
def ports():
    with closing(PortReservations()) as reservations:
        yield reservations.reserve_any(), reservations.reserve_any()


def crash_on_demand(monkeypatch, server_class):
    """Return a function that makes a task of the newest server of this class raise an error."""
    events = []

    async def sweep(server):
        events.append(trio.Event())
        await events[-1].wait()
        raise RuntimeError("a bug in the core")

    async def crash_core():
        await wait_until(lambda: events and not events[-1].is_set())
        events[-1].set()

    monkeypatch.setattr(server_class, "_sweep", sweep)
    return crash_core


@asynccontextmanager
async def serving(monkeypatch, app, config):
    """Run a server's process, and yield its outermost supervisor once all of it is running."""
    supervisors = []

    async def serve_process(supervisor, task_status=trio.TASK_STATUS_IGNORED):
        supervisors.append(supervisor)
        await processes.serve_process(supervisor, task_status)

    monkeypatch.setattr(app, "serve_process", serve_process)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(app.serve, config)
        await wait_until(lambda: supervisors and chores_of(supervisors[0]).keys() > HELPERS)
        await trio.testing.wait_all_tasks_blocked()
        yield supervisors[0]
        nursery.cancel_scope.cancel()


def settings(tmp_path, ports, **more):
    metrics = MetricsSettings(listen=f"127.0.0.1:{ports[1]}")
    return {"listen": f"127.0.0.1:{ports[0]}", "data_dir": tmp_path, "metrics": metrics, **more}


async def tasks_at(connection):
    reply = await connection.call(GetTaskTree(), timeout_s=PATIENCE_S)
    return {task.path: task for task in decode_body(TaskList, reply.body).tasks}


async def task_metrics(port, path):
    metrics = Scraped((await get(port, "/metrics"))[1])
    names = ("dledger_task_restarts_total", "dledger_task_failing")
    return [value for name in names for value in metrics.values(name, task=path)]


async def check_grpc(client):
    """Make a call that the proxy answers by itself."""
    stream = client._next_id = client._next_id + 2
    await client.send(request(stream, "/unknown"))
    assert GrpcStatus.UNIMPLEMENTED == await client.status(stream)


async def test_a_name_servers_chores_restart_alone(monkeypatch, tmp_path, ports, access):
    config = NamesrvConfig(**settings(tmp_path, ports, access=access))
    credentials = Credentials(SERVER_USER, access.read_keys().server_secrets[0])
    names = ("broker expiry", "limit reports", "java clients", "key file")
    async with (
        serving(monkeypatch, namesrv, config) as supervisor,
        open_connection("127.0.0.1", ports[0], credentials=credentials) as connection,
    ):
        slots = chores_of(supervisor)
        assert HELPERS | {f"name server/chores/{name}" for name in names} == slots.keys()
        for path, slot in slots.items():
            await crash(slot)
            assert not (await tasks_at(connection))[path].is_failing
            await crash(slot, times=9)
            task = (await tasks_at(connection))[path]
            assert (True, "RuntimeError('a bug')") == (task.is_failing, task.last_error)
            assert [10, 1] == await task_metrics(ports[1], path)

        assert 0 == (await tasks_at(connection))["name server"].restarts


async def test_a_name_server_is_replaced_until_its_core_has_crashed_too_often(
    monkeypatch, tmp_path, ports
):
    crash_core = crash_on_demand(monkeypatch, Server)

    async def restarts():
        async with open_connection("127.0.0.1", ports[0]) as connection:
            task = (await tasks_at(connection))["name server"]
        return task.restarts, task.last_error

    async def crash_too_often():
        async with serving(monkeypatch, namesrv, NamesrvConfig(**settings(tmp_path, ports))):
            for count in range(1, processes.REPLACEMENTS_MAX + 1):
                await crash_core()
                await wait_until(lambda n=count: has_restarted(n), retry_on=ClientError)
                assert [count, 0] == await task_metrics(ports[1], "name server")
            await crash_core()
            await trio.sleep_forever()

    async def has_restarted(count):
        return (count, "RuntimeError('a bug in the core')") == await restarts()

    with pytest.raises(ExceptionGroup) as raised:
        await crash_too_often()

    assert isinstance(error := first_cause(raised.value), FailStop)
    assert "more than 5 times in 10 minutes, most recently with RuntimeError('a bug" in str(error)


async def test_a_proxys_chores_restart_alone(monkeypatch, tmp_path, ports, access, reserved_port):
    tls = settings_in(tmp_path / "tls", mode="permissive")
    more = {"access": access, "tls": tls, "namesrv": (f"127.0.0.1:{reserved_port}",)}
    names = ("sessions", "name servers", "broker groups", "broker clocks", "lease renewals")
    names += ("limit reports", "key file", "users")
    own = {f"proxy/grpc server/chores/{name}" for name in names}
    config = ProxyConfig(**settings(tmp_path, ports, **more))
    async with serving(monkeypatch, proxy, config) as supervisor:
        with ExitStack() as sockets:
            client = await Running(ports[0], sockets).connect()
            await check_grpc(client)
            slots = chores_of(supervisor)
            assert HELPERS | own | {"proxy/files/certificate"} == slots.keys()
            for path, slot in slots.items():
                await crash(slot)
                assert [1, 0] == await task_metrics(ports[1], path)
                await crash(slot, times=9)
                assert [10, 1] == await task_metrics(ports[1], path)
                await check_grpc(client)


async def test_a_proxy_is_replaced_until_its_core_has_crashed_too_often(
    monkeypatch, tmp_path, ports, reserved_port
):
    crash_core = crash_on_demand(monkeypatch, GrpcServer)
    config = ProxyConfig(**settings(tmp_path, ports, namesrv=(f"127.0.0.1:{reserved_port}",)))

    async def crash_too_often(sockets):
        async with serving(monkeypatch, proxy, config):
            for count in range(processes.REPLACEMENTS_MAX + 1):
                client = await Running(ports[0], sockets).connect()
                await check_grpc(client)
                assert [count, 0] == await task_metrics(ports[1], "proxy")
                await crash_core()
                await client.closed()
            await trio.sleep_forever()

    with ExitStack() as sockets, pytest.raises(ExceptionGroup) as raised:
        await crash_too_often(sockets)

    assert isinstance(error := first_cause(raised.value), FailStop)
    assert "a bug in the core" in str(error)


async def test_the_helpers_and_the_proxy_of_a_broker_do_not_affect_it(monkeypatch, tmp_path, ports):
    crash_core = crash_on_demand(monkeypatch, GrpcServer)
    nodes, node_class = [], node.Node

    def create_node(*arguments, **options):
        nodes.append(node_class(*arguments, **options))
        return nodes[-1]

    monkeypatch.setattr(node, "Node", create_node)
    async with open_processes(tmp_path, 1) as cluster, trio.open_nursery() as nursery:
        config = cluster.config("n0", "n0")
        grpc = GrpcSettings(listen=f"127.0.0.1:{ports[0]}")
        metrics = evolve(config.metrics, enabled=True, listen=f"127.0.0.1:{ports[1]}")
        nursery.start_soon(node.serve, evolve(config, grpc=grpc, metrics=metrics))
        admin = Admin(cluster.name_server.config.listen, PATIENCE_S)
        await wait_until(lambda: is_healthy(admin))
        context = nodes[0].brokers[0].context
        async with open_connection(*context.server.addresses[0]) as connection:
            with ExitStack() as sockets:
                for _ in range(processes.REPLACEMENTS_MAX + 2):
                    client = await Running(ports[0], sockets).connect()
                    await check_grpc(client)
                    await crash_core()
                    await client.closed()
            helpers = chores_of(context.environment.process_supervisors[0])
            for slot in helpers.values():
                await crash(slot, times=3)
            await connection.call(GetFeatureLevel(), timeout_s=PATIENCE_S)
        health = await admin.health()
        member, _name_server = await admin.task_trees()
        assert [7, 1] == await task_metrics(ports[1], "grpc/proxy")
        nursery.cancel_scope.cancel()

    assert 1 == len(nodes)
    assert HELPERS | {"grpc/proxy"} == {task.path for task in member.tasks if task.is_failing}
    assert (False, True, True) == (health.healthy, health.serves, health.allows_restart)
    assert (
        "the task 'grpc/proxy' keeps crashing on n0 of broker-a, most recently with "
        "RuntimeError('a bug in the core'); find the cause"
    ) in "\n".join(finding.text for finding in health.findings)


async def is_healthy(admin):
    return (await admin.health()).healthy

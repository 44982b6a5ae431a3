"""`connect`: from the address of a name server to a client that lasts as long as its block."""

from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager

from dledger_py.client.client import PRODUCER_GROUP, Client
from dledger_py.client.credentials import FilePath, find_credentials
from dledger_py.client.environment import THIS_MACHINE, ClientEnvironment
from dledger_py.client.messages import checked_text, within
from dledger_py.client.subscriptions import checked_group
from dledger_py.client.telemetry.metrics import Metrics, open_metrics
from dledger_py.client.transactions import Check
from dledger_py.client.transport import retry
from dledger_py.client.transport.connection import Connection
from dledger_py.client.transport.name_servers import find_name_server
from dledger_py.client.transport.pool import Pool
from dledger_py.client.transport.routes import RouteCache, parse_name_servers
from dledger_py.client.transport.tasks import open_tasks
from dledger_py.client.transport.tls import Tls, find_context
from dledger_py.remoting.wire.frame import Frame


@asynccontextmanager
async def connect(
    name_servers: str | Sequence[str] = "127.0.0.1:9876",
    *,
    producer_group: str = PRODUCER_GROUP,
    check: Check | None = None,
    trace: bool = False,
    metrics: Metrics = False,
    client_id: str | None = None,
    timeout_s: float = retry.CALL_TIMEOUT_S,
    startup_wait_s: float | None = None,
    access_key: str | None = None,
    secret_key: str | None = None,
    credentials_file: FilePath | None = None,
    tls: Tls = None,
    surroundings: ClientEnvironment = THIS_MACHINE,
) -> AsyncIterator[Client]:
    """A client for as long as the block lasts.

    *name_servers* is "host:port;host:port". *timeout_s* is the default deadline of each call, and
    of finding a name server here. If all of the addresses refuse connections, `connect` gives up
    after *startup_wait_s* (by default 3 s, or *timeout_s* if that is less), so that a name server
    may start a moment later than its clients.

    Requests are signed with *access_key* and *secret_key*, or with those in *credentials_file*.
    *tls* is True, the file of a certificate authority, or an `ssl.SSLContext`. What is left out
    comes from the environment, as docs/client.md describes.

    *check* finds out what became of a transaction of *producer_group* that this client did not
    send: see `Client.transaction`. With *trace*, the client records what becomes of each message in
    the topic RMQ_SYS_TRACE_TOPIC. *metrics* is a registry of prometheus_client, or True for its
    default one. *surroundings* replaces clock, connections and randomness in simulations.

    **Raises** NoNameServer, an Unreachable, if no address answers as a name server. InvalidAddress,
    a ValueError, if one is not an address. AccessDenied, TlsFailed, InvalidSetting.
    """
    addresses = parse_name_servers(name_servers)
    checked_group(producer_group)
    checked_text("client_id", client_id or "")
    if not within(timeout_s, retry.CALL_TIMEOUT_S) >= 0:  # NaN neither
        raise ValueError(f"timeout_s {timeout_s}: 0 or more seconds are expected")
    if startup_wait_s is not None and not within(startup_wait_s, 0) >= 0:
        raise ValueError(f"startup_wait_s {startup_wait_s}: 0 or more seconds are expected")
    if check is not None and producer_group == PRODUCER_GROUP:
        raise ValueError(
            f"check= needs a producer_group= of its own: other programs may use {PRODUCER_GROUP!r},"
            " and brokers ask any member about the transactions of all"
        )
    credentials = find_credentials(access_key, secret_key, credentials_file)
    context = find_context(tls)
    made: list[Client] = []

    def on_request(connection: Connection, frame: Frame) -> None:
        for client in made:  # none yet while a name server is looked for
            client._serve(connection, frame)

    async with AsyncExitStack() as stack, open_tasks() as tasks:
        pool = Pool(tasks, on_request, surroundings, credentials=credentials, tls=context)
        first = await find_name_server(pool, addresses, timeout_s, startup_wait_s)
        routes = RouteCache(pool, addresses)
        client_id = client_id or _new_client_id(first.local_host, surroundings)
        measured = stack.enter_context(open_metrics(metrics, client_id, surroundings.now_s))
        client = Client(
            tasks,
            pool,
            routes,
            client_id=client_id,
            address=first.local_host,
            producer_group=producer_group,
            check=check,
            trace=trace,
            metrics=measured,
            timeout_s=timeout_s,
            surroundings=surroundings,
        )
        made.append(client)
        tasks.start_soon(routes.run, name="routes")
        tasks.start_soon(client._heartbeat, name="heartbeats")
        try:
            yield client
        finally:
            await client._close_trace()
            await pool.close()


def _new_client_id(local_host: str, environment: ClientEnvironment) -> str:
    return f"{local_host}@{environment.pid()}#{environment.randbits(32):08x}"

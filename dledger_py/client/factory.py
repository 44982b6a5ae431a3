"""The `connect` function, which finds a name server and creates a `Client`."""

from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager

from dledger_py.client import on_demand
from dledger_py.client.arguments import checked_flag, checked_group, checked_seconds
from dledger_py.client.bodies import checked_text
from dledger_py.client.client import PRODUCER_GROUP, Client
from dledger_py.client.cluster_choice import Cluster, choose_cluster
from dledger_py.client.credentials import FilePath, find_credentials
from dledger_py.client.environment import DEFAULT_ENVIRONMENT, ClientEnvironment
from dledger_py.client.errors import NoNameServer
from dledger_py.client.logs import escaping_logger
from dledger_py.client.messages import not_a_string
from dledger_py.client.shared_routes import SharedRoutes
from dledger_py.client.transport import retry
from dledger_py.client.transport.connection import Connection
from dledger_py.client.transport.name_servers import RESPONSE_TIMEOUT_S, find_name_server
from dledger_py.client.transport.pool import Pool
from dledger_py.client.transport.routes import RouteCache
from dledger_py.client.transport.tasks import open_tasks
from dledger_py.client.transport.tls import Tls, find_context
from dledger_py.client.usage import returns_async_context
from dledger_py.readers.environment import DEFAULT_NAME_SERVERS
from dledger_py.remoting.wire.frame import Frame

logger = escaping_logger(__name__)

CLIENT_ID_LENGTH_MAX = 255
"""Brokers reject the heartbeats of a client with a longer id."""


@returns_async_context("connect(...) as mq")
@asynccontextmanager
async def connect(
    name_servers: Cluster = DEFAULT_NAME_SERVERS,
    *,
    producer_group: str = PRODUCER_GROUP,
    check: on_demand.transactions.Check | None = None,
    trace: bool = False,
    metrics: on_demand.metrics.Metrics = False,
    client_id: str | None = None,
    timeout_s: float = retry.CALL_TIMEOUT_S,
    startup_wait_s: float | None = None,
    access_key: str | None = None,
    secret_key: str | None = None,
    credentials_file: FilePath | None = None,
    tls: Tls = None,
    environment: ClientEnvironment | None = None,
) -> AsyncIterator[Client]:
    """Return a context manager that connects to a cluster and yields a `Client`.

    Use it as `async with connect() as mq`. The client is closed when the block exits. What the
    arguments omit is read from environment variables, as docs/reference/cluster-url.md describes.

    - *name_servers*: the cluster's URL, or the name server addresses as `"host:port;host:port"` or
      as a list. The default is `DLEDGER_URL`, or else `DLEDGER_NAMESRV`, or else `NAMESRV_ADDR`, or
      else `127.0.0.1:9876`.
    - *producer_group*: the producer group to which this client belongs.
    - *check*: a function that determines the outcome of a transaction whose block failed or whose
      process died. A plain function is called in a thread. `Client.transaction` requires it, and
      it requires an explicit *producer_group*.
    - *trace*: whether to record message traces in the topic `RMQ_SYS_TRACE_TOPIC`.
    - *metrics*: a prometheus_client registry to add metrics to, or True for the default registry.
    - *client_id*: the id that identifies this client to brokers. By default a unique id is
      generated.
    - *timeout_s*: the default timeout for each call, and the timeout for finding a name server.
    - *startup_wait_s*: how long to keep trying if all addresses refuse connections, so that a
      client can start shortly before the name server. The default is the smaller of 3 s and
      *timeout_s*.
    - *access_key*, *secret_key*: the credentials for signing requests.
    - *credentials_file*: a file that contains the access key and secret key.
    - *tls*: True, False, the path of a CA file, or an `ssl.SSLContext`.
    - *environment*: a `ClientEnvironment` that replaces the clock, network and randomness in
      simulations.

    **Raises** on entry: NoNameServer if no name server responds, InvalidAddress if an address is
    malformed, InvalidSetting if the credentials or TLS files are unusable, AccessDenied if the
    credentials are rejected, and TlsFailed if the TLS handshake fails.
    """
    cluster = choose_cluster(name_servers, access_key, secret_key, credentials_file, tls)
    addresses = cluster.name_servers
    _check_options(producer_group, check, client_id, timeout_s, startup_wait_s)
    checked_flag("trace", trace)
    environment = environment or DEFAULT_ENVIRONMENT
    credentials = find_credentials(cluster.access_key, cluster.secret_key, credentials_file)
    context = find_context(cluster.tls)
    clients: list[Client] = []

    def on_request(connection: Connection, frame: Frame) -> None:
        for client in clients:  # The list is empty until a name server is found.
            client._serve(connection, frame)

    async with AsyncExitStack() as stack, open_tasks() as tasks:
        pool = Pool(tasks, on_request, environment, credentials=credentials, tls=context)
        local_host = await _reach_cluster(pool, addresses, timeout_s, startup_wait_s)
        routes = RouteCache(pool, addresses)
        client_id = client_id or _new_client_id(local_host, environment)
        client_metrics = None
        if metrics is not False:
            recorder = on_demand.metrics.open_metrics(metrics, client_id, environment.now_s)
            client_metrics = stack.enter_context(recorder)
        client = Client(
            tasks,
            pool,
            routes,
            client_id=client_id,
            address=local_host,
            producer_group=producer_group,
            check=check,
            trace=trace,
            metrics=client_metrics,
            timeout_s=timeout_s,
            environment=environment,
        )
        clients.append(client)
        tasks.start_soon(routes.run, name="routes")
        tasks.start_soon(client._membership.run, name="heartbeats")
        try:
            yield client
        finally:
            await client._close_trace()
            await pool.close()


async def _reach_cluster(
    pool: Pool, addresses: Sequence[str], timeout_s: float, startup_wait_s: float | None
) -> str:
    """Find a name server, unless shared routes can stand in for it, and return the local host."""
    shared = SharedRoutes(addresses)
    if (local_host := shared.local_host()) is not None:
        timeout_s, startup_wait_s = min(timeout_s / 4, RESPONSE_TIMEOUT_S), 0
    try:
        name_server = await find_name_server(pool, addresses, timeout_s, startup_wait_s)
    except NoNameServer as error:
        if local_host is None:
            raise
        logger.warning("using the routes of the worker's other processes: %s", error)
        return local_host
    shared.record_local_host(name_server.local_host)
    return name_server.local_host


def _check_options(
    producer_group: str,
    check: object,
    client_id: str | None,
    timeout_s: float,
    startup_wait_s: float | None,
) -> None:
    checked_group(producer_group)
    if client_id is not None and not isinstance(client_id, str):
        raise not_a_string("client_id", client_id)
    checked_text("client_id", client_id or "")
    if client_id is not None and len(client_id) > CLIENT_ID_LENGTH_MAX:
        raise ValueError(
            f"client_id must have at most {CLIENT_ID_LENGTH_MAX} characters, got {len(client_id)}"
        )
    checked_seconds("timeout_s", timeout_s)
    if startup_wait_s is not None:
        checked_seconds("startup_wait_s", startup_wait_s)
    if check is not None and not callable(check):
        raise TypeError(f"check must be a function that returns a TransactionState, not {check!r}")
    if check is not None and producer_group == PRODUCER_GROUP:
        raise ValueError(
            "check= requires an explicit producer_group=. Other programs may share the default "
            f"group {PRODUCER_GROUP!r}, and a broker may ask this client about their transactions"
        )


def _new_client_id(local_host: str, environment: ClientEnvironment) -> str:
    return f"{local_host}@{environment.pid()}#{environment.randbits(32):08x}"

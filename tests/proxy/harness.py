"""Runs a name server, brokers and the gRPC service in-process, and calls it without HTTP/2."""

import hmac
import time
import uuid
from contextlib import AsyncExitStack, asynccontextmanager
from math import inf

import trio

from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys
from dledger_py.access.settings import AccessSettings
from dledger_py.client.credentials import Credentials
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.proxy.methods import PATH
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.service import open_service
from dledger_py.remoting.commands.access import CreateAcl, CreateUser, UpdateUser, UserInfo
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic
from dledger_py.remoting.local_socket import LocalServers
from dledger_py.remoting.wire.message import decode_records
from tests.access.acls import acl
from tests.addresses import name_server_address
from tests.awkward.in_process import adapt_proxy, open_group, wait_reported
from tests.awkward.situations import SWITCH, Situation
from tests.broker.running_brokers import dial, pull
from tests.polling import PATIENCE_S

DEFINITIONS = (CreateAcl, CreateGroup, CreateTopic, CreateUser, DeleteTopic, UpdateUser)


def message(topic="orders", body=b"x", properties=None, **system):
    system.setdefault("message_id", uuid.uuid4().hex.upper())
    return pb.Message(
        topic={"name": topic}, body=body, user_properties=properties, system_properties=system
    )


def publishing(*topics):
    names = [{"name": topic} for topic in topics]
    return pb.Settings(client_type=pb.PRODUCER, publishing={"topics": names})


def subscribing(group, *topics):
    entries = [{"topic": {"name": topic}} for topic in topics]
    subscription = {"group": {"name": group}, "subscriptions": entries}
    return pb.Settings(client_type=pb.PUSH_CONSUMER, subscription=subscription)


def signed(user, secret, at=None):
    """Return the headers that a client uses to authenticate."""
    at = time.strftime("%Y%m%dT%H%M%SZ") if at is None else at
    signature = hmac.digest(secret.encode(), at.encode(), "sha1").hex()
    items = f"Credential={user}, SignedHeaders=x-mq-date-time, Signature={signature}"
    return {"x-mq-date-time": at, "authorization": f"MQv2-HMAC-SHA1 {items}"}


def _serialised(request):
    return request if isinstance(request, bytes) else request.SerializeToString()


class MemoryCall:
    """An in-memory gRPC call. The client uses `write`, `read` and `close`."""

    def __init__(self, client, name, timeout_s=inf):
        self.method, self.metadata, self.remote = PATH + name, client.metadata, client.remote
        self.deadline = trio.current_time() + timeout_s
        self.authenticated = self.is_probed = False
        self._client = client
        self.answers = []
        self.started = trio.Event()  # set once the part without a task is over
        self.serve = None  # the function that the call's task runs, if it needed one
        self._response = getattr(rpc, f"{name}Response", rpc.TelemetryCommand)
        self._written, self._requests = trio.open_memory_channel(inf)
        self._sent, self._unread = trio.open_memory_channel(inf)

    async def receive(self):
        return await self._requests.receive()

    async def send(self, *messages):
        for data in messages:
            await trio.lowlevel.checkpoint()
            self.answers.append(self._response.FromString(data))
            self._sent.send_nowait(self.answers[-1])

    def mark_authenticated(self, user):
        self.authenticated = True

    def probe_peer(self):
        self.is_probed = True

    def on_disconnect(self, callback):
        self._client.disconnect = callback

    def complete(self, data):
        self.answers.append(self._response.FromString(data))
        self.started.set()

    def fail(self, error):
        raise error

    def continue_in_task(self, serve):
        self.serve = serve
        self.started.set()

    async def run(self, service, request):
        """Offer the call without a task first, like the gRPC server."""
        work = service.try_start(self, _serialised(request))
        if work is None and not self.started.is_set():
            self.serve = service.serve
        else:
            try:
                await self.started.wait()
            except trio.Cancelled:
                if not self.started.is_set():
                    work.cancel()
                raise
        if self.serve is not None:
            await self.serve(self)

    def write(self, request):
        self._written.send_nowait(_serialised(request))

    def close(self):
        self._written.send_nowait(None)

    async def read(self):
        return await self._unread.receive()


class Client:
    def __init__(self, nursery, service, metadata, remote):
        self.nursery, self.service, self.metadata, self.remote = nursery, service, metadata, remote

    async def stream(self, request, timeout_s=PATIENCE_S, name=None):
        """Send the request and return all of its responses."""
        name = name or type(request).__name__.removesuffix("Request")
        self.last_call = call = MemoryCall(self, name, timeout_s)
        call.write(request)
        call.close()
        await call.run(self.service, request)
        return call.answers

    async def call(self, request, timeout_s=PATIENCE_S):
        (answer,) = await self.stream(request, timeout_s)
        return answer

    async def send(self, *messages):
        return await self.call(rpc.SendMessageRequest(messages=messages))

    async def route(self, topic="orders", **fields):
        return await self.call(rpc.QueryRouteRequest(topic={"name": topic}, **fields))

    async def end(self, transaction_id, resolution=pb.COMMIT, topic="orders"):
        request = rpc.EndTransactionRequest(
            topic={"name": topic}, transaction_id=transaction_id, resolution=resolution
        )
        return (await self.call(request)).status

    async def telemetry(self, settings):
        """Open a telemetry stream, and wait for the response to its settings."""
        call = MemoryCall(self, "Telemetry")
        call.write(rpc.TelemetryCommand(settings=settings))
        self.nursery.start_soon(self.service.serve, call)
        await call.read()
        return call


class Site:
    def __init__(self, nursery, group, name_server, access):
        self.nursery, self.group, self.name_server = nursery, group, name_server
        self.access = access
        keys = access.read_keys()
        self.credentials = Credentials(SERVER_USER, keys.server_secrets[0]) if keys else None
        self.service = None
        self.twin = None
        """The second broker group of an awkward cluster, which gets the same definitions."""

    async def start_service(self, access=None, local_servers=None):
        """Start another proxy. By default, it reaches the brokers through sockets."""

        async def run(task_status):
            opening = open_service(
                [self.name_server],
                access=access or self.access,
                tls=None,
                local_servers=local_servers,
            )
            async with opening as service:
                adapt_proxy(service)
                task_status.started(service)
                await trio.sleep_forever()

        return await self.nursery.start(run)

    def client(self, client_id="client", *, user=None, host="127.0.0.1", service=None):
        """Create a client. `host` is only the address that is reported to the service."""
        metadata = {"x-mq-client-id": client_id, "x-mq-language": "GO"}
        metadata |= {"x-mq-client-version": "5.1.0"}
        metadata |= signed(user, f"secret of {user}") if user else {}
        return Client(self.nursery, service or self.service, metadata, (host, 4711))

    @property
    def sites(self):
        """This site and its twin, if it has one."""
        return [self, self.twin] if self.twin else [self]

    @property
    def broker_names(self):
        return [site.group.config("n0").broker_name for site in self.sites]

    @property
    def members(self):
        """The broker contexts of all members, including the twin's."""
        return [
            member.broker.context for site in self.sites for member in site.group.members.values()
        ]

    async def broker(self):
        """Return the leader's broker context."""
        return (await self.group.wait_leader()).broker.context

    async def ask(self, request, body=b"", *, one_group=False):
        """Send an admin request to the leader, and return the response once it is applied."""
        if self.twin is not None and isinstance(request, DEFINITIONS) and not one_group:
            await self.twin.ask(request, body)
        async with dial(await self.group.wait_leader(), credentials=self.credentials) as admin:
            body = body if isinstance(body, bytes) else encode_body(body)
            reply = await admin.call(request, body, timeout_s=PATIENCE_S)
        await self.group.wait_all_applied()
        return reply

    async def stored(self, topic="orders", queue_id=0, offset=0):
        """Return the records of this queue in all the broker groups that have the topic."""
        hosts = [site for site in self.sites if topic in (await site.broker()).state.topics]
        records = []
        for site in hosts or [self]:
            async with dial(await site.group.wait_leader(), credentials=self.credentials) as admin:
                reply = await pull(admin, topic, offset, queue_id=queue_id)
            records += decode_records(reply.body)
        return records

    async def create_topic(
        self, name="orders", queues=1, message_type=None, *, one_group=False, **fields
    ):
        """Create a topic. With `one_group`, an awkward cluster's twin does not get it."""
        fields = {"read_queue_nums": queues, "write_queue_nums": queues, "perm": 6} | fields
        attributes = f"+message.type={message_type}" if message_type else ""
        await self.ask(
            CreateTopic(topic=name, attributes=attributes, **fields), one_group=one_group
        )

    async def create_group(self, name, **fields):
        await self.ask(CreateGroup(), GroupConfig(group_name=name, **fields))

    async def add_user(self, name, *policies):
        await self.ask(CreateUser(username=name), UserInfo(password=f"secret of {name}"))
        await self.ask(CreateAcl(subject=f"User:{name}"), acl(*policies))
        await self.service.users.refresh()


@asynccontextmanager
async def open_site(folder, size=1, *, secured=False, **settings):
    access = AccessSettings()
    if secured:
        ClusterKeys.create(folder / "key")
        access = AccessSettings(mode="enforcing", key_file=str(folder / "key"))
    config = NamesrvConfig(listen=name_server_address(), data_dir=folder, access=access)
    async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
        ((host, port),) = await nursery.start(NameServer(config).run)
        site = await stack.enter_async_context(
            _open_group(nursery, folder, size, f"{host}:{port}", access, settings)
        )
        if Situation.GROUPS in SWITCH:
            site.twin = await stack.enter_async_context(open_other_group(site, "twin", **settings))
        local = [member.broker.context for member in site.group.members.values()]
        site.service = await site.start_service(local_servers=LocalServers(local))
        yield site
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def open_other_group(site, name, **settings):
    """Run another broker group that shares the name server and proxy of `site`."""
    folder = site.group.folder / name
    folder.mkdir()
    settings |= {"broker_name": name}
    async with _open_group(
        site.nursery, folder, 1, site.name_server, site.access, settings
    ) as other:
        await wait_reported(*(known.group for known in site.sites), other.group)
        other.service = site.service
        yield other


@asynccontextmanager
async def _open_group(nursery, folder, size, name_server, access, settings):
    async with open_group(folder, size, access=access, namesrv=(name_server,), **settings) as group:
        yield Site(nursery, group, name_server, access)

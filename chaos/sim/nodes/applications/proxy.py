"""Runs the gRPC proxy's service on its own machine, and calls it as a gRPC client would.

The service reaches the brokers over the simulated network. HTTP/2 and TLS are not simulated.
"""

import hmac
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import count
from math import inf
from typing import Any

import trio
from attrs import define, field

from chaos.sim.mutants.planted_bug import apply_patches
from chaos.sim.nodes.applications.model import Group
from chaos.sim.nodes.event_log import EventLog
from chaos.sim.nodes.host import Machine, client_environment
from chaos.sim.nodes.scheduling import TASKS
from dledger_py.access.settings import AccessSettings
from dledger_py.client.credentials import Credentials
from dledger_py.grpc.calls import GrpcError
from dledger_py.proxy import clocks
from dledger_py.proxy.consume.receive_handler import INVISIBLE_MS_MIN
from dledger_py.proxy.methods import PATH
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.service import MessagingService, open_service

CALL_TIMEOUT_S = 3.0
TELEMETRY = PATH + "Telemetry"
POLL_S = 2.0


@define(eq=False, kw_only=True)
class _Call:
    """A call with one request. Implements `grpc.calls.GrpcCall`."""

    method: str
    metadata: Mapping[str, str]
    deadline: float
    remote: tuple[str, int] = ("10.0.4.2", 4711)
    request: bytes | None
    responses: list[bytes] = field(factory=list)

    async def receive(self) -> bytes | None:
        request, self.request = self.request, None
        if request is None and self.method == TELEMETRY:
            await trio.sleep_forever()
        return request

    async def send(self, *messages: bytes) -> None:
        self.responses += messages

    def mark_authenticated(self, user: str) -> None:
        pass

    def probe_peer(self) -> None:
        pass

    def on_disconnect(self, callback: Callable[[], None]) -> None:
        pass


@define(eq=False)
class Proxy:
    """A standalone proxy."""

    machine: Machine
    name_servers: tuple[str, ...]
    access: AccessSettings
    event_log: EventLog
    credentials: Credentials | None = None
    """The credentials of all its clients."""
    _service: MessagingService = field(init=False)
    _attempt_ids: count[int] = field(factory=count)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the service until cancelled."""
        process = self.machine.boot()
        TASKS.set(process.tasks)
        with apply_patches(((clocks, "time", _WallClock(self.machine)),)):
            async with open_service(
                self.name_servers,
                access=self.access,
                tls=None,
                environment=client_environment(process),
            ) as self._service:
                task_status.started()
                await trio.sleep_forever()

    async def send(self, topic: str, value: str, body: bytes, key: str | None = None) -> bool:
        """Send a message, and return whether it was acknowledged."""
        message = pb.Message(
            topic=pb.Resource(name=topic),
            body=body,
            system_properties=pb.SystemProperties(message_id=value, message_group=key),
        )
        return bool(await self.call("producer", rpc.SendMessageRequest(messages=[message])))

    async def receive(self, group: Group) -> list[pb.Message] | None:
        """Wait for messages. Return None if the call fails."""
        request = rpc.ReceiveMessageRequest(
            group=pb.Resource(name=group.name),
            message_queue=pb.MessageQueue(
                topic=pb.Resource(name=group.topic.name), broker=pb.Broker(name="broker-a")
            ),
            batch_size=8,
            invisible_duration=timedelta(milliseconds=INVISIBLE_MS_MIN),
            long_polling_timeout=timedelta(seconds=POLL_S),
            attempt_id=f"attempt-{next(self._attempt_ids)}",
        )
        responses = await self.call(group.name, request, wait_s=POLL_S)
        if not responses:
            return None
        return [response.message for response in responses if response.HasField("message")]

    async def acknowledge(self, group: Group, handle: str) -> None:
        request = rpc.AckMessageRequest(
            group=pb.Resource(name=group.name),
            topic=pb.Resource(name=group.topic.name),
            entries=[rpc.AckMessageEntry(receipt_handle=handle)],
        )
        await self.call(group.name, request)

    async def retry_after(self, group: Group, handle: str, delay_s: float) -> None:
        request = rpc.ChangeInvisibleDurationRequest(
            group=pb.Resource(name=group.name),
            topic=pb.Resource(name=group.topic.name),
            receipt_handle=handle,
            invisible_duration=timedelta(seconds=delay_s),
        )
        await self.call(group.name, request)

    async def register(self, client_id: str, settings: pb.Settings) -> None:
        """Keep a telemetry stream open, through which the brokers know of a client."""
        request = rpc.TelemetryCommand(settings=settings).SerializeToString()
        while True:
            metadata = self._metadata(client_id)
            with suppress(GrpcError):
                await self._service.serve(
                    _Call(method=TELEMETRY, metadata=metadata, deadline=inf, request=request)
                )
            await trio.sleep(1)

    # Any: the generated message classes have no common type that names their fields.
    async def call(self, client_id: str, request: Any, wait_s: float = 0.0) -> list[Any]:
        """Return the responses to a call, or none if it fails."""
        name = type(request).__name__.removesuffix("Request")
        call = _Call(
            method=PATH + name,
            metadata=self._metadata(client_id),
            deadline=trio.current_time() + wait_s + CALL_TIMEOUT_S,
            request=request.SerializeToString(),
        )
        with trio.move_on_at(call.deadline):
            await self._service.serve(call)
        responses = [getattr(rpc, f"{name}Response").FromString(data) for data in call.responses]
        if not responses or responses[0].status.code not in (pb.OK, pb.MESSAGE_NOT_FOUND):
            reason = responses[0].status.message if responses else "the deadline has passed"
            self.event_log.add("px", f"{name} of {client_id} failed: {reason}")
            return []
        return responses

    def _metadata(self, client_id: str) -> dict[str, str]:
        return {"x-mq-client-id": client_id, "x-mq-language": "GO", **self._signature()}

    def _signature(self) -> dict[str, str]:
        if self.credentials is None:
            return {}
        now = datetime.fromtimestamp(_WallClock(self.machine).time(), UTC)
        signed_at = now.strftime("%Y%m%dT%H%M%SZ")
        user, secret = self.credentials.access_key, self.credentials.secret_key
        signature = hmac.digest(secret.encode(), signed_at.encode(), "sha1").hex()
        fields = f"Credential={user}, SignedHeaders=x-mq-date-time, Signature={signature}"
        return {"x-mq-date-time": signed_at, "authorization": f"MQv2-HMAC-SHA1 {fields}"}


@define
class _WallClock:
    """Stands in for the `time` module."""

    machine: Machine

    def time(self) -> float:
        assert self.machine.process is not None
        return self.machine.process.now_ns() / 1e9

"""Makes raw calls through one proxy, and records the responses under the name of each case."""

import hashlib
import json
from base64 import b64encode
from typing import Any

from attrs import define, evolve

from chaos.apache.driver import Driver, Json


@define(kw_only=True)
class Caller:
    driver: Driver
    endpoint: str
    name: str
    """The name of the caller's topic and consumer group, which is also its client id."""
    responses: dict[str, list[Json]]
    _ids: int = 0

    @property
    def resource(self) -> Json:
        return {"name": self.name}

    @property
    def endpoints(self) -> Json:
        host, port = self.endpoint.split(":")
        return {"scheme": "IPv4", "addresses": [{"host": host, "port": int(port)}]}

    @property
    def queue(self) -> Json:
        return {"topic": self.resource, "id": -1, "broker": {"name": "broker-a"}}

    async def call(
        self,
        method: str,
        case: str,
        *,
        client_id: str | None = None,
        timeout_s: int = 30,
        language: str = "PYTHON",
        **request: Any,
    ) -> list[Json]:
        responses = await self.driver.call(
            "call",
            endpoint=self.endpoint,
            method=method,
            request=request,
            client_id=self.name if client_id is None else client_id,
            timeout_s=timeout_s,
            language=language,
        )
        return self.record(f"{method}: {case}", responses)

    def record(self, case: str, responses: list[Json]) -> list[Json]:
        """Record the responses without the names, message ids and ports, which always differ."""
        assert case not in self.responses, case
        text = json.dumps(responses).replace(self.name, "NAME").replace(self._id_prefix, "ID")
        port = self.endpoint.partition(":")[2]
        self.responses[case] = json.loads(text.replace(f'"port": {port}', '"port": "PORT"'))
        return responses

    async def settings(self, case: str, kind: str, client_id: str | None = None, **changes: Any):
        subscription = {"topic": self.resource, "expression": {"type": "TAG", "expression": "*"}}
        settings = {"client_type": kind, "access_point": self.endpoints, "request_timeout": "3s"}
        if kind == "PRODUCER":
            settings["publishing"] = {"topics": [self.resource]}
        else:
            settings["subscription"] = {"group": self.resource, "subscriptions": [subscription]}
        settings |= changes
        await self.call("Telemetry", case, client_id=client_id, timeout_s=300, settings=settings)

    def message(
        self,
        body: bytes = b"body",
        topic: str | None = None,
        user: Json | None = None,
        **system: Any,
    ) -> Json:
        self._ids += 1
        defaults = {
            "message_id": f"{self._id_prefix}{self._ids:04}",
            "message_type": "NORMAL",
            "body_encoding": "IDENTITY",
            "born_host": "sender",
            "born_timestamp": "2025-01-01T00:00:00Z",
        }
        return {
            "topic": self.resource if topic is None else {"name": topic},
            "body": b64encode(body).decode(),
            "user_properties": user,
            "system_properties": defaults | system,
        }

    async def send(self, case: str, **message: Any) -> Json:
        """Send a message and return its entry in the response."""
        (response,) = await self.call("SendMessage", case, messages=[self.message(**message)])
        return response.get("entries", [{}])[0]

    async def receive(self, case: str, **changes: Any) -> Json:
        """Receive messages and return the entry that acknowledges the first one."""
        return entry_of(next(iter(await self.receive_all(case, **changes)), {}))

    async def receive_all(self, case: str, **changes: Any) -> list[Json]:
        """Receive messages and return their system properties."""
        defaults = {
            "group": self.resource,
            "message_queue": self.queue,
            "filter_expression": {"type": "TAG", "expression": "*"},
            "batch_size": 8,
            "invisible_duration": "120s",
            "long_polling_timeout": "6s",
        }
        responses = await self.call("ReceiveMessage", case, **defaults | changes)
        return [
            response["message"]["system_properties"]
            for response in responses
            if "message" in response
        ]

    async def drain(self, case: str, **changes: Any) -> None:
        """Receive and acknowledge messages until there are none, and record their tags in order.

        The tags are recorded per lite topic, because the order between lite topics is arbitrary.
        """
        tags: dict[str, list[str]] = {}
        unrecorded = evolve(self, responses={})
        while True:
            unrecorded.responses.clear()
            messages = await unrecorded.receive_all(case, **changes)
            if not messages:
                break
            for message in messages:
                tags.setdefault(message.get("lite_topic", "topic"), []).append(message["tag"])
            await unrecorded.in_group("AckMessage", case, entries=list(map(entry_of, messages)))
        ((last, *_),) = unrecorded.responses.values()
        delivered = {name: " ".join(found) for name, found in tags.items()}
        self.record(f"drain: {case}", [last | {"delivered": delivered}])

    async def in_group(self, method: str, case: str, **request: Any) -> Json:
        defaults = {"topic": self.resource, "group": self.resource}
        return (await self.call(method, case, **defaults | request))[0]

    @property
    def _id_prefix(self) -> str:
        return "01" + hashlib.sha256(self.name.encode()).hexdigest()[:28].upper()


def entry_of(properties: Json) -> Json:
    """Return the fields that identify a received message in later calls."""
    return {name: properties.get(name) for name in ("message_id", "receipt_handle", "lite_topic")}

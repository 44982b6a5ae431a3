"""A gateway's errors neither lose a chunk nor stop another topic, with real processes."""

from pathlib import Path

import pytest

from chaos.nemesis.bucket import BucketProxy, open_bucket_proxy
from dledger_py.broker.archive.bucket import parse_object_name
from dledger_py.client.errors import ResponseError
from tests.archive.small_cluster import open_scene
from tests.migration.apache.application import JavaError, eventually
from toolchain.seaweed import Seaweed


def error_response(status: int, body: bytes) -> bytes:
    head = b"HTTP/1.1 %d Error\r\nConnection: close\r\nContent-Length: %d\r\n\r\n"
    return head % (status, len(body)) + body


async def test_the_errors_of_one_object_affect_only_its_readers(
    seaweed: Seaweed, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    forward, broken = BucketProxy._respond, set()
    response = b""

    async def respond(proxy: BucketProxy, request: bytes) -> bytes:
        """Fail the first chunk that is read once there is a response, and no other object."""
        method, target, _rest = request.split(b" ", 2)
        if response and method == b"GET" and target.endswith(b".chunk") and not broken:
            broken.add(target)
        return response if target in broken else await forward(proxy, request)

    monkeypatch.setattr(BucketProxy, "_respond", respond)
    async with open_bucket_proxy(seaweed.ports["s3.port"]) as proxy:
        monkeypatch.setattr(Seaweed, "settings", seaweed.settings | {"endpoint": proxy.endpoint})
        async with open_scene(tmp_path, seaweed) as scene:
            admin = scene.cluster.admin()
            await scene.create("Bills", "+reserve.mode=forever")
            for topic in ("Orders", "Bills"):
                await scene.send(topic, 0)
            await scene.push_out_of_the_log()

            async def pop_orders() -> None:
                with pytest.raises(JavaError, match="the object store is failing"):
                    await scene.java.pop("workers", "Orders", count=32, invisible_ms=60_000)

            response = error_response(403, b"<Error><Code>InvalidObjectState</Code></Error>")
            await pop_orders()
            bills = await scene.java.pop("billing", "Bills", count=32, invisible_ms=60_000)
            assert 10 == len(bills)

            response = error_response(404, b"default backend - 404")
            term, sequence = parse_object_name(next(iter(broken)).decode().rpartition("/")[2])[1]

            async def is_refused_for_404() -> bool:
                with pytest.raises(ResponseError, match="the bucket is failing") as raised:
                    await admin.give_up_chunk(
                        scene.cluster.broker_name, f"{term}-{sequence}", lost_messages_max=10
                    )
                return "404" in str(raised.value)

            await eventually(is_refused_for_404, "the refusal to name the new error")
            await pop_orders()
            assert not await admin.unreadable_chunks()

            response = b""
            broken.clear()
            assert scene.sent["Orders", 0] == await scene.read("Orders", 0)

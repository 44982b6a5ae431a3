"""Tests that no rejection reaches a client that would read it as an empty result or as success."""

from types import SimpleNamespace

import pytest

from dledger_py.remoting.commands.clients import GetConsumerIds
from dledger_py.remoting.commands.offsets import GetMinOffset, QueryConsumerOffset
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.misread_rejections import writer_for
from dledger_py.remoting.router import Response, respond
from dledger_py.remoting.wire.frame import Frame, Framer, encode_frame
from dledger_py.remoting.wire.message import parse_offset_message_id
from dledger_py.remoting.wire.schema import encode
from tests.broker.leadership.waiting_requests import send_nowait
from tests.broker.running_brokers import GROUP, brokers, dial, send
from tests.polling import wait_until

QUERY = QueryConsumerOffset(consumer_group=GROUP, topic="orders", queue_id=0)
LIST = GetConsumerIds(consumer_group=GROUP)
NO_CONSUMERS = b'{"consumerIdList":[]}'
JAVA_4, JAVA_5, GO, ALI_ONS, CPP = (
    ("JAVA", 409),
    ("JAVA", 413),
    ("GO", 317),
    ("JAVA", 121),
    ("CPP", 63),
)


async def outcome(member, software, request, *, frozen=False):
    """Return the code and the body or offset that a client receives, or None for no response."""

    def frame(request, opaque):
        language, version = software
        how = {"language": language, "version": version, "opaque": opaque}
        return encode_frame(Frame(code=request.code, fields=encode(request), **how))

    context, marker = member.broker.context, GetMinOffset(topic="orders", queue_id=0)
    client = send_nowait(member.address, frame(request, 1) + frame(marker, 2))
    if frozen:
        context.freezes.frozen_at_s = 0
    async with client.stream:
        frames = await client.receive_frames()
        await wait_until(
            lambda: not any(c.outstanding_requests for c in context.server._connections.values())
        )
        await client.send(frame(marker, 3))
        while frames[-1].opaque != 3:
            frames += await client.receive_frames()
    return next(((f.code, f.body or f.fields.get("offset")) for f in frames if f.opaque == 1), None)


@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_only_the_rejections_that_a_client_would_misread_are_replaced(tmp_path, role):
    async with brokers(tmp_path, 3) as group:
        await group.start()
        leader = await group.wait_leader()
        member = leader if role == "leader" else (await group.wait_followers())[0]
        async with dial(leader) as client:
            sent = await send(client, "orders")
        position = parse_offset_message_id(sent.header.msg_id)[-1]
        stored = SendBack(offset=position, group="TOOLS_CONSUMER", delay_level=0)
        missing = SendBack(offset=1, group="TOOLS_CONSUMER", delay_level=0)
        rejected = SendBack(offset=position, group="unknown", delay_level=0)
        unknown = QueryConsumerOffset(consumer_group=GROUP, topic="unknown", queue_id=0)
        cases = [
            (JAVA_4, QUERY, True, (0, None)),
            (ALI_ONS, QUERY, True, (0, "-2")),
            (CPP, QUERY, True, (0, "-2")),
            (JAVA_5, QUERY, True, (14, None)),
            (GO, QUERY, True, (14, None)),
            (JAVA_4, QUERY, False, (0, "0")),
            (JAVA_4, unknown, False, (22, None)),
            (ALI_ONS, unknown, False, (22, None)),
            (CPP, stored, True, (0, None)),
            (GO, rejected, False, None),
            (GO, missing, False, (1, None)),
            (GO, stored, False, (0, None)),
            (JAVA_4, missing, False, (1, None)),
            (GO, LIST, True, None),
            (JAVA_4, LIST, True, (14, None)),
            (ALI_ONS, LIST, True, (0, NO_CONSUMERS)),
            (ALI_ONS, LIST, False, (0, NO_CONSUMERS)),
            (ALI_ONS, rejected, False, (26, None)),
            (CPP, LIST, False, (1, None)),
        ]
        assert cases == [
            (software, request, frozen, await outcome(member, software, request, frozen=frozen))
            for software, request, frozen, _expected in cases
        ]


def test_ali_ons_is_told_that_it_may_not_list_the_consumers():
    frames, request = [], Frame(code=LIST.code, language="JAVA", version=121)
    connection = SimpleNamespace(respond=lambda _, head, body: frames.extend(Framer().feed(head)))
    respond(writer_for(connection, request), request, Response(code=16))
    assert [16] == [frame.code for frame in frames]

"""Tests that a client's report on one message survives a freeze or a leader change."""

import pytest

from dledger_py.broker.errors import NoLeader, OutcomeUnknown
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.frame import Frame, encode_frame, encode_request
from dledger_py.remoting.wire.message import parse_offset_message_id
from dledger_py.remoting.wire.schema import encode
from tests.broker.leadership.waiting_requests import send_nowait
from tests.broker.running_brokers import bodies, brokers, dial, pull, send

GROUP = "TOOLS_CONSUMER"


async def prepare_send_back(leader, language="CPP") -> bytes:
    async with dial(leader) as client:
        sent = await send(client, "orders", b"failed")
    position = parse_offset_message_id(sent.header.msg_id)[-1]
    fields = encode(SendBack(offset=position, group=GROUP, delay_level=-1))
    return encode_frame(Frame(code=SendBack.code, fields=fields, language=language))


async def response_to(member, request: bytes, *, frozen=False):
    client = send_nowait(member.address, request)
    if frozen:
        member.broker.context.freezes.frozen_at_s = 0
    async with client.stream:
        return (await client.receive_frames())[0]


async def test_only_outcomes_are_served_after_a_freeze(tmp_path) -> None:
    async with brokers(tmp_path, 3) as group:
        await group.start()
        leader = await group.wait_leader()
        request = await prepare_send_back(leader)
        for member in (leader, (await group.wait_followers())[0]):
            assert 0 == (await response_to(member, request, frozen=True)).code
        async with dial(leader) as client:
            assert [b"failed"] * 2 == bodies(await pull(client, f"%DLQ%{GROUP}"))
        served = set()
        for code in RequestCode:
            response = await response_to(leader, encode_request(code, 1, {}, b""), frozen=True)
            if "was frozen" not in (response.remark or ""):
                served.add(code.name)

    assert {
        "CONSUMER_SEND_MSG_BACK",
        "ACK_MESSAGE",
        "BATCH_ACK_MESSAGE",
        "END_TRANSACTION",
    } == served


@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_a_cpp_send_back_is_repeated_after_a_loss_of_leadership(tmp_path, monkeypatch, role):
    async with brokers(tmp_path, 3) as group:
        await group.start()
        leader = await group.wait_leader()
        member = leader if role == "leader" else (await group.wait_followers())[0]
        request = await prepare_send_back(leader)
        from_java = await prepare_send_back(leader, "JAVA")
        batch_type, errors = type(leader.broker.context.put_batch), []
        add = batch_type.add

        def add_or_fail(batch, messages, stored, failed):
            failed(errors.pop()) if errors else add(batch, messages, stored, failed)

        monkeypatch.setattr(batch_type, "add", add_or_fail)
        for error in (OutcomeUnknown(), NoLeader()):
            errors.append(error)
            assert 0 == (await response_to(member, request)).code
        errors.append(OutcomeUnknown())
        assert 1 == (await response_to(member, from_java)).code
        if member is leader:  # It repeats only once, and the first attempt may have been stored.
            errors += [NoLeader(), OutcomeUnknown()]
            assert 1 == (await response_to(member, request)).code
        async with dial(leader) as client:
            assert [b"failed"] * 2 == bodies(await pull(client, f"%DLQ%{GROUP}"))

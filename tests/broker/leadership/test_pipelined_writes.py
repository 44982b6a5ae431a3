"""Tests that one connection's sends keep their order when the roles of real brokers change."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from attrs import define, evolve, field

from dledger_py.broker.errors import NoLeader, OutcomeUnknown
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.local_socket import LocalServers
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.frame import Frame, encode_request
from dledger_py.remoting.wire.schema import encode
from tests.broker.running_brokers import BrokerGroup, Member, brokers, dial
from tests.polling import PATIENCE_S, wait_until

pytestmark = pytest.mark.usefixtures("patient_handovers")


@define(eq=False)
class Send:
    sent_at: float = 0.0
    due: float = 0.0
    deadline: float = 0.0
    response: Frame | None = None

    def set_response(self, frame: Frame) -> None:
        self.response = frame

    def fail(self, error: Exception) -> None:
        """Leave the send without a response."""


@define(eq=False)
class Pipeline:
    """Sends to one queue over one connection, without waiting for responses."""

    connection: object
    sends: list[Send] = field(factory=list)

    def send(self, count: int, topic: str = "orders") -> None:
        for _ in range(count):
            properties = f"UNIQ_KEY\x01{len(self.sends):032X}\x02"
            request = SendMessage(
                producer_group="pg", topic=topic, queue_id=0, properties=properties
            )
            opaque = self.connection.next_opaque()
            data = encode_request(RequestCode.SEND_MESSAGE, opaque, encode(request), b"x")
            self.sends.append(Send())
            assert self.connection.try_start(opaque, data, PATIENCE_S, self.sends[-1])

    async def send_forever(self) -> None:
        while True:
            if len(self.sends) < 200 or self.sends[-200].response:
                self.send(2)
            await trio.lowlevel.checkpoint()

    async def results(self) -> list[int | str]:
        """Return the offset of each send, or the remark of its error."""
        await wait_until(lambda: all(send.response for send in self.sends))
        responses = [send.response for send in self.sends]
        return [r.remark if r.code else int(r.fields["queueOffset"]) for r in responses]


@asynccontextmanager
async def three_members(folder) -> AsyncIterator[tuple[BrokerGroup, Member, list[Member]]]:
    async with brokers(folder, 3) as group:
        await group.start()
        await group.wait_initialised()
        leader = await group.wait_leader()
        async with dial(leader) as client:
            request = CreateTopic(topic="orders", read_queue_nums=1, write_queue_nums=1, perm=6)
            await client.call(request, timeout_s=PATIENCE_S)
        yield group, leader, await group.wait_followers()


@pytest.mark.parametrize("is_local", [False, True])
async def test_pipelined_sends_keep_their_order_through_every_transfer(tmp_path, is_local) -> None:
    async with three_members(tmp_path) as (group, leader, (member, other)), dial(member) as client:
        pipeline = Pipeline(client)
        pipeline.send(1)
        await pipeline.results()
        if is_local:
            assert LocalServers([member.broker.context]).try_attach(client)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pipeline.send_forever)
            for successor in (member, other, leader, member):
                await (await group.wait_leader()).broker.context.leadership.hand_over(
                    successor.node
                )
                await group.wait_until(lambda successor=successor: successor.leads)
                last = pipeline.sends[-1]
                await wait_until(lambda last=last: last.response)
            nursery.cancel_scope.cancel()
        results = await pipeline.results()

    assert list(range(len(results))) == results


def hold_sends_at(leader: Member) -> list:
    """Make a member keep the sends that it receives, and return their contexts."""
    held, routes = [], leader.broker.context.routes

    def hold(request, context):
        held.append(context)
        return context.deferred()

    route = routes.by_code[RequestCode.SEND_MESSAGE]
    by_code = {**routes.by_code, RequestCode.SEND_MESSAGE: evolve(route, method=hold)}
    leader.broker.context.server.use_routes(evolve(routes, by_code=by_code, bulk=None))
    return held


@pytest.mark.parametrize("error", [NoLeader(), OutcomeUnknown()], ids=["rejected", "unknown"])
async def test_an_elected_member_first_stores_the_sends_that_it_had_forwarded(
    tmp_path, error
) -> None:
    async with three_members(tmp_path) as (_, leader, (member, _)), dial(member) as client:
        pipeline, held = Pipeline(client), hold_sends_at(leader)
        context = member.broker.context
        pipeline.send(20)
        pipeline.send(1, "missing")
        await wait_until(lambda: len(held) == 21)
        await leader.broker.context.leadership.hand_over(member.node)
        await wait_until(lambda: context.ledger.view.ready and context.deduplication_loader.loaded)
        pipeline.send(20)
        await wait_until(
            lambda: context.leadership._pending.total == 41 or pipeline.sends[-1].response
        )
        for request in held:
            request.deferred().refuse(error)
        results = await pipeline.results()

    remark = results.pop(20)
    assert list(range(40)) == results
    assert isinstance(error, OutcomeUnknown) == (OutcomeUnknown().remark == remark)

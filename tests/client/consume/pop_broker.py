"""An in-memory broker for pop consumers that run on Trio's mock clock."""

from collections import Counter
from contextlib import asynccontextmanager
from functools import partial
from itertools import count
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import trio

from dledger_py.client.environment import DEFAULT_ENVIRONMENT
from dledger_py.client.errors import CallTimedOut, ResponseError
from dledger_py.client.queues import Queue
from dledger_py.client.services import Services
from dledger_py.client.transport.tasks import open_tasks
from dledger_py.remoting.commands.pop import (
    AckMessage,
    AckMessages,
    InvisibleTimeReply,
    PollingInfo,
    PollingInfoReply,
    PopReply,
    ReportFailure,
    decode_handle,
)
from dledger_py.remoting.wire.message import encode_record

INVISIBLE_S = 6
LATENCY_S = 0.002
EPOCH_MS = 1_700_000_000_000


class Broker:
    """An in-memory broker with one queue per topic.

    Like Apache's broker, it keeps a pop suspended after the consumer has left.
    """

    def __init__(self, **messages: int) -> None:
        self.visible_at = {(t, n): 0.0 for t, number in messages.items() for n in range(number)}
        self.handles: dict[tuple[str, int], int] = {}
        self.attempts: Counter[tuple[str, int]] = Counter()
        self.renewals = 0
        self.polls: Counter[str] = Counter()
        self.polling_requests = 0
        self.changes = []
        self.down_until = {}
        self.refuses_changes = 0
        self.takes_zero_for_now = True
        self.body, self.transit_s = b"job", 0
        self._stamps = count(1)

    def software(self, _queue):
        return None

    def is_apache(self, _queue):
        return False

    def leave(self, _group):
        self.attempts_at_leave = dict(self.attempts)

    async def request_once(self, queue, pop, _timeout_s, _accepted=()):
        await trio.sleep(LATENCY_S)
        if isinstance(pop, PollingInfo):
            self.polling_requests += 1
            return SimpleNamespace(header=PollingInfoReply(polling_num=self.polls[queue.topic]))
        self.last_pop = pop
        self.polls[queue.topic] += 1
        try:
            return await self._poll(queue, pop)
        finally:
            self.polls[queue.topic] -= 1

    async def _poll(self, queue, pop):
        born_ms = pop.born_time or (EPOCH_MS if self.takes_zero_for_now else 0)
        deadline = trio.current_time() + (born_ms + pop.poll_time - EPOCH_MS) / 1000
        while trio.current_time() < deadline:
            keys = [key for key in self.visible_at if key[0] == queue.topic]
            visible = [key for key in keys if self.visible_at[key] <= trio.current_time()]
            if visible and not (pop.order and visible != keys):
                reply = self._give(visible[: pop.max_msg_nums if self.body == b"job" else 1], pop)
                if self.transit_s:
                    await trio.sleep(self.transit_s)
                return reply
            await trio.sleep(0.25)
        return SimpleNamespace(code=210, header=PopReply())

    def _give(self, keys, pop):
        stamp = next(self._stamps)
        for key in keys:
            self.visible_at[key] = trio.current_time() + pop.invisible_time / 1000
            self.handles[key] = stamp
            self.attempts[key] += 1
        header = PopReply(
            pop_time=stamp,
            rest_num=sum(at <= trio.current_time() for at in self.visible_at.values()),
            invisible_time=pop.invisible_time,
            start_offset_info=f"0 0 {keys[0][1]}",
            msg_offset_info=f"0 0 {','.join(str(offset) for _topic, offset in keys)}",
        )
        body = b"".join(record_of(key, self.body) for key in keys)
        return SimpleNamespace(code=0, header=header, body=body)

    async def request(self, queue, request, timeout_s, body=b""):
        if (down_s := self.down_until.get(queue.topic, 0) - trio.current_time()) > 0:
            await trio.sleep(min(down_s, timeout_s))
            if down_s > timeout_s:
                raise CallTimedOut("the broker is down")
        await trio.sleep(LATENCY_S)
        if isinstance(request, AckMessages | ReportFailure):
            raise ResponseError(3, "not supported")
        key = (request.topic, request.offset)
        is_valid = decode_handle(request.extra_info).pop_ms == self.handles[key]
        is_valid &= trio.current_time() < self.visible_at.get(key, 0)
        if isinstance(request, AckMessage):
            return self.visible_at.pop(key) if is_valid else None
        self.changes.append(request)
        if self.refuses_changes or not is_valid:
            raise ResponseError(self.refuses_changes or 208, "refused")
        self.visible_at[key] = trio.current_time() + request.invisible_time / 1000
        self.handles[key] = next(self._stamps)
        self.attempts[key] -= request.suspend
        self.renewals += not request.suspend
        header = InvisibleTimeReply(
            pop_time=self.handles[key], invisible_time=request.invisible_time, revive_qid=0
        )
        return SimpleNamespace(header=header)

    @property
    def invisible(self) -> list[int]:
        return [key[1] for key, at in self.visible_at.items() if at > trio.current_time()]


def record_of(key: tuple[str, int], body: bytes) -> bytes:
    return encode_record(
        topic=key[0],
        queue_id=0,
        queue_offset=key[1],
        flag=0,
        sys_flag=0,
        born_timestamp_ms=0,
        born_host=bytes(8),
        store_timestamp_ms=0,
        store_host=bytes(8),
        body=body,
    )


@asynccontextmanager
async def fake_client(broker: Broker, clock_error_s: float = 0):
    """Yield the parts of a client that a consumer uses."""

    async def route(topic):
        return SimpleNamespace(addresses=(), read_queues=[Queue(topic, "broker-a", 0)])

    async with open_tasks() as tasks:
        services = SimpleNamespace(
            requester=broker,
            tasks=tasks,
            pool=SimpleNamespace(environment=DEFAULT_ENVIRONMENT, watch=None),
            routes=SimpleNamespace(get=route, get_cached=lambda topic: None),
            membership=AsyncMock(
                join=Mock(), leave=AsyncMock(side_effect=broker.leave), on_job_refused={}
            ),
            tracer=None,
        )
        services.group_start = partial(Services.group_start, services)

        def now_s():
            return EPOCH_MS / 1000 + clock_error_s

        yield SimpleNamespace(_services=services, _now_s=now_s, _metrics=None)

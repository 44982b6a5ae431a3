"""Tests of reading a topic without a consumer group."""

from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
import trio.testing

from dledger_py.admin.messages.topic_reader import open_tail
from dledger_py.client import ClientError, PullStatus, Queue, ResponseError
from dledger_py.remoting.wire.codes import ResponseCode

START = datetime.fromtimestamp(0, UTC)


class OneQueue:
    """A fake client for a topic with one endless queue. It can also reject every pull."""

    def __init__(self, refusal: ResponseError | None = None) -> None:
        self._refusal = refusal

    async def queues(self, topic: str) -> list[Queue]:
        return [Queue(topic=topic, broker="broker-a", queue_id=0)]

    async def max_offset(self, topic: str, queue_id: int, *, broker: str) -> int:
        return 100

    async def min_offset(self, topic: str, queue_id: int, *, broker: str) -> int:
        return 0

    async def search_offset(self, topic: str, queue_id: int, at: datetime, *, broker: str) -> int:
        return 0

    async def pull(self, topic, queue_id, offset, _count, **_: Any) -> SimpleNamespace:
        if self._refusal is not None:
            raise self._refusal
        message = SimpleNamespace(queue_offset=offset)
        return SimpleNamespace(
            messages=[message], next_offset=offset + 1, max_offset=100, status=PullStatus.FOUND
        )


def _unexpected_error(error: ClientError) -> None:
    raise AssertionError(error)


async def read(client: Any, ending: type[BaseException] | None = None) -> None:
    async with open_tail(client, "T", start=START, on_failure=_unexpected_error) as messages:
        async for _ in messages:
            if ending is not None:
                raise ending


async def test_a_tail_holds_the_backlog_of_few_queues_at_a_time() -> None:
    client: Any = OneQueue()
    client.queues = AsyncMock(return_value=[Queue("T", "broker-a", number) for number in range(16)])
    client.pull = pull = AsyncMock(side_effect=client.pull)
    async with open_tail(client, "T", start=START, on_failure=_unexpected_error) as messages:
        await trio.testing.wait_all_tasks_blocked()
        assert 2 == pull.call_count
        for _ in range(20):
            await anext(messages)

    assert 16 == len({call.args[1] for call in pull.call_args_list})


async def test_a_rejected_filter_expression_stops_the_reader() -> None:
    refusal = ResponseError(ResponseCode.SUBSCRIPTION_PARSE_FAILED, "no expression")

    with pytest.raises(ResponseError, match="no expression"):
        await read(OneQueue(refusal))


@pytest.mark.parametrize("ending", [BrokenPipeError, KeyboardInterrupt])
async def test_an_exception_in_the_reader_propagates_unchanged(ending: type[BaseException]) -> None:
    with pytest.raises(ending):
        await read(OneQueue(), ending)

"""Tests of the errors that stop reading a topic without a consumer group."""

from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import pytest

from dledger_py.admin.topic_reader import open_tail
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

    async def pull(self, topic: str, queue_id: int, offset: int, **_: Any) -> SimpleNamespace:
        if self._refusal is not None:
            raise self._refusal
        message = SimpleNamespace(queue_offset=offset)
        return SimpleNamespace(messages=[message], next_offset=offset + 1, status=PullStatus.FOUND)


def _unexpected_error(error: ClientError) -> None:
    raise AssertionError(error)


async def read(client: Any, ending: type[BaseException] | None = None) -> None:
    async with open_tail(client, "T", start=START, on_failure=_unexpected_error) as messages:
        async for _ in messages:
            if ending is not None:
                raise ending


async def test_a_rejected_filter_expression_stops_the_reader() -> None:
    refusal = ResponseError(ResponseCode.SUBSCRIPTION_PARSE_FAILED, "no expression")

    with pytest.raises(ResponseError, match="no expression"):
        await read(OneQueue(refusal))


@pytest.mark.parametrize("ending", [BrokenPipeError, KeyboardInterrupt])
async def test_an_exception_in_the_reader_propagates_unchanged(ending: type[BaseException]) -> None:
    with pytest.raises(ending):
        await read(OneQueue(), ending)

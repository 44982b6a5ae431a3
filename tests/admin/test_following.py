"""Reading a topic without a group: what ends it, and with which error."""

from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import pytest

from dledger_py.admin.topic_tail import open_tail
from dledger_py.client import ClientError, PullStatus, Queue, ResponseError
from dledger_py.remoting.wire.codes import ResponseCode

START = datetime.fromtimestamp(0, UTC)


class OneQueue:
    """A client of a topic whose only queue has messages without end, or refuses every pull."""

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


def _not_told(error: ClientError) -> None:
    raise AssertionError(error)


async def read(client: Any, ending: type[BaseException] | None = None) -> None:
    async with open_tail(client, "T", start=START, on_failure=_not_told) as messages:
        async for _ in messages:
            if ending is not None:
                raise ending


async def test_a_refused_expression_ends_the_reading() -> None:
    refusal = ResponseError(ResponseCode.SUBSCRIPTION_PARSE_FAILED, "no expression")

    with pytest.raises(ResponseError, match="no expression"):
        await read(OneQueue(refusal))


@pytest.mark.parametrize("ending", [BrokenPipeError, KeyboardInterrupt])
async def test_what_ends_the_reader_comes_through_as_it_is(ending: type[BaseException]) -> None:
    with pytest.raises(ending):
        await read(OneQueue(), ending)

"""Tests of sending failed messages back to the broker: retries, redelivery and commits."""

import anyio
import pytest
from attrs import define, field

from dledger_py.client import Client, Message
from dledger_py.client import consumer as consumer_module
from dledger_py.remoting.retry_policies import delay_level
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.frame import Frame, encode_response
from tests.client.fake_broker import Cluster, connected
from tests.client.fake_servers import Peer, on_both_loops

pytestmark = pytest.mark.usefixtures("quick_retries")

SEND_V1, SEND_BACK = 10, 36
RETRIES = "%RETRY%g"


@define
class Returns:
    """A fake broker handler that accepts or rejects messages that are sent back."""

    cluster: Cluster
    code: int = 0
    answers: bool = True
    fields: list[dict[str, str]] = field(factory=list)

    def __attrs_post_init__(self) -> None:
        self.cluster.broker.handlers[SEND_BACK] = self.take
        for number in range(3):
            self.cluster.store.append("t", 0, b"%d" % number, f"UNIQ_KEY\x01u{number}\x02")

    def take(self, peer: Peer, frame: Frame) -> bytes | None:
        self.fields.append(frame.fields)
        if not self.answers:
            return None
        return encode_response(frame, self.code, remark="no such group" if self.code else None)

    @property
    def levels(self) -> list[tuple[str, str]]:
        return [(request["originMsgId"], request["delayLevel"]) for request in self.fields]

    @property
    def committed(self) -> int | None:
        return self.cluster.store.committed.get(("g", "t", 0))


async def consumed(mq: Client, count: int, fail: str = "u1", **options: object) -> list[Message]:
    """Consume messages in a loop whose handler fails for one message."""
    found = []
    async with mq.consumer("g", "t", from_="first", **options) as messages:  # type: ignore[arg-type]
        async for message in messages:
            found.append(message)
            async with message.ack_on_success():
                if message.message_id == fail:
                    raise ValueError("no")
            if len(found) == count:
                break
    return found


@on_both_loops
async def test_a_failed_message_is_sent_back_and_the_offset_advances() -> None:
    async with connected() as (cluster, mq):
        returns = Returns(cluster)
        await consumed(mq, 3)

        (sent,) = returns.fields
        assert (sent["offset"], sent["group"], sent["delayLevel"]) == ("1000", "g", "0")
        assert (sent["originMsgId"], sent["originTopic"]) == ("u1", "t")
        assert "maxReconsumeTimes" not in sent
        assert returns.committed == 3


@on_both_loops
async def test_the_consumer_sets_the_maximum_number_of_retries() -> None:
    async with connected() as (cluster, mq):
        returns = Returns(cluster)
        await consumed(mq, 3, max_reconsume_times=0)

        assert [request["maxReconsumeTimes"] for request in returns.fields] == ["0"]


@on_both_loops
async def test_retry_after_becomes_a_delay_level() -> None:
    async with connected() as (cluster, mq):
        returns = Returns(cluster)
        async with mq.consumer("g", "t", from_="first") as messages:
            (await anext(messages)).nack()
            (await anext(messages)).nack(retry_after=7)
            third = await anext(messages)
            third.reject()
            third.ack()  # Only the first call takes effect.

        assert sorted(returns.levels) == [("u0", "0"), ("u1", "3"), ("u2", "-1")]
        assert returns.committed == 3


@on_both_loops
async def test_a_message_is_redelivered_locally_if_its_send_back_fails() -> None:
    async with connected() as (cluster, mq):
        returns = Returns(cluster, code=26)
        fails = [True, True]
        seen = []
        async with mq.consumer("g", "t", from_="first") as messages:
            async for message in messages:
                seen.append((message.message_id, message.delivery_attempt))
                async with message.ack_on_success(retry_after=0):
                    if message.message_id == "u1" and fails:
                        fails.pop()
                        raise ValueError("no")
                if len(seen) == 5:
                    break

        assert sorted(seen) == [("u0", 1), ("u1", 1), ("u1", 2), ("u1", 3), ("u2", 1)]
        assert len(returns.fields) == 2
        assert returns.committed == 3


@on_both_loops
async def test_a_pending_send_back_counts_towards_concurrency_and_delays_the_commit() -> None:
    async with connected() as (cluster, mq):
        returns = Returns(cluster, answers=False)
        async with mq.consumer("g", "t", from_="first", concurrency=1) as messages:
            (await anext(messages)).nack()
            await cluster.broker.wait_for(lambda: bool(returns.fields))
            with anyio.move_on_after(0.02) as scope:
                await anext(messages)
            assert scope.cancelled_caught

            returns.answers = True
            await cluster.broker.drop_all()  # The request without a response is retried.
            assert (await anext(messages)).message_id == "u1"

        assert [level for _, level in returns.levels] == ["0", "0"]
        assert returns.committed == 1


@on_both_loops
async def test_closing_waits_for_pending_send_backs() -> None:
    async with connected() as (cluster, mq):
        returns = Returns(cluster)
        async with mq.consumer("g", "t", from_="first") as messages:
            (await anext(messages)).nack()

        assert returns.levels == [("u0", "0")]
        assert returns.committed == 1


@on_both_loops
async def test_an_acknowledgement_after_leaving_the_group_has_no_effect() -> None:
    async with connected() as (cluster, mq):
        returns = Returns(cluster)
        async with mq.consumer("g", "t", from_="first") as messages:
            left = [await anext(messages) for _ in range(3)]
        left[0].nack()
        left[1].reject()
        left[2].ack()

        assert returns.fields == []
        assert returns.committed == 0


def test_closing_does_not_wait_forever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consumer_module, "CLOSE_TIMEOUT_S", 0.05)

    async def main() -> None:
        async with connected() as (cluster, mq):
            returns = Returns(cluster, answers=False)
            async with mq.consumer("g", "t", from_="first") as messages:
                (await anext(messages)).nack()
                await cluster.broker.wait_for(lambda: bool(returns.fields))

            assert returns.committed == 0

    anyio.run(main)


@on_both_loops
async def test_a_cancelled_block_does_not_count_as_a_failure() -> None:
    async with connected() as (cluster, mq):
        returns = Returns(cluster)
        async with mq.consumer("g", "t", from_="first", concurrency=1) as messages:
            with anyio.CancelScope() as scope:
                async with (await anext(messages)).ack_on_success():
                    scope.cancel()
                    await anyio.sleep_forever()
            ids = []
            for _ in range(3):
                message = await anext(messages)
                ids.append(message.message_id)
                message.ack()

        assert sorted(ids) == ["u0", "u1", "u2"]
        assert returns.fields == []


@on_both_loops
async def test_the_retry_count_comes_from_the_broker() -> None:
    async with connected() as (cluster, mq):
        cluster.names.route(RETRIES, cluster.broker)
        cluster.store.append(RETRIES, 0, b"again", "RETRY_TOPIC\x01t\x02UNIQ_KEY\x01u9\x02", 2)
        async with mq.consumer("g", "t") as messages:
            message = await anext(messages)
            message.ack()

        assert (message.topic, message.queue.topic) == ("t", RETRIES)
        assert (message.reconsume_times, message.delivery_attempt) == (2, 3)


@pytest.mark.parametrize(
    "after_s, level",
    [(0, 1), (1, 1), (1.01, 2), (10, 3), (30.5, 5), (60, 5), (600, 14), (7200, 18), (10**9, 18)],
)
def test_a_duration_is_rounded_up_to_a_delay_level(after_s: float, level: int) -> None:
    assert level == delay_level(after_s)


@pytest.mark.parametrize("span", [-1, float("nan")])
def test_a_negative_retry_delay_is_rejected(span: float) -> None:
    async def main() -> None:
        async with connected() as (cluster, mq):
            Returns(cluster)
            async with mq.consumer("g", "t", from_="first") as messages:
                with pytest.raises(ValueError, match="must not be negative"):
                    (await anext(messages)).nack(retry_after=span)

    anyio.run(main)


@pytest.mark.parametrize("is_rejected", [False, True])
async def test_a_failed_message_that_the_broker_has_deleted_is_copied(is_rejected) -> None:
    async with connected() as (cluster, mq):
        returns, broker = Returns(cluster), cluster.broker
        cluster.names.route(RETRIES, broker, queues=1)
        broker.handlers[SEND_BACK] = lambda peer, frame: encode_response(
            frame, 1, remark="look message by offset failed, 0"
        )
        broker.handlers[SEND_V1] = lambda peer, frame: broker._stored(frame, 0, 0, 1)
        async with mq.consumer("g", "t", from_="first") as messages:
            message = await anext(messages)
            (message.reject if is_rejected else message.nack)(reason="no stock")

        (copy,) = broker.requests_of(SEND_V1)
        properties = props.decode(copy.fields["properties"])
        assert (RETRIES, b"0") == (copy.fields["topic"], copy.body)
        assert is_rejected == (copy.fields["maxReconsumeTimes"] == "0")
        assert (
            "no stock" == properties[props.DEAD_LETTER_REASON if is_rejected else props.LAST_ERROR]
        )
        assert 1 == returns.committed

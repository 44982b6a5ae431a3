"""Tests of consuming and pulling with SQL92 filter expressions."""

import json

import pytest

from dledger_py.client import ConsumerFailed, Sql
from dledger_py.client.consume import assignment
from dledger_py.remoting.commands.heartbeats import decode_heartbeat
from dledger_py.remoting.wire.frame import encode_response
from tests.client.fake_broker import BEAT, PULL, connected
from tests.client.fake_servers import on_both_loops

CHECK = 46
WRONG = "parse the consumer's subscription failed: line 1, column 9: a number is expected"


@pytest.fixture(autouse=True)
def _fast_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(assignment, "REBALANCE_RETRY_S", 0.01)


@on_both_loops
async def test_an_sql_expression_is_sent_in_heartbeats_and_pulls() -> None:
    async with connected() as (cluster, mq):
        cluster.store.append("t", 0, b"x", "TAGS\x01any\x02amount\x017\x02")
        checked = []

        def check(peer: object, frame: object) -> bytes:
            checked.append(json.loads(frame.body)["subscriptionData"])  # type: ignore[attr-defined]
            return encode_response(frame, 0)  # type: ignore[arg-type]

        cluster.broker.handlers[CHECK] = check
        consumer = mq.consumer("g", {"t": Sql("amount > 5"), "u": "a || b"}, from_="first")
        async with consumer as messages:
            message = await anext(messages)
            message.ack()
        assert message.properties["amount"] == "7"

        (checked_subscription,) = checked
        assert (checked_subscription["subString"], checked_subscription["expressionType"]) == (
            "amount > 5",
            "SQL92",
        )
        (consumer_data,) = decode_heartbeat(
            cluster.broker.requests_of(BEAT)[-1].body
        ).consumer_data_set
        assert {
            (
                subscription.topic,
                subscription.sub_string,
                subscription.expression_type,
                frozenset(subscription.tags_set),
            )
            for subscription in consumer_data.subscription_data_set
        } == {
            ("t", "amount > 5", "SQL92", frozenset()),
            ("u", "a || b", "TAG", frozenset("ab")),
            ("%RETRY%g", "*", "TAG", frozenset()),
        }
        pulled = cluster.broker.requests_of(PULL)[0].fields
        assert (pulled["subscription"], pulled["expressionType"]) == ("amount > 5", "SQL92")


@pytest.mark.parametrize("code", [23, 27, 1])
def test_an_invalid_expression_fails_with_the_brokers_reason(code: int) -> None:
    @on_both_loops
    async def refused() -> None:
        async with connected() as (cluster, mq):
            cluster.broker.handlers[CHECK] = lambda peer, frame: encode_response(
                frame, code, remark=WRONG
            )
            with pytest.raises(ConsumerFailed, match=r"'amount >' .* line 1, column 9") as raised:
                async with mq.consumer("g", {"t": Sql("amount >")}):
                    pass

        assert "docs/guide/features/filters.md" in raised.value.hint
        assert not cluster.broker.requests_of(PULL)

    refused("trio")
    refused("asyncio")


@on_both_loops
async def test_a_broker_that_cannot_validate_an_expression_fails_the_first_pull() -> None:
    async with connected() as (cluster, mq):
        cluster.broker.handlers[PULL] = lambda peer, frame: encode_response(frame, 23, remark=WRONG)
        async with mq.consumer("g", {"t": Sql("amount >")}) as messages:
            with pytest.raises(ConsumerFailed, match="line 1, column 9"):
                await anext(messages)


@on_both_loops
async def test_pull_accepts_an_expression() -> None:
    async with connected() as (cluster, mq):
        await mq.pull("t", 0, 0, tags=Sql("a IS NULL"))

        pulled = cluster.broker.requests_of(PULL)[0].fields
        assert (pulled["subscription"], pulled["expressionType"]) == ("a IS NULL", "SQL92")


@pytest.mark.parametrize("expression", ["", "  ", None])
def test_an_empty_expression_is_rejected(expression: str) -> None:
    with pytest.raises(ValueError, match="non-empty string"):
        Sql(expression)

"""`consumerStatus` with real Python consumers."""

import json

import pytest

from tests.admin.broker_groups import open_groups


@pytest.mark.parametrize(
    "kind, consume_type", [("consumer", "CONSUME_PASSIVELY"), ("pop_consumer", "CONSUME_POP")]
)
async def test_a_python_consumer_reports_its_status(tmp_path, kind, consume_type):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a")
        await site.wait_listed("T", "a:4")
        await site.client.send("T", b"job")
        async with getattr(site.client, kind)("jobs", "T", from_="first") as consumer:
            await anext(consumer)
            result = await site.run("consumerStatus -g jobs --json")

    (status,) = json.loads(result.stdout).values()
    assert consume_type == status["properties"]["PROP_CONSUME_TYPE"]
    assert "T" in {subscription["topic"] for subscription in status["subscriptionSet"]}

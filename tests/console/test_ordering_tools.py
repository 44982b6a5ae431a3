"""Tests of the console and the command line with lite topics, priorities and message groups."""

import json
from contextlib import asynccontextmanager

import pytest

from dledger_py.admin import groups
from dledger_py.admin.definitions import definition_files, definitions
from dledger_py.admin.messages.dead_letters import dead_letters
from dledger_py.admin.requests.requester import ask
from dledger_py.client import connect
from dledger_py.remoting.commands import lite
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.pop import FROM_FIRST
from dledger_py.remoting.commands.send_back import SendBack
from tests.broker.pop.pop_harness import pop
from tests.console.scenes import MARKUP, open_orders, run
from tests.losses import first_offset
from tests.placement import create_in_one_group, first_group

pytestmark = pytest.mark.usefixtures("patient_console")


@asynccontextmanager
async def open_populated_console():
    """Yield a cluster with a lite group, and a group with a priority topic and a blocked key."""
    async with open_orders(one_group=True) as (visitor, admin):
        for topic, queues, attributes in (
            ("Sessions", 8, "+message.type=LITE,+lite.topic.expiration=60"),
            ("Jobs", 3, "+message.type=PRIORITY"),
        ):
            await create_in_one_group(admin.name_servers, topic, queues, attributes)
        await run(admin, "updateSubGroup -g agents --attributes +lite.bind.topic=Sessions")
        await run(admin, "send Sessions hello --lite-topic s1")
        await run(admin, "send Jobs urgent --priority 2")
        await visitor.submit("/topic/send", topic="Sessions", body="again", lite_topic="s1")
        await visitor.submit("/topic/send", topic="Jobs", body="soon", priority="2")
        async with connect(admin.name_servers[0]) as client:
            for key in (MARKUP, MARKUP, "order-7"):
                await client.send("Orders", b"x", group=key)
        address = await first_group(admin)
        one = {"consumer_group": "billing", "max_msg_nums": 1, "init_mode": FROM_FIRST}
        await ask(admin, address, pop(topic="Jobs", **one))
        for _ in range(2):
            await ask(admin, address, pop(topic="Orders", order=True, by_message_group=True, **one))
        change = lite.SubscriptionChange(
            action=lite.SubscriptionAction.PARTIAL_ADD,
            client_id=MARKUP,
            group="agents",
            topic="Sessions",
            lite_topic_set=("s1",),
        )
        body = encode_body(lite.SubscriptionChanges(subscription_set=(change,)))
        await ask(admin, address, lite.ChangeLiteSubscriptions(), body)
        yield visitor, admin


async def test_pages_and_commands_show_lag_subscribers_and_blocked_groups():
    async with open_populated_console() as (visitor, admin):
        first = await first_offset(admin)
        for path, text in (
            ("/group?name=billing", f"{MARKUP} broker-a / 0 {first:,} 0 1"),
            ("/group?name=billing", "Offset lag Jobs 2 2 Offsets"),
            ("/group?name=agents", "all lite topics 2"),
            ("/topic?name=Sessions", "Lite topics 1 Subscriptions 1"),
            ("/topic/lite?topic=Sessions&name=s1", f"{MARKUP} agents"),
            ("/topic/lite?topic=Sessions&name=s2", "does not exist"),
            (f"/group/lite-client?group=agents&client={MARKUP}", "1 lite topic"),
            ("/group/lite-lag?group=agents", "s1 2"),
        ):
            page = await visitor.get(path)
            assert text in page.text
            assert b"<i>" not in page.body
        for line, text in (
            ("blockedMessageGroups -g billing -t Orders", f"{MARKUP} broker-a 0 {first} 0 1"),
            ("consumerProgress -g billing", "#Priority #Diff Jobs 2 2"),
            ("consumerProgress -g agents", "Diff Total: 2"),
            ("getBrokerLiteInfo", "broker-a 1 2000000 1 1"),
            ("getParentTopicInfo -p Sessions", "1 1 60 min agents"),
            ("getLiteTopicInfo -p Sessions -l s1", f"agents {MARKUP}"),
            (f"getLiteClientInfo -g agents -c {MARKUP}", "Topic s1"),
            ("getLiteGroupInfo -g agents", "s1 2"),
            ("resetOffsetByTime -g agents -t Sessions -l s1 -o 1 --force", "broker-a -1 1"),
            ("getLiteGroupInfo -g agents -l s1", "broker-a 2 1 1"),
        ):
            assert text in await run(admin, line)
        assert "expected +key=value" in await run(admin, "updateSubGroup -g a --attributes b", 2)

        await visitor.submit("/group/reset?group=agents&topic=Sessions&to=end")
        assert 0 == (await admin.consumer_progress("agents")).lag


async def test_attributes_are_edited_exported_and_imported_and_dead_letters_are_resent():
    async with open_populated_console() as (visitor, admin):
        path = "/group/attributes?group=billing"
        refused = await visitor.submit(path, **{"priority.factor": "101"})
        assert "expected 0 to 100" in refused.text
        await visitor.submit(path, **{"priority.factor": "80"})
        await visitor.submit(path, **{"order.scope": "message_group"})
        exported = (await definitions.read_cluster(admin)).as_text()
        billing = json.loads(exported)["subscriptionGroupTable"]["billing"]
        assert {"order.scope": "message_group"} == billing["attributes"]

        async with connect(admin.name_servers[0]) as client:
            receipt = await client.send("Sessions", b"bad", lite_topic="s2")
            address = await first_group(admin)
            position = int(receipt.offset_message_id[-16:], 16)
            await ask(admin, address, SendBack(offset=position, group="agents", delay_level=-1))
            assert ["s2"] == [letter.lite_topic async for letter in dead_letters(client, "agents")]
        letter = f"broker=broker-a&queue=0&offset={await first_offset(admin, '%DLQ%agents')}"
        await visitor.submit(f"/group/resend?topic=%25DLQ%25agents&{letter}")
        assert "broker-a 2 0 2" in await run(admin, "getLiteGroupInfo -g agents -l s2")

    async with open_orders() as (_, admin):
        await groups.update(admin, "billing", {}, attributes="+order.scope=queue")
        plan = await definitions.plan(admin, definition_files.from_text(exported))
        await definitions.check(admin, plan)
        await definitions.apply(admin, plan)
        assert exported == (await definitions.read_cluster(admin)).as_text()

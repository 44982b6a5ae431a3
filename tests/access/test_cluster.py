"""Tests for denied topics and actions, as users see them in the client and the console."""

import trio

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.client import connect
from tests.console.scenes import open_orders, signed_in


async def test_user_denied_pub_or_sub_keeps_the_other_and_sees_only_allowed_dead_letters(tmp_path):
    ClusterKeys.create(tmp_path / "key")
    async with open_orders(tmp_path / "key") as (visitor, admin):
        for name, denied in (("writer", ["Sub", "Get"]), ("reader", ["Pub"])):
            await admin.create_user(name, "a secret")
            await admin.allow(name, ["*"], ["All"])
            await admin.deny(name, ["Topic:Orders"], denied)
        await admin.create_user("last", "a secret")
        await signed_in(visitor.port, "last")  # After this, the name server has all the policies.
        address = ";".join(admin.name_servers)
        with trio.fail_after(60):
            async with connect(address, access_key="writer", secret_key="a secret") as client:
                await client.send("Orders", b"confidential")
            async with (
                connect(address, access_key="reader", secret_key="a secret") as client,
                client.consumer("billing", "Orders", from_="first") as messages,
            ):
                (await anext(messages)).reject()

        writer, reader = [await signed_in(visitor.port, name) for name in ("writer", "reader")]
        queue = "topic=%25DLQ%25billing&broker=broker-a&queue=0"
        await reader.wait_for(f"/topic/queue?{queue}", "confidential")
        listing = (await writer.get(f"/topic/queue?{queue}")).text
        assert "you are not permitted to read this message" in listing
        assert "confidential" not in listing
        for page in ("/message", "/message/body"):
            assert 403 == (await writer.get(f"{page}?{queue}&offset=0")).status

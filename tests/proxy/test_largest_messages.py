"""The largest message that gRPC accepts survives a retry and becomes a dead letter."""

from dledger_py.proxy.proto import definition_pb2 as pb
from tests.proxy.consumers import change, forward, handles, receive
from tests.proxy.harness import message


async def test_the_largest_message_is_retried_and_forwarded_to_the_dead_letters(site):
    await site.create_topic()
    client, properties = site.client(), {"large": "x" * 16_000}
    for size in range(8_192, 0, -16):
        fields = {"trace_context": "t" * 8_192, "born_host": "h" * size, "tag": "p" * 370}
        if pb.OK == (await client.send(message(properties=properties, **fields))).status.code:
            break
    assert size < 8_192

    await change(client, *handles(await receive(client, 20)), 0)
    (retry,) = await receive(client, 20)
    assert pb.OK == (await forward(client, *handles([retry]))).code

    (letter,) = await site.stored("%DLQ%shop")
    assert ("orders", 2) == (retry.topic.name, retry.system_properties.delivery_attempt)
    assert properties["large"] == retry.user_properties["large"] == letter.property("large")
    assert "orders" == letter.property("RETRY_TOPIC")

"""Creates a topic in a whole cluster while one of its broker groups is down."""

from attrs import evolve

from dledger_py.admin.admin import Admin, new_topic_config, topic_request, with_settings
from dledger_py.remoting.wire.codes import ResponseCode


async def place_everywhere(
    admin: Admin, address: str, topic: str, attributes: str, **settings: int | None
) -> None:
    """Create a topic at one broker, which also plans it for the broker groups that are down.

    *settings* are fields of `TopicConfig`. Nothing happens if another broker group has the topic.
    """
    config = with_settings(new_topic_config(topic), **settings)
    request = evolve(topic_request(config, attributes), ledger_everywhere=True)
    await admin.ask(address, request, accept=(ResponseCode.SUCCESS, ResponseCode.TOPIC_NOT_EXIST))

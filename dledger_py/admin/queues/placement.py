"""Creates a topic in a whole cluster while one of its broker groups is down."""

from typing import Any

from attrs import evolve

from dledger_py.admin.admin import Admin, new_topic_config
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire.codes import ResponseCode


async def place_everywhere(
    admin: Admin, address: str, topic: str, attributes: str, **settings: int | None
) -> None:
    """Create a topic at one broker, which also plans it for the broker groups that are down.

    *settings* are fields of `TopicConfig`. Nothing happens if another broker group has the topic.
    """
    given: dict[str, Any] = {name: value for name, value in settings.items() if value is not None}
    config = evolve(new_topic_config(topic), **given)
    request = CreateTopic(
        topic=topic,
        read_queue_nums=config.read_queue_nums,
        write_queue_nums=config.write_queue_nums,
        perm=config.perm,
        order=config.order,
        attributes=attributes,
        ledger_everywhere=True,
    )
    await admin.ask(address, request, accept=(ResponseCode.SUCCESS, ResponseCode.TOPIC_NOT_EXIST))

"""The requests that create a topic as a side effect."""

from dledger_py.remoting.commands.heartbeats import (
    ConsumerData,
    Heartbeat,
    HeartbeatData,
    SubscriptionData,
    encode_heartbeat,
)
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic


def consumes(topic: str) -> bytes:
    group = ConsumerData(group_name="new", subscription_data_set=(SubscriptionData(topic=topic),))
    return encode_heartbeat(HeartbeatData(client_id="c1", consumer_data_set=(group,)))


CREATING = {
    "%RETRY%new": (Heartbeat(), consumes("TBW102")),
    "made": (CreateTopic(topic="made", read_queue_nums=1, write_queue_nums=1, perm=6), b""),
    "sent": (
        SendMessage(producer_group="p", topic="sent", default_topic="TBW102", queue_id=0),
        b"x",
    ),
}

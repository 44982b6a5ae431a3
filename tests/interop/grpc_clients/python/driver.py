"""rocketmq-python-client, driven by the commands that `chaos/apache/driver.py` describes."""

import asyncio

import rocketmq
from commands import ask, serve
from rocketmq.grpc_protocol import FilterType
from rocketmq.v5.util import Misc

# Without this, the client would find its own address by connecting a UDP socket to a public
# address.
Misc._Misc__LOCAL_IP = "127.0.0.1"


MAIN_LOOP = asyncio.new_event_loop()

# The oldest release has no push consumers.
Listener = getattr(rocketmq, "MessageListener", object)


class Callbacks(rocketmq.TransactionChecker, Listener):
    def __init__(self, client):
        self.client = client

    def consume(self, message):
        return rocketmq.ConsumeResult[ask(self.client, described(message))]

    def check(self, message):
        resolutions = dict(rocketmq.TransactionResolution.items())
        return resolutions.get(ask(self.client, described(message)), 0)


class Operations:
    def __init__(self):
        self.clients, self.transactions, self.received = {}, {}, {}

    def open(self, client, kind, endpoints, topic, group="", tags="*", sql="", user="", secret=""):
        credentials = rocketmq.Credentials(user, secret)
        config = rocketmq.ClientConfiguration(endpoints, credentials, request_timeout=10)
        subscription = {topic: rocketmq.FilterExpression(tags)}
        if sql:
            subscription[topic] = rocketmq.FilterExpression(sql, FilterType.SQL)
        if kind == "producer":
            opened = rocketmq.Producer(config, [topic], Callbacks(client))
        elif kind == "simple":
            opened = rocketmq.SimpleConsumer(config, group, subscription, await_duration=5)
        elif kind == "lite-simple":
            opened = rocketmq.LiteSimpleConsumer(topic, config, group, await_duration=5)
        elif kind == "lite-push":
            opened = rocketmq.LitePushConsumer(config, group, topic, Callbacks(client))
        else:
            opened = rocketmq.PushConsumer(config, group, Callbacks(client), subscription)
        asyncio.set_event_loop(MAIN_LOOP)  # The oldest release expects the main thread's loop.
        opened.startup()
        if kind == "lite-simple":  # It cannot subscribe until its settings have arrived.
            opened._init_settings_event.wait(10)
        self.clients[client] = opened

    def send(self, client, topic, key, body, tag, note, due_s=None, half=False, **placement):
        message = rocketmq.Message()
        message.topic, message.keys, message.body, message.tag = topic, key, body.encode(), tag
        message.add_property("note", note)
        if placement.get("group"):
            message.message_group = placement["group"]
        for name in placement.keys() & {"priority", "lite_topic"}:
            setattr(message, name, placement[name])
        if due_s:
            message.delivery_timestamp = due_s
        producer = self.clients[client]
        transaction = producer.begin_transaction() if half else None
        receipt = producer.send(message, transaction)
        self.transactions[receipt.message_id] = transaction
        return {"message_id": receipt.message_id, "handle": receipt.recall_handle if due_s else ""}

    def commit(self, client, message_id):
        self.transactions[message_id].commit()

    def rollback(self, client, message_id):
        self.transactions[message_id].rollback()

    def recall(self, client, topic, handle):
        self.clients[client].recall_message(topic, handle)

    def subscribe(self, client, lite_topic):
        self.clients[client].subscribe_lite(lite_topic)

    def unsubscribe(self, client, lite_topic):
        self.clients[client].unsubscribe_lite(lite_topic)

    def subscriptions(self, client):
        """Return None, because the client ignores evictions and does not expose its lite topics."""

    def receive(self, client, invisible_s):
        messages = self.clients[client].receive(16, invisible_s) or []
        self.received.update({(client, id_of(message)): message for message in messages})
        return [described(message) for message in messages]

    def ack(self, client, message_id):
        self.clients[client].ack(self.received[client, message_id])

    def change(self, client, message_id, invisible_s):
        message = self.received[client, message_id]
        self.clients[client].change_invisible_duration(message, invisible_s)

    def close(self, client):
        self.clients.pop(client).shutdown()


def id_of(message):
    """Return the message id. The oldest release strips its version byte on receipt."""
    return f"01{message.message_id}" if len(message.message_id) == 32 else message.message_id


def described(message):
    return {
        "message_id": id_of(message),
        "key": " ".join(message.keys),
        "body": "corrupted" if getattr(message, "corrupted", False) else message.body.decode(),
        "tag": message.tag,
        "note": message.properties.get("note"),
        "group": message.message_group or "",
        "lite_topic": getattr(message, "lite_topic", None),
        "priority": getattr(message, "priority", None),
        "attempt": message.delivery_attempt,
    }


serve(Operations())

"""Reads how a topic has been created."""

import anyio

from dledger_py.admin import Admin
from dledger_py.admin.definitions import stored_settings


def shapes(address, topic):
    """Return the number of queues and the message type in each broker group."""
    stored = anyio.run(stored_settings.of_topic, Admin(address), topic).by_broker.values()
    return {(topic["writeQueueNums"], topic["attributes"].get("message.type")) for topic in stored}

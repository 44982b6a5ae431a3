"""Creates the topic and the consumer group of a check, on our brokers or on Apache's."""

from collections.abc import Mapping

from attrs import Factory, frozen

from dledger_py.admin import Admin
from dledger_py.admin.groups import update as update_group

CLUSTER = "DefaultCluster"
RETRY_POLICY = {"type": "CUSTOMIZED", "customizedRetryPolicy": {"next": [3000] * 18}}
"""A retry policy that is slow enough for the kill to happen between two attempts."""


@frozen
class Resources:
    """A topic and a consumer group with the same name. A LITE topic's group is bound to it."""

    topic_type: str = "NORMAL"
    group_attributes: Mapping[str, str] = Factory(dict)
    queues: int = 2
    ordered: bool = True
    """Whether the group of a FIFO or LITE topic has `consumeMessageOrderly`."""
    retries: int | None = None
    """The number of retries with `RETRY_POLICY`, or None for the default policy."""
    has_group: bool = True
    """Whether the group is created in advance. Otherwise, its first consumer creates it."""

    async def create(self, admin: Admin, name: str) -> None:
        await admin.update_topic(
            name,
            cluster=CLUSTER,
            read_queues=self.queues,
            write_queues=self.queues,
            attributes=f"+message.type={self.topic_type}",
        )
        if not self.has_group:
            return
        attributes = {f"+{key}": value for key, value in self.group_attributes.items()}
        if self.topic_type == "LITE":
            attributes["+lite.bind.topic"] = name
        settings = {
            "consume_message_orderly": self.ordered and self.topic_type in ("FIFO", "LITE"),
            "attributes": attributes,
        }
        if self.retries is not None:
            settings |= {"retry_max_times": self.retries, "group_retry_policy": RETRY_POLICY}
        await update_group(admin, name, settings, cluster=CLUSTER, force=True)

"""Writes at the old site that conflict with later decisions of the new site, and checks the resend.

The old site writes two keys of a compacted topic, and a message to another topic. The new site then
overwrites one of the keys and deletes that other topic. The old site can also move such writes to
its archive.
"""

from contextlib import suppress
from random import Random
from typing import Final

from attrs import define, field

from chaos.sites.cluster import BROKER_NAME, TwoSites
from chaos.sites.network import MAIN
from chaos.workloads.topic_reader import read_to_end
from dledger_py.admin import Admin
from dledger_py.admin.requests.requester import ask, decode_response
from dledger_py.client import Client, ClientError
from dledger_py.client.produce.unique_ids import UniqueIds
from dledger_py.remoting.commands.operations import UpdateBrokerConfig
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.settings_text import encode_settings
from dledger_py.remoting.commands.topic_storage import GetTopicStorage, TopicStorage
from dledger_py.remoting.wire import properties as props
from toolchain.children import wait_until

COMPACTED_TOPIC: Final = "ChaosCompacted"
DELETED_TOPIC: Final = "ChaosDeleted"
STALE: Final = "from the old site"
NEWER: Final = "from the new site"

FILLER: Final = Random(0).randbytes(1024 * 1024)
"""A message that fills one segment of the log."""


@define(eq=False)
class Conflicts:
    """The conflicting writes of one run."""

    sites: TwoSites
    client: Client
    _expected: dict[str, str] = field(factory=dict, init=False)
    """The value that each key must have after the resend."""
    _ids: UniqueIds = field(factory=lambda: UniqueIds("127.0.0.2"), init=False)

    async def create_topics(self) -> None:
        admin = self.sites.admin()
        for topic, attributes in (
            (COMPACTED_TOPIC, "+cleanup.policy=COMPACTION"),
            (DELETED_TOPIC, "+reserve.mode=forever"),
        ):
            await admin.update_topic(topic, read_queues=1, write_queues=1, attributes=attributes)

    async def write_at_old_site(self, label: str) -> None:
        """Write to `main`, which must have a leader and no link to `west`."""
        for key, expected in ((f"{label}-overwritten", NEWER), (f"{label}-untouched", STALE)):
            await self._send(COMPACTED_TOPIC, STALE.encode(), key)
            self._expected[key] = expected
        await self._send(DELETED_TOPIC, STALE.encode(), label)

    async def trim_old_site(self) -> None:
        """Make `main` move everything that it has stored so far from its log to its archive."""
        admin, address = self.sites.admin(), self._old_member()
        await ask(
            admin,
            address,
            UpdateBrokerConfig(),
            encode_settings({"retentionBytes": str(len(FILLER))}),
        )
        for _ in range(3):
            await self._send(DELETED_TOPIC, FILLER, "filler")

        async def is_archived() -> bool:
            reply = await ask(admin, address, GetTopicStorage(topic=COMPACTED_TOPIC))
            storage = decode_response(TopicStorage, reply.body, address)
            return storage.archive_messages > 0 and storage.log_messages == 0

        await wait_until(is_archived, what=f"trimming the log of {MAIN}", explain=str)

    async def decide_at_new_site(self, admin: Admin) -> None:
        for key, value in self._expected.items():
            if value == NEWER:
                await self.client.send(COMPACTED_TOPIC, value, keys=[key], queue=0)
        await admin.delete_topic(DELETED_TOPIC, force=True)

    async def findings(self) -> list[str]:
        """Check the new site after the resend."""
        messages = read_to_end(self.client, COMPACTED_TOPIC, BROKER_NAME, 0)
        values = {message.keys[0]: message.body.decode() async for message in messages}
        leader = self.sites.address((await self.sites.leader()).node)
        exists = await self.sites.admin().topic_config(leader, DELETED_TOPIC) is not None
        return [
            *(
                f"wrong_value: the key {key} has the value {values.get(key)!r} instead of {value!r}"
                for key, value in self._expected.items()
                if values.get(key) != value
            ),
            *([f"re_created: the deleted topic {DELETED_TOPIC} exists again"] if exists else []),
        ]

    def _old_member(self) -> str:
        return self.sites.local_address(self.sites.running(self.sites.nodes(MAIN))[0])

    async def _send(self, topic: str, body: bytes, key: str) -> None:
        properties = props.encode({props.UNIQ_KEY: self._ids.make(), props.KEYS: key})
        request = SendMessage(
            producer_group="chaos-conflicts", topic=topic, queue_id=0, properties=properties
        )

        async def is_acknowledged() -> bool:
            with suppress(ClientError):
                await ask(self.sites.admin(), self._old_member(), request, body)
                return True
            return False

        await wait_until(is_acknowledged, what=f"a send to {topic} at {MAIN}", explain=str)

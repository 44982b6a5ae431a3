"""Reads the settings of one topic or consumer group, and plans changes to them.

A plan is validated with `definitions.check` and carried out with `definitions.apply`.
"""

from collections.abc import Iterable, Mapping

from attrs import frozen

from dledger_py.admin import groups
from dledger_py.admin.base import BaseAdmin
from dledger_py.admin.definitions.definition_files import GROUP, TOPIC, DefinitionKind, Settings
from dledger_py.admin.definitions.definitions import Change, Plan
from dledger_py.admin.requests.requester import map_concurrently, preferred_address
from dledger_py.remoting.commands.json_bodies import plain
from dledger_py.remoting.commands.routes import BrokerData


@frozen(kw_only=True)
class StoredSettings:
    """The settings of a topic or consumer group in each broker group that has it."""

    kind: DefinitionKind
    name: str
    by_broker: Mapping[str, Settings]
    addresses: Mapping[str, str]
    """The address of each broker group that was queried."""

    def plan(self, new: Mapping[str, Settings]) -> Plan:
        """Return the plan that stores the *new* settings, which are keyed by broker group."""
        changes = {
            self.addresses[broker]: [
                Change(kind=self.kind, name=self.name, old=self.by_broker.get(broker), new=settings)
            ]
            for broker, settings in new.items()
            if settings != self.by_broker.get(broker)
        }
        return Plan(changes=changes)


async def of_topic(admin: BaseAdmin, topic: str, cluster: str | None = None) -> StoredSettings:
    """Return a topic's settings in the broker groups of its route, or in those of *cluster*.

    **Raises** NoRoute if the topic does not exist and *cluster* is None.
    """
    if cluster is None:
        addresses = _addresses(await admin.topic_hosts(topic))
    else:
        addresses = _addresses(await admin.broker_groups(cluster))
    configs = await map_concurrently(
        addresses.values(), lambda address: admin.topic_config(address, topic)
    )
    by_broker = {
        broker: plain(config) for broker, config in zip(addresses, configs, strict=True) if config
    }
    return StoredSettings(kind=TOPIC, name=topic, by_broker=by_broker, addresses=addresses)


async def of_group(admin: BaseAdmin, group: str) -> StoredSettings:
    """Return a consumer group's settings. **Raises** UnknownName if the group does not exist."""
    addresses = _addresses(await admin.broker_groups())
    by_broker = {
        entry.broker_name: plain(entry.config)
        for entry in await groups.settings(admin, group)
        if entry.broker_name in addresses
    }
    return StoredSettings(kind=GROUP, name=group, by_broker=by_broker, addresses=addresses)


def _addresses(brokers: Iterable[BrokerData]) -> dict[str, str]:
    return dict(sorted((broker.broker_name, preferred_address(broker)) for broker in brokers))

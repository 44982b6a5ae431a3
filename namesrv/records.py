"""The records that the route table accepts and returns. This module does no I/O.

See also: `remoting.commands` defines the wire format of topics, queues, routes and versions.
"""

from typing import Final

from attrs import field, frozen

from dledger_py.remoting.commands.registrations import RegisterBody
from dledger_py.remoting.commands.topics import DataVersion, TopicConfig

MASTER_ID: Final = 0
"""The broker id of a group's only writable member: the leader of the Raft group."""

_LOCATION_HASH_DIGITS: Final = 16
"""The number of hexadecimal digits in a location hash. A hash is always at least 2**63.

See also: `dledger_py.ledger.membership.members.LOCATION_HASH_BIT`.
"""

ConnectionId = int


@frozen(kw_only=True)
class RegistrationOrigin:
    """Identifies a member's broker group.

    Names alone cannot identify a group, because two groups may have the same cluster name and
    broker name. A group is therefore identified by the ids of its members' data directories.

    A lagging member may report an outdated set of ids. However, members are moved and directories
    are replaced one at a time, so the sets reported by any two members always overlap. A copy of a
    group has the same directory ids, but its members have different addresses.
    """

    cluster: str
    """The `cluster_id`, which all members share."""
    directory_ids: frozenset[str] = frozenset()
    """The ids of the members' data directories, or empty if the member does not know them yet."""
    location_hashes: frozenset[str] = frozenset()
    """The location hashes, each of which combines a directory id with the member's address.

    Older releases do not send these.
    """
    addresses: frozenset[str] = frozenset()
    """The client addresses of the members, or empty if they are unknown."""
    has_messages: bool | None = None
    """Whether the member has ever stored a message. Older releases do not report this."""

    @classmethod
    def of(
        cls,
        cluster: str | None,
        directory_ids: str,
        addresses: str | None = None,
        has_messages: bool | None = None,
    ) -> RegistrationOrigin | None:
        """Parse a registration's fields. Return None for RocketMQ's brokers and older releases."""
        if cluster is None:
            return None
        ids = frozenset(filter(None, directory_ids.split(",")))
        location_hashes = frozenset(
            id_ for id_ in ids if len(id_) == _LOCATION_HASH_DIGITS and id_ >= "8"
        )
        return cls(
            cluster=cluster,
            directory_ids=ids - location_hashes,
            location_hashes=location_hashes,
            addresses=frozenset(filter(None, (addresses or "").split(","))),
            has_messages=has_messages,
        )

    def is_same_group(self, other: RegistrationOrigin) -> bool:
        """Check whether both origins definitely belong to the same broker group."""
        return self.cluster == other.cluster and self._overlaps(other)

    def is_other_group(self, other: RegistrationOrigin) -> bool:
        """Check whether the origins definitely belong to different broker groups."""
        if self.cluster != other.cluster:
            return True
        return bool(self.directory_ids and other.directory_ids) and not self._overlaps(other)

    def is_copy(self, other: RegistrationOrigin) -> bool:
        """Check whether both origins have the same data directories at different addresses."""
        return not self.directory_ids.isdisjoint(other.directory_ids) and not self._overlaps(other)

    def describe_conflict(self, name: str, address: str, other: RegistrationOrigin) -> str:
        """Explain why this group cannot use a broker name that the member at `address` has."""
        if self.cluster != other.cluster:
            detail = f"The other group has cluster_id {other.cluster!r} instead of {self.cluster!r}"
        elif self.is_copy(other):
            detail = (
                "Both groups have the same data directories at different addresses, so one is a "
                "copy (if this group was moved, stop the members that are still running at the "
                "old addresses)"
            )
        elif self.has_messages:
            detail = "The two groups were created separately, and this one has messages"
        else:
            detail = (
                "The two groups were created separately (to merge them, give all members the same "
                "member list, and give this broker an empty data directory)"
            )
        return (
            f"broker name {name!r} is taken by {address}, a member of another group. {detail}. "
            "Give one of the two groups a different broker_name or different name servers, or "
            "stop the other group if this one should replace it"
        )

    def _overlaps(self, other: RegistrationOrigin) -> bool:
        if self.location_hashes and other.location_hashes:
            return not self.location_hashes.isdisjoint(other.location_hashes)
        return not self.directory_ids.isdisjoint(other.directory_ids)


@frozen(kw_only=True)
class Registration:
    """The registration of one member of a broker group, with its id and its topics."""

    cluster: str
    broker_name: str
    broker_id: int
    address: str
    ha_server_address: str = ""
    heartbeat_timeout_ms: int | None = None
    enable_acting_master: bool | None = None
    """Whether a slave may act as the master.

    None means that the broker does not support this feature. Topics registered by such a slave are
    ignored.
    """
    zone_name: str | None = None
    origin: RegistrationOrigin | None = None
    stable_address: str | None = None
    """The address at which clients reach the broker group, regardless of its current leader."""
    closed: bool | None = None
    """Whether the group is closed to producers, or None if it cannot record that."""
    body: RegisterBody = RegisterBody()

    @property
    def version(self) -> DataVersion:
        return self.body.topic_config_serialize_wrapper.data_version

    @property
    def is_partial(self) -> bool:
        """Whether the registration contains only the topics that changed since the last one."""
        return self.body.changed_topics is not None

    @property
    def topics(self) -> tuple[TopicConfig, ...]:
        return tuple(self.body.topic_config_serialize_wrapper.topic_config_table.values())


@frozen(kw_only=True)
class RegistrationResult:
    """The result of a registration.

    `accepted` is false if the broker id is held by a member with a newer data version.
    """

    accepted: bool = True
    is_new: bool = False
    """True if this address was not previously registered with this broker id."""
    master_address: str | None = None
    ha_server_address: str | None = None


class RegistrationRefused(Exception):
    """Raised when a registration is rejected. Nothing has been changed."""


class NameTaken(RegistrationRefused):
    """Raised when a broker's name certainly belongs to another broker group."""


def _option(default: bool, doc: str) -> bool:
    # --print-config shows `doc`.
    return field(default=default, metadata={"doc": doc})


@frozen(kw_only=True)
class RoutePolicy:
    """RocketMQ's optional routing behaviours.

    The defaults are the same as in RocketMQ. An UPDATE_NAMESRV_CONFIG request changes them at
    runtime.
    """

    support_acting_master: bool = _option(
        False,
        "if a broker group has no master, present the slave with the lowest id as a "
        "read-only master",
    )
    delete_topic_with_broker_registration: bool = _option(
        False, "remove a broker group's topics if they are missing from its next registration"
    )
    order_message_enable: bool = _option(False, "include ORDER_TOPIC_CONFIG entries in routes")
    return_order_topic_config_to_broker: bool = _option(
        True, "include ORDER_TOPIC_CONFIG entries in responses to registrations"
    )
    enable_topic_list: bool = _option(
        True, "allow clients to list a cluster's topics and the system topics"
    )
    enable_all_topic_list: bool = _option(True, "allow clients to list all topics")
    need_wait_for_service: bool = _option(
        False, "reject route requests for 45 s after startup, to give brokers time to register"
    )


@frozen(kw_only=True)
class RemovedMember:
    """A member that was removed, and the connection over which it had registered."""

    cluster: str
    broker_name: str
    address: str
    connection: ConnectionId

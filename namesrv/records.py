"""Records that the route table takes and returns. Pure.

See also: topics, queues, routes and versions, as they are on the wire (`remoting.commands`).
"""

from typing import Final

from attrs import field, frozen

from dledger_py.remoting.commands.registrations import RegisterBody
from dledger_py.remoting.commands.topics import DataVersion, TopicConfig

MASTER_ID: Final = 0
"""The broker id of a group's only writable member: the leader of the Raft group."""

_PLACED_DIGITS: Final = 16
"""Of a hexadecimal number from 2**63 on (`dledger_py.ledger.members.PLACED`)."""

ConnectionId = int


@frozen(kw_only=True)
class RegistrationOrigin:
    """Identifies the group of a member: two groups may have the same cluster and broker name.

    The members of a group need not know the same data directories: one may be behind. Directories
    are replaced one at a time, and members move one at a time, so the ids that any two members know
    overlap. A copied group has the same directories at other addresses.
    """

    cluster: str
    """`cluster_id`, which all members share."""
    directory_ids: frozenset[str] = frozenset()
    """The ids of the members' data directories; empty until the member knows them."""
    placed: frozenset[str] = frozenset()
    """The ids that include the address of the member; older members send none."""

    @classmethod
    def of(cls, cluster: str | None, directory_ids: str) -> "RegistrationOrigin | None":
        """From the fields of a registration; None for RocketMQ's brokers and for older members."""
        if cluster is None:
            return None
        ids = frozenset(filter(None, directory_ids.split(",")))
        placed = frozenset(each for each in ids if len(each) == _PLACED_DIGITS and each >= "8")
        return cls(cluster=cluster, directory_ids=ids - placed, placed=placed)

    def is_same_group(self, other: "RegistrationOrigin") -> bool:
        """Whether the two are certainly of one group."""
        return self.cluster == other.cluster and self._overlaps(other)

    def is_other_group(self, other: "RegistrationOrigin") -> bool:
        """Whether the two are certainly of different groups."""
        if self.cluster != other.cluster:
            return True
        return bool(self.directory_ids and other.directory_ids) and not self._overlaps(other)

    def is_copy(self, other: "RegistrationOrigin") -> bool:
        """Whether the two have the same data directories at different addresses."""
        return not self.directory_ids.isdisjoint(other.directory_ids) and not self._overlaps(other)

    def _overlaps(self, other: "RegistrationOrigin") -> bool:
        if self.placed and other.placed:
            return not self.placed.isdisjoint(other.placed)
        return not self.directory_ids.isdisjoint(other.directory_ids)


@frozen(kw_only=True)
class Registration:
    """A member of a broker group registers with its id and its topics."""

    cluster: str
    broker_name: str
    broker_id: int
    address: str
    ha_server_address: str = ""
    heartbeat_timeout_ms: int | None = None
    enable_acting_master: bool | None = None
    """None if the broker does not support acting masters: its slaves register no topics."""
    zone_name: str | None = None
    origin: RegistrationOrigin | None = None
    stable_address: str | None = None
    """The address at which clients reach the group, whichever member leads it."""
    body: RegisterBody = RegisterBody()

    @property
    def version(self) -> DataVersion:
        return self.body.topic_config_serialize_wrapper.data_version

    @property
    def is_partial(self) -> bool:
        """Whether it has only the topics that changed since the member's last registration."""
        return self.body.changed_topics is not None

    @property
    def topics(self) -> tuple[TopicConfig, ...]:
        return tuple(self.body.topic_config_serialize_wrapper.topic_config_table.values())


@frozen(kw_only=True)
class Registered:
    """The answer to a registration. If not `accepted`, a newer registration holds the id."""

    accepted: bool = True
    is_new: bool = False
    """Whether this address did not have this id before."""
    master_address: str | None = None
    ha_server_address: str | None = None


class RegistrationRefused(Exception):
    """Refused: the registration changed nothing."""


def _option(default: bool, doc: str) -> bool:
    # --print-config shows `doc`.
    return field(default=default, metadata={"doc": doc})


@frozen(kw_only=True)
class RoutePolicy:
    """RocketMQ's optional behaviour, with its defaults; UPDATE_NAMESRV_CONFIG changes them."""

    support_acting_master: bool = _option(
        False, "show the smallest slave of a group without master as its master, for reading"
    )
    delete_topic_with_broker_registration: bool = _option(
        False, "remove a group's topics that are missing from its next registration"
    )
    order_message_enable: bool = _option(False, "put ORDER_TOPIC_CONFIG entries into routes")
    return_order_topic_config_to_broker: bool = _option(
        True, "answer registrations with ORDER_TOPIC_CONFIG entries"
    )
    enable_topic_list: bool = _option(True, "list the topics of a cluster, and system topics")
    enable_all_topic_list: bool = _option(True, "list all topics")
    need_wait_for_service: bool = _option(
        False, "refuse routes for 45 s after the start, while brokers have yet to register"
    )


@frozen(kw_only=True)
class RemovedMember:
    """A member that was removed, and the connection that had registered it."""

    cluster: str
    broker_name: str
    address: str
    connection: ConnectionId


@frozen(kw_only=True)
class RouteStatistics:
    """How much is registered."""

    clusters: int
    groups: int
    members: int
    topics: int

"""The bodies of name server responses: routes, cluster information and topic lists.

They use the strict, compact format of `json_bodies`. Every client can read this format, so the
unquoted keys of older Java releases are never needed. The Go client extracts `brokerAddrs` from the
raw text, so that field must not contain whitespace.
"""

from collections.abc import Mapping
from typing import Final

from attrs import Factory, frozen

PRIORITIES: Final = "priorities"
FIFO: Final = "fifo"
COMPACTED: Final = "compacted"
"""The values of `TopicRoute.traits`."""


@frozen(kw_only=True)
class BrokerData:
    """A broker group and its members' addresses, keyed by broker id. The leader has id 0."""

    broker_name: str
    cluster: str = ""
    broker_addrs: Mapping[int, str] = Factory(dict)
    enable_acting_master: bool = False
    zone_name: str | None = None
    member_addrs: Mapping[int, str] | None = None
    """The addresses of the individual members, if `broker_addrs` contains only the group's stable
    address. This field is an extension to RocketMQ's protocol.
    """
    closed: bool | None = None
    """Whether an operator has closed the group to producers. This field is an extension, too."""
    term: int | None = None
    """The highest Raft term that a member has registered. This field is an extension, too."""

    @property
    def members(self) -> Mapping[int, str]:
        """The direct address of each member, keyed by broker id. The leader has id 0."""
        return self.broker_addrs if self.member_addrs is None else self.member_addrs


@frozen(kw_only=True)
class QueueData:
    """The queue counts and permissions of a topic in one broker group."""

    broker_name: str
    read_queue_nums: int
    write_queue_nums: int
    perm: int
    topic_sys_flag: int = 0


@frozen(kw_only=True)
class TopicRoute:
    """The broker groups that serve a topic.

    Broker groups without a leader (no member with id 0) are included, because consumers continue to
    read from them.
    """

    broker_datas: tuple[BrokerData, ...] = ()
    queue_datas: tuple[QueueData, ...] = ()
    filter_server_table: Mapping[str, tuple[str, ...]] = Factory(dict)
    order_topic_conf: str | None = None
    queue_list: str | None = None
    """The queues over which keys are distributed, in the form of `order_topic_conf`, which Apache's
    clients would also obey for messages without keys. A group in which the topic is read-only has 0
    queues. This field is an extension to RocketMQ's protocol. See `queue_lists`.
    """
    incomplete: bool | None = None
    """Whether a broker group that may have the topic is absent, or has had no leader for a while.
    Another name server may then know more. This field is an extension, too.
    """
    traits: tuple[str, ...] | None = None
    """The settings of the topic that a client must know, or None if they are unknown or were not
    requested. This field is an extension, too.
    """


@frozen(kw_only=True)
class NameConflict:
    """A broker that a name server rejects, because another group has its broker name."""

    broker_name: str
    address: str
    reason: str


@frozen(kw_only=True)
class ClusterInfo:
    """All broker groups, and the clusters that they belong to."""

    broker_addr_table: Mapping[str, BrokerData] = Factory(dict)
    cluster_addr_table: Mapping[str, tuple[str, ...]] = Factory(dict)
    lost_groups: Mapping[str, BrokerData] | None = None
    """The broker groups that are not registered, although another group knows them or their last
    member disappeared without unregistering. Each entry lists the addresses of the members that
    disappeared, numbered sequentially instead of by broker id. This field is an extension to
    RocketMQ's protocol, and is omitted if there are no such groups.
    """
    standby_groups: Mapping[str, BrokerData] | None = None
    """The registered members that are not in any route, in the same form as `lost_groups`."""
    incomplete: bool | None = None
    """Like `TopicRoute.incomplete`, but for any broker group."""
    name_conflicts: tuple[NameConflict, ...] | None = None
    """The running brokers whose broker name belongs to another group."""
    removed_groups: Mapping[str, tuple[str, ...]] | None = None
    """The removed groups that have no leader, with the addresses of any members that still run.
    The other fields omit them.
    """


@frozen(kw_only=True)
class TopicList:
    """A list of topic names.

    In a list of system topics, `broker_addr` is the address of a broker that the caller can query
    for more system topics.
    """

    topic_list: tuple[str, ...] = ()
    broker_addr: str | None = None


@frozen(kw_only=True)
class BrokerMemberGroup:
    broker_name: str
    cluster: str
    broker_addrs: Mapping[int, str] = Factory(dict)


@frozen(kw_only=True)
class BrokerMembers:
    """The response body of `GetBrokerMembers`."""

    broker_member_group: BrokerMemberGroup | None = None

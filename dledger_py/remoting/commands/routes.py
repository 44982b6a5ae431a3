"""Bodies of name server answers: routes, clusters, lists of topics.

Written in the strict compact form of `json_bodies`, which every client reads; Java's older unquoted
keys are never needed. Go cuts `brokerAddrs` out of the text, so there must be no white space in it.
"""

from collections.abc import Mapping

from attrs import Factory, frozen


@frozen(kw_only=True)
class BrokerData:
    """A broker group and its members' addresses by id; 0 is the one that takes sends."""

    broker_name: str
    cluster: str = ""
    broker_addrs: Mapping[int, str] = Factory(dict)
    enable_acting_master: bool = False
    zone_name: str | None = None
    member_addrs: Mapping[int, str] | None = None
    """Our extension to cluster information: the members of a group whose `broker_addrs` has only
    its stable address."""

    @property
    def members(self) -> Mapping[int, str]:
        """The addresses of the members themselves by id; 0 is the leader."""
        return self.broker_addrs if self.member_addrs is None else self.member_addrs


@frozen(kw_only=True)
class QueueData:
    """What one broker group offers of a topic."""

    broker_name: str
    read_queue_nums: int
    write_queue_nums: int
    perm: int
    topic_sys_flag: int = 0


@frozen(kw_only=True)
class TopicRoute:
    """The brokers of a topic. Includes groups without a member 0: consumers continue to read
    there."""

    broker_datas: tuple[BrokerData, ...] = ()
    queue_datas: tuple[QueueData, ...] = ()
    filter_server_table: Mapping[str, tuple[str, ...]] = Factory(dict)
    order_topic_conf: str | None = None


@frozen(kw_only=True)
class ClusterInfo:
    """All broker groups, and which of them form a cluster."""

    broker_addr_table: Mapping[str, BrokerData] = Factory(dict)
    cluster_addr_table: Mapping[str, tuple[str, ...]] = Factory(dict)
    lost_groups: Mapping[str, BrokerData] | None = None
    """Not RocketMQ's, and left out if there are none: groups whose last member vanished without
    unregistering, with the addresses of their members. The ids only number them."""


@frozen(kw_only=True)
class TopicList:
    """Topic names; for system topics also a broker to ask for its own."""

    topic_list: tuple[str, ...] = ()
    broker_addr: str | None = None


@frozen(kw_only=True)
class BrokerMemberGroup:
    broker_name: str
    cluster: str
    broker_addrs: Mapping[int, str] = Factory(dict)


@frozen(kw_only=True)
class BrokerMembers:
    """The answer of GetBrokerMembers."""

    broker_member_group: BrokerMemberGroup | None = None

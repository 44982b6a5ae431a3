"""Administrative requests about a broker's statistics, connections, settings and membership."""

from attrs import frozen

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Reply, Request


@frozen(kw_only=True)
class UpdateBrokerConfig(Request[None]):
    """Change the settings of a running broker. The request body has one `key=value` pair per line.
    Code 25.

    The change applies to every member of the broker group. An empty value restores the value from
    the configuration file.
    """

    code = RequestCode.UPDATE_BROKER_CONFIG


@frozen(kw_only=True)
class GetMemberFilesReply(Reply):
    room_bytes: int | None = None  # The free disk space above the floor, which can be negative.
    used_bytes: int | None = None  # The size of all files on the file system, from release 0.12.
    is_unfit: bool | None = None  # Whether one of its duties as a leader is failing, from 0.12.


@frozen(kw_only=True)
class GetMemberFiles(Request[GetMemberFilesReply]):
    """Get the settings in a member's files. The response body is a `MemberFiles` in CBOR. Code
    59110.

    This is an extension to RocketMQ's protocol. The leader sends it to the other members.
    """

    code = RequestCode.GET_MEMBER_FILES


@frozen(kw_only=True)
class ChangeGroupSettings(Request[None]):
    """Commit changes of settings to the log. The request body has one `key=value` pair per line.
    Code 59111.

    This is an extension to RocketMQ's protocol. It is the part of an `UpdateBrokerConfig` that a
    follower passes to the leader.
    """

    code = RequestCode.CHANGE_GROUP_SETTINGS


@frozen(kw_only=True)
class GetBrokerRuntime(Request[None]):
    """Get the broker's counters and gauges. The response body is a `statistics.KeyValueTable`. Code
    28.
    """

    code = RequestCode.GET_BROKER_RUNTIME_INFO


@frozen(kw_only=True)
class GetTopicStats(Request[None]):
    """Get the offsets of a topic's queues. The response body is a `statistics.TopicStats`. Code
    202.
    """

    code = RequestCode.GET_TOPIC_STATS_INFO
    topic: str


@frozen(kw_only=True)
class GetConsumerConnections(Request[None]):
    """List the connected consumers of a consumer group. The response body is a
    `statistics.ConsumerConnections`. Code 203.
    """

    code = RequestCode.GET_CONSUMER_CONNECTION_LIST
    consumer_group: str


@frozen(kw_only=True)
class GetProducerConnections(Request[None]):
    """List the connected producers of a producer group. The response body is a
    `statistics.ProducerConnections`. Code 204.
    """

    code = RequestCode.GET_PRODUCER_CONNECTION_LIST
    producer_group: str


@frozen(kw_only=True)
class GetAllProducers(Request[None]):
    """List all connected producers. The response body is a `statistics.ProducerTable`. Code 328."""

    code = RequestCode.GET_ALL_PRODUCER_INFO


@frozen(kw_only=True)
class GetConsumeStats(Request[None]):
    """Get the progress and lag of a consumer group. The response body is a
    `statistics.ConsumeStats`. Code 208.
    """

    code = RequestCode.GET_CONSUME_STATS
    consumer_group: str
    topic: str | None = None
    topic_list: str | None = None  # separated by ";"
    with_finished: bool | None = None  # Our extension. See `QueueProgress.finished`.


@frozen(kw_only=True)
class QueryTopicGroups(Request[None]):
    """List the consumer groups that consume a topic. The response body is a `statistics.GroupList`.
    Code 300.
    """

    code = RequestCode.QUERY_TOPIC_CONSUME_BY_WHO
    topic: str


@frozen(kw_only=True)
class ViewStatistic(Request[None]):
    """Get a throughput statistic. The response body is a `statistics.StatisticReply`. Code 315.

    The key is a topic for TOPIC_PUT_NUMS and TOPIC_PUT_SIZE. It is `topic@group` for
    GROUP_GET_NUMS, GROUP_GET_SIZE and SNDBCK_PUT_NUMS, and a cluster for BROKER_PUT_NUMS and
    BROKER_GET_NUMS.
    """

    code = RequestCode.VIEW_BROKER_STATS_DATA
    stats_name: str
    stats_key: str


@frozen(kw_only=True)
class GetSystemTopics(Request[None]):
    """List the broker's system topics. The response body is a `routes.TopicList`. Code 305."""

    code = RequestCode.GET_SYSTEM_TOPIC_LIST_FROM_BROKER


@frozen(kw_only=True)
class TransferLeadership(Request[None]):
    """Transfer leadership to another member of the broker group. The response is sent once the
    target member has become the leader. Code 51005.
    """

    code = RequestCode.LEADERSHIP_TRANSFER
    transferee_id: str  # a node name, such as n1


@frozen(kw_only=True)
class ChangeMembers(Request[None]):
    """Add, move, replace or remove a member of a broker group, or choose its preferred leader. The
    response is sent once the change is committed. Code 59001.

    This is an extension to RocketMQ's protocol. A new member first receives the log, and becomes a
    voter once it has caught up.
    """

    code = RequestCode.CHANGE_MEMBERS
    change: str  # add, remove, replace, prefer, or site (rename the group's only site to `site`)
    node: str  # such as n3
    address: str = ""  # For `add` and `replace`: the host:port on which it listens for its peers.
    stays_learner: bool = False  # For `add`: never make the member a voter.
    only_silent: bool = False  # For `remove` and `replace`: refuse if the member is responsive.
    site: str | None = None  # For `add`: the member's site, by default that of the voters.
    # For `add`: the member to remove once this one has caught up. For `remove`: cancel that move,
    # and refuse if it has already happened.
    replaces: str | None = None


@frozen(kw_only=True)
class DiscardMember(Request[None]):
    """Make a removed member delete its data and wait to be added again. Code 59210.

    This is an extension to RocketMQ's protocol. The response is sent once the decision is on disk.
    The member then closes its connections, and returns with a new directory id. It refuses if it
    has another directory id, knows a newer configuration, leads, or has missed a promotion.
    Only the first of these applies if its own state says that the broker group is retired.
    """

    code = RequestCode.DISCARD_MEMBER
    directory_id: str  # The member's `raftDirectoryId`.
    configuration_index: int  # The index of a committed configuration without that directory.


@frozen(kw_only=True)
class PrepareToLead(Request[None]):
    """Notify a member that leadership is about to be transferred to it. The member responds once it
    is ready. Code 59008.

    This is an extension to RocketMQ's protocol.
    """

    code = RequestCode.PREPARE_TO_LEAD

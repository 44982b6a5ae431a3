"""The settings of topics, and requests that create, update, list and delete topics."""

from collections.abc import Mapping

from attrs import Factory, frozen

from dledger_py.remoting.commands.topic_permissions import PERM_READ, PERM_WRITE
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Int32, Reply, Request


@frozen(kw_only=True)
class DataVersion:
    """The version of a table. Two versions are equal only if all three fields match.

    `state_version` is the term of the leader that wrote the table. This field prevents a deposed
    leader from overwriting the new leader's registration.
    """

    state_version: int = 0
    timestamp: int = 0
    counter: int = 0


@frozen(kw_only=True)
class TopicConfig:
    """The settings of a topic, as exchanged by brokers, tools and name servers.

    The defaults are the same as in Java.
    """

    topic_name: str
    read_queue_nums: Int32 = 16
    write_queue_nums: Int32 = 16
    perm: Int32 = PERM_READ | PERM_WRITE
    topic_filter_type: str = "SINGLE_TAG"
    topic_sys_flag: Int32 = 0
    order: bool = False
    attributes: Mapping[str, str] = Factory(dict)


@frozen(kw_only=True)
class TopicTable:
    """All topics of a broker, as returned by `GetAllTopics` and included in a registration.

    The mapping fields describe static topics, which this broker does not support. Tools accept
    empty values for them.
    """

    data_version: DataVersion = DataVersion()
    topic_config_table: Mapping[str, TopicConfig] = Factory(dict)
    mapping_data_version: DataVersion | None = None
    topic_queue_mapping_detail_map: Mapping[str, object] | None = None
    topic_queue_mapping_info_map: Mapping[str, object] | None = None


@frozen(kw_only=True)
class CreateTopic(Request[None]):
    """Create or update a topic. Code 17."""

    code = RequestCode.UPDATE_AND_CREATE_TOPIC
    topic: str
    default_topic: str = ""
    read_queue_nums: Int32
    write_queue_nums: Int32
    perm: Int32
    topic_filter_type: str = "SINGLE_TAG"
    topic_sys_flag: Int32 = 0
    order: bool = False
    attributes: str = ""  # "+key=value,-key"
    force: bool = False
    ledger_everywhere: bool | None = None  # Extension: create it in all groups, unless it exists.
    ledger_version: int | None = None  # Extension: see `versions`.
    ledger_base: str | None = None  # Extension: see `versions`.


@frozen(kw_only=True)
class CreateTopics(Request[None]):
    """Create or update several topics. The request body is a `TopicConfigs`. Code 18.

    As in `CreateTopic`, attributes are given as changes: `+key` sets a value, and `-key` removes
    it.
    """

    code = RequestCode.UPDATE_AND_CREATE_TOPIC_LIST


@frozen(kw_only=True)
class TopicConfigs:
    topic_config_list: tuple[TopicConfig, ...] = ()
    check_only: tuple[TopicConfig, ...] | None = None
    """The topics to validate in a dry run. This is an extension to RocketMQ's protocol. The topics
    have a separate key so that RocketMQ's brokers ignore them instead of creating them.
    """
    created_before: Int32 | None = None
    """In a dry run, the number of topics that the import's earlier batches would create."""
    ledger_bases: Mapping[str, str] | None = None
    """The `ledger_base` of each topic, by name. This is an extension (see `versions`)."""


@frozen(kw_only=True)
class DeleteTopic(Request[None]):
    """Delete a topic from a broker. Code 215."""

    code = RequestCode.DELETE_TOPIC_IN_BROKER
    topic: str
    ledger_version: int | None = None  # Extension: see `versions`.


@frozen(kw_only=True)
class TopicTableReply(Reply):
    """The response to `GetAllTopics`.

    If the total is omitted, the caller assumes that the body is complete. This broker sends pages
    only if the table may not fit in one response.
    """

    total_topic_num: Int32 | None = None


@frozen(kw_only=True)
class GetAllTopics(Request[TopicTableReply]):
    """Get the settings of all topics. The response body is a `TopicTable`. Code 21.

    Newer tools request pages with `topic_seq`, but they also accept the complete table in one
    response.
    """

    code = RequestCode.GET_ALL_TOPIC_CONFIG
    topic_seq: Int32 | None = None
    data_version: str | None = None
    max_topic_num: Int32 | None = None


@frozen(kw_only=True)
class GetTopic(Request[None]):
    """Get the settings of a topic. The response body is a `TopicConfig`. Code 351."""

    code = RequestCode.GET_TOPIC_CONFIG
    topic: str
    lo: bool = False

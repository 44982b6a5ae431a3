"""The settings of consumer groups, and requests that create, update, list and delete groups."""

from collections.abc import Mapping
from typing import Any

from attrs import Factory, frozen

from dledger_py.remoting.commands.topics import DataVersion
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Int32, Reply, Request


def _default_retry_policy() -> dict[str, Any]:
    return {"type": "CUSTOMIZED"}


@frozen(kw_only=True)
class GroupConfig:
    """The settings of a consumer group (RocketMQ's SubscriptionGroupConfig), with Java's defaults.

    This is the request body of `CreateGroup` and the response body of `GetGroup`.
    `group_retry_policy` is stored exactly as it was received.
    """

    group_name: str
    consume_enable: bool = True
    consume_from_min_enable: bool = True
    consume_broadcast_enable: bool = True
    consume_message_orderly: bool = False
    retry_queue_nums: Int32 = 1
    retry_max_times: Int32 = 16
    group_retry_policy: Mapping[str, Any] = Factory(_default_retry_policy)
    broker_id: int = 0
    which_broker_when_consume_slowly: int = 1
    notify_consumer_ids_changed_enable: bool = True
    group_sys_flag: Int32 = 0
    consume_timeout_minute: Int32 = 15
    attributes: Mapping[str, str] = Factory(dict)


@frozen(kw_only=True)
class GroupTable:
    """All consumer groups of a broker. This is the response body of `GetAllGroups`."""

    data_version: DataVersion = DataVersion()
    forbidden_table: Mapping[str, Mapping[str, int]] = Factory(dict)
    subscription_group_table: Mapping[str, GroupConfig] = Factory(dict)


@frozen(kw_only=True)
class CreateGroup(Request[None]):
    """Create or update a consumer group. The request body is a `GroupConfig`. Code 200."""

    code = RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP
    ledger_version: int | None = None  # Extension: see `versions`.
    ledger_base: str | None = None  # Extension: see `versions`.


@frozen(kw_only=True)
class CreateGroups(Request[None]):
    """Create or update several consumer groups. The request body is a `GroupConfigs`. Code 225."""

    code = RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST


@frozen(kw_only=True)
class GroupConfigs:
    group_config_list: tuple[GroupConfig, ...] = ()
    check_only: tuple[GroupConfig, ...] | None = None
    """The consumer groups to validate in a dry run. This is an extension to RocketMQ's protocol.
    They have a separate key so that RocketMQ's brokers ignore these groups instead of creating
    them.
    """
    created_before: Int32 | None = None
    """In a dry run, the number of groups that the import's earlier batches would create."""
    ledger_bases: Mapping[str, str] | None = None
    """The `ledger_base` of each group, by name. This is an extension (see `versions`)."""


@frozen(kw_only=True)
class DeleteGroup(Request[None]):
    """Delete a consumer group and, optionally, its offsets. Code 207."""

    code = RequestCode.DELETE_SUBSCRIPTIONGROUP
    group_name: str
    clean_offset: bool = False
    ledger_version: int | None = None  # Extension: see `versions`.


@frozen(kw_only=True)
class UnsubscribePreview(Reply):
    """The response to `UnsubscribeGroup` with `check_only`."""

    is_subscribed: bool = False
    unconsumed_messages: int = 0


@frozen(kw_only=True)
class UnsubscribeGroup(Request[UnsubscribePreview]):
    """Unsubscribe a consumer group from one topic, or only check what that would do. Code 59120."""

    code = RequestCode.UNSUBSCRIBE_GROUP
    consumer_group: str
    topic: str
    check_only: bool = False


@frozen(kw_only=True)
class GroupTableReply(Reply):
    """The response to `GetAllGroups`.

    If the total is omitted, the caller assumes that the body is complete. This broker sends pages
    only if the table may not fit in one response.
    """

    total_group_num: Int32 | None = None


@frozen(kw_only=True)
class GetAllGroups(Request[GroupTableReply]):
    """Get the settings of all consumer groups. The response body is a `GroupTable`. Code 201."""

    code = RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG
    group_seq: Int32 | None = None
    data_version: str | None = None
    max_group_num: Int32 | None = None


@frozen(kw_only=True)
class GetGroup(Request[None]):
    """Get the settings of a consumer group. The response body is a `GroupConfig`. Code 352."""

    code = RequestCode.GET_SUBSCRIPTIONGROUP_CONFIG
    group: str

"""Requests that a broker relays between two clients.

There are two kinds: replies in request-reply messaging, and queries from an admin tool to a
consumer. A query keeps its request code when the broker forwards it to the consumer.
"""

from collections.abc import Mapping
from typing import Any

from attrs import Factory, define, frozen

from dledger_py.remoting.commands.heartbeats import SubscriptionData
from dledger_py.remoting.commands.send import SHORT_FIELD_NAMES, SendMessage
from dledger_py.remoting.commands.statistics import MessageQueue
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Int32, Request, add_variant


@define(kw_only=True)
class SendReplyMessage(SendMessage):
    """Relay a reply message to the client that sent the original request. The body is the payload
    of the reply. Code 324.
    """

    code = RequestCode.SEND_REPLY_MESSAGE


add_variant(SendReplyMessage, RequestCode.SEND_REPLY_MESSAGE_V2, **SHORT_FIELD_NAMES)


@frozen(kw_only=True)
class PushReply(Request[None]):
    """Deliver a reply message from the broker to the client that is waiting for it. The body is the
    payload of the reply. Code 326.

    The host fields have the form host:port. A successful response means that the client has
    accepted the reply.
    """

    code = RequestCode.PUSH_REPLY_MESSAGE_TO_CLIENT
    producer_group: str
    topic: str
    default_topic: str
    default_topic_queue_nums: Int32
    queue_id: Int32
    sys_flag: Int32
    born_timestamp: int
    flag: Int32
    born_host: str
    store_host: str
    store_timestamp: int
    properties: str | None = None
    reconsume_times: Int32 | None = None
    unit_mode: bool = False


@frozen(kw_only=True)
class GetConsumerRunningInfo(Request[None]):
    """Get the runtime state of a consumer. The consumer generates the response, so the format
    depends on the client library. Code 307.
    """

    code = RequestCode.GET_CONSUMER_RUNNING_INFO
    consumer_group: str
    client_id: str
    jstack_enable: bool = False


@frozen(kw_only=True)
class RunningInfo:
    """The runtime state of a Python or gRPC consumer (RocketMQ's ConsumerRunningInfo)."""

    properties: Mapping[str, str]
    subscription_set: tuple[SubscriptionData, ...]
    jstack: str | None = None


@frozen(kw_only=True)
class AssignedQueues:
    """The part of the runtime state of Apache's push consumers that lists their queues."""

    mq_table: Mapping[MessageQueue, Any]


@frozen(kw_only=True)
class ConsumeResult:
    """The response body of `ConsumeDirectly` (RocketMQ's ConsumeMessageDirectlyResult)."""

    consume_result: str
    remark: str
    spent_time_mills: int


@frozen(kw_only=True)
class ConsumeDirectly(Request[None]):
    """Make a consumer process one message immediately and report the result. Code 309.

    The admin tool identifies the message by its offset message id. The broker puts the stored
    message in the request body and forwards the request.
    """

    code = RequestCode.CONSUME_MESSAGE_DIRECTLY
    consumer_group: str
    msg_id: str
    client_id: str | None = None
    broker_name: str | None = None
    topic: str | None = None
    topic_sys_flag: Int32 | None = None
    group_sys_flag: Int32 | None = None


@frozen(kw_only=True)
class ConsumerStatus:
    """The current offsets of consumers.

    A client fills in `message_queue_table`. A broker fills in `consumer_table`, keyed by client id.
    """

    message_queue_table: Mapping[MessageQueue, int] = Factory(dict)
    consumer_table: Mapping[str, Mapping[MessageQueue, int]] = Factory(dict)


@frozen(kw_only=True)
class GetConsumerStatus(Request[None]):
    """Get the current offsets of a group's consumers in a topic. The response body is a
    `ConsumerStatus`. Code 223.

    Despite its name, `client_addr` is a client id. If the field is omitted, all consumers are
    queried.
    """

    code = RequestCode.INVOKE_BROKER_TO_GET_CONSUMER_STATUS
    topic: str
    group: str
    client_addr: str | None = None


@frozen(kw_only=True)
class GetStatusFromClient(Request[None]):
    """Get a consumer's offsets in a topic. The broker sends this request to the consumer, and the
    response body is a `ConsumerStatus`. Code 221.
    """

    code = RequestCode.GET_CONSUMER_STATUS_FROM_CLIENT
    topic: str
    group: str
    client_addr: str | None = None

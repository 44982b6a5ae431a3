"""The permissions that each request requires.

After changing a rule, run `python docs/generate.py` to update the manual.

Invariants: every `RequestCode` has a rule, and any other code requires Update on the cluster. A
rule reads the same field, or decodes the same body, as the handler does. The handlers of the
requests in `MESSAGE_RULES` also check each message's original topic (see `broker.message_access`).

Source: RocketMQ's DefaultAuthorizationContextBuilder and the annotations of its request headers.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Final, Protocol

from attrs import frozen

from dledger_py.access.policies import EVERY_TOPIC, FallbackAction
from dledger_py.remoting.commands.assignments import AssignmentQuery, RequestMode
from dledger_py.remoting.commands.groups import GroupConfig, GroupConfigs
from dledger_py.remoting.commands.heartbeats import HeartbeatData
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body
from dledger_py.remoting.commands.lite import SubscriptionChanges
from dledger_py.remoting.commands.locks import QueueLockBody
from dledger_py.remoting.commands.pop import BatchAcks
from dledger_py.remoting.commands.system_groups import is_system_group
from dledger_py.remoting.commands.topic_prefixes import RETRY_PREFIX
from dledger_py.remoting.commands.topics import TopicConfigs
from dledger_py.remoting.wire.codes import RequestCode as Code
from dledger_py.remoting.wire.frame import Frame

Actions = tuple[str, ...]
"""A set of alternative actions. Permission for any one of them is sufficient."""

Permission = tuple[str, Actions]
"""A required permission: a resource, such as `Topic:orders`, and a set of alternative actions."""

PUB: Final = ("Pub",)
SUB: Final = ("Sub",)
GET: Final = ("Get",)
LIST: Final = ("List",)
CREATE: Final = ("Create",)
UPDATE: Final = ("Update",)
DELETE: Final = ("Delete",)

LOOK_UP: Final = ("Sub", FallbackAction("Get", instead_of="Sub"))
"""The actions that allow a user to view a message without consuming it. Denying Sub hides a topic's
messages from that user.
"""

CREATE_GROUP: Final = ("Create", FallbackAction("Update", instead_of="Create"))
UPDATE_GROUP: Final = ("Update", FallbackAction("Create", instead_of="Update"))

# The largest body that is decoded for authorisation. Super users are exempt from this limit.
BODY_BYTES_MAX: Final = 2 << 20
_HANDOVER: Final = (
    "%HANDOVER%"  # `client.consume.handover` locks queues under this prefix plus the group name.
)


def required_permissions(frame: Frame, cluster: str) -> list[Permission]:
    """Return all permissions that the request requires.

    **Raises** MalformedBody if the body is too large or cannot be decoded.
    """
    permissions: list[Permission] = []
    for clause in RULES.get(frame.code, _UPDATES_CLUSTER):
        permissions += clause.permissions_for(frame, cluster)
    return permissions


def alternative_permission(frame: Frame, cluster: str) -> Permission | None:
    """Return a permission that is sufficient in place of `required_permissions`, if there is one.

    Tools delete a topic from the brokers and then from the name servers, so one permission covers
    both steps. A user's policies do not apply to the topics of other clusters.
    """
    if frame.code == Code.DELETE_TOPIC_IN_NAMESRV and frame.fields.get("clusterName") == cluster:
        return on_topic(frame.fields.get("topic", ""), DELETE)
    return None


def on_topic(topic: str, actions: Actions) -> Permission:
    """Return the permission that is required to perform *actions* on a topic.

    Access to a retry topic requires a permission on its consumer group instead, because the group's
    consumers also write to that topic.
    """
    if not topic.startswith(RETRY_PREFIX):
        return f"Topic:{topic}", actions
    without_pub = tuple(action for action in actions if action != "Pub")
    group, _, _popped = topic.removeprefix(RETRY_PREFIX).partition("+")
    return on_group(group, without_pub or SUB)


def on_consumed_topic(topic: str, group: str) -> Permission:
    """Return the permission to consume a topic. A pop retry topic counts as the original topic."""
    prefix = f"{RETRY_PREFIX}{group}"
    is_pop_retry = topic.startswith((f"{prefix}+", f"{prefix}_"))
    return on_topic(topic[len(prefix) + 1 :] if is_pop_retry else topic, SUB)


def on_group(group: str, actions: Actions) -> Permission:
    return f"Group:{group}", actions


# --- clauses


class Clause(Protocol):
    """One part of a rule. `str()` returns its description for the manual."""

    def permissions_for(self, frame: Frame, cluster: str) -> Iterable[Permission]: ...


@frozen
class _Named:
    """A clause that requires actions on the topic or group named in a header field."""

    make_permission: Callable[[str, Actions], Permission]
    actions: Actions
    field: str
    optional: bool = False
    separator: str = ""

    def permissions_for(self, frame: Frame, cluster: str) -> Iterator[Permission]:
        value = frame.fields.get(self.field, "")
        for name in value.split(self.separator) if self.separator else (value,):
            if name or not self.optional:
                yield self.make_permission(name.strip(), self.actions)

    def __str__(self) -> str:
        resource_type = self.make_permission.__name__.removeprefix("on_")
        actions = " or ".join(self.actions)
        if self.separator:
            return f"{actions} on each {resource_type} in `{self.field}`"
        return f"{actions} on the {resource_type}{' (if specified)' if self.optional else ''}"


@frozen
class _Cluster:
    """A clause that requires actions on the cluster."""

    actions: Actions

    def permissions_for(self, frame: Frame, cluster: str) -> Iterator[Permission]:
        yield f"Cluster:{cluster}", self.actions

    def __str__(self) -> str:
        return f"{' or '.join(self.actions)} on the cluster"


@frozen
class _Computed:
    """A clause whose permissions are computed from the request by a function.

    The function's docstring is the clause's description in the manual.
    """

    function: Callable[[Frame], Iterable[Permission]]

    def permissions_for(self, frame: Frame, cluster: str) -> Iterable[Permission]:
        if len(frame.body) > BODY_BYTES_MAX:
            raise MalformedBody(
                f"the request body is too large ({len(frame.body)} bytes, maximum {BODY_BYTES_MAX})"
            )
        return self.function(frame)

    def __str__(self) -> str:
        return (self.function.__doc__ or "").removesuffix(".")


@frozen
class _GroupSettings:
    """A clause for a change to the settings of groups. System groups belong to the cluster."""

    on_groups: Clause

    def permissions_for(self, frame: Frame, cluster: str) -> Iterator[Permission]:
        for resource, actions in self.on_groups.permissions_for(frame, cluster):
            yield resource, actions
            if is_system_group(resource.removeprefix("Group:")):
                yield f"Cluster:{cluster}", UPDATE

    def __str__(self) -> str:
        return f"{self.on_groups}; Update on the cluster (for a system group)"


@frozen
class _Affected:
    """A clause that lets a user who may change something count the work that the change affects."""

    def permissions_for(self, frame: Frame, cluster: str) -> Iterator[Permission]:
        actions = GET + CREATE + UPDATE + DELETE
        if group := frame.fields.get("consumerGroup"):
            yield on_group(group, actions)
        elif topic := frame.fields.get("topic"):
            yield on_topic(topic, actions)
        else:
            yield f"Cluster:{cluster}", GET + UPDATE

    def __str__(self) -> str:
        return (
            "Get, Create, Update or Delete on the group or, without a group, on the topic. Without "
            "either, Get or Update on the cluster"
        )


def _topic(actions: Actions, field: str = "topic", *, optional: bool = False) -> Clause:
    return _Named(on_topic, actions, field, optional)


def _group(actions: Actions, field: str = "consumerGroup", *, optional: bool = False) -> Clause:
    return _Named(on_group, actions, field, optional)


@_Computed
def _route(frame: Frame) -> Iterator[Permission]:
    """Pub, Sub or Get on the topic (`TBW102` and `…_REPLY_TOPIC` need no permission)."""
    topic = frame.fields.get("topic", "")
    # Clients query the routes of these topics automatically.
    if topic != "TBW102" and not topic.endswith("_REPLY_TOPIC"):
        yield on_topic(topic, PUB + SUB + GET)


@_Computed
def _pull(frame: Frame) -> Iterable[Permission]:
    """Sub on the topic; Sub on the group. With `withoutGroup`, only Sub or Get on the topic."""
    fields = frame.fields
    topic = fields.get("topic", "")
    if fields.get("withoutGroup"):
        return (on_topic(topic, LOOK_UP),)
    return on_topic(topic, SUB), on_group(fields.get("consumerGroup", ""), SUB)


@_Computed
def _heartbeat(frame: Frame) -> Iterator[Permission]:
    """Sub on each consumer group and each topic."""
    for consumer in decode_body(HeartbeatData, frame.body).consumer_data_set:
        yield on_group(consumer.group_name, SUB)
        yield from (
            on_topic(subscription.topic, SUB) for subscription in consumer.subscription_data_set
        )


@_Computed
def _locks(frame: Frame) -> Iterator[Permission]:
    """Sub on the group and each topic."""
    request = decode_body(QueueLockBody, frame.body)
    yield on_group(request.consumer_group.removeprefix(_HANDOVER), SUB)
    yield from (on_topic(queue.topic, SUB) for queue in request.mq_set)


@_Computed
def _popped_topic(frame: Frame) -> Iterator[Permission]:
    """Sub on the topic that was popped."""
    yield on_consumed_topic(frame.fields.get("topic", ""), frame.fields.get("consumerGroup", ""))


@_Computed
def _batch_ack(frame: Frame) -> Iterator[Permission]:
    """Sub on each group and each topic."""
    for row in decode_body(BatchAcks, frame.body).acks if frame.body else ():
        yield from (on_group(row.group, SUB), on_topic(row.topic, SUB))


@_Computed
def _lite_subscriptions(frame: Frame) -> Iterator[Permission]:
    """Sub on each group and each parent topic."""
    for change in (
        decode_body(SubscriptionChanges, frame.body).subscription_set if frame.body else ()
    ):
        yield from (on_group(change.group, SUB), on_topic(change.topic, SUB))


@_Computed
def _lite_group(frame: Frame) -> Iterator[Permission]:
    """Get on the group; Get on its parent topic."""
    yield on_group(frame.fields.get("group", ""), GET)  # Only the handler knows the parent.


@_Computed
def _assignment(frame: Frame) -> Iterable[Permission]:
    """Sub on the topic; Sub on the group."""
    request = decode_body(AssignmentQuery, frame.body)
    return on_topic(request.topic, SUB), on_group(request.consumer_group, SUB)


@_Computed
def _request_mode(frame: Frame) -> Iterator[Permission]:
    """Update on the group."""
    yield on_group(decode_body(RequestMode, frame.body).consumer_group, UPDATE)


@_Computed
def _clone(frame: Frame) -> Iterator[Permission]:
    """Update on each topic; Sub, Get or Update on `srcGroup`; Update on `destGroup`."""
    if topic := frame.fields.get("topic"):  # Otherwise, only the handler knows the topics.
        yield on_topic(topic, UPDATE)
    yield on_group(frame.fields.get("srcGroup", ""), SUB + GET + UPDATE)
    yield on_group(frame.fields.get("destGroup", ""), UPDATE)


@_Computed
def _topic_configs(frame: Frame) -> Iterator[Permission]:
    """Create on each topic."""
    body = decode_body(TopicConfigs, frame.body)
    for config in (*body.topic_config_list, *(body.check_only or ())):
        yield on_topic(config.topic_name, CREATE)


@_Computed
def _group_config(frame: Frame) -> Iterator[Permission]:
    """Create or Update on the group."""
    yield on_group(decode_body(GroupConfig, frame.body).group_name, CREATE + UPDATE)


@_Computed
def _group_configs(frame: Frame) -> Iterator[Permission]:
    """Create or Update on each group."""
    body = decode_body(GroupConfigs, frame.body)
    for config in (*body.group_config_list, *(body.check_only or ())):
        yield on_group(config.group_name, CREATE + UPDATE)


@_Computed
def _counted(frame: Frame) -> Iterator[Permission]:
    """Get on the group or, without a group, on the topic."""
    group = frame.fields.get("consumerGroup")
    yield on_group(group, GET) if group else on_topic(frame.fields.get("topic", ""), GET)


@_Computed
def _all_topics(frame: Frame) -> Iterator[Permission]:
    """List on `Topic:*`."""
    yield on_topic("*", LIST)


@_Computed
def _all_groups(frame: Frame) -> Iterator[Permission]:
    """List on `Group:*`."""
    yield on_group("*", LIST)


@_Computed
def _all_messages(frame: Frame) -> Iterator[Permission]:
    """Sub on every topic."""
    yield EVERY_TOPIC, SUB


# --- rules

_CONSUMES: Final = (_topic(SUB), _group(SUB))
_READS_CLUSTER: Final = (_Cluster(GET),)
_UPDATES_CLUSTER: Final = (_Cluster(UPDATE),)

RULES: Final[dict[int, tuple[Clause, ...]]] = {
    # Producers
    Code.SEND_MESSAGE: (_topic(PUB),),
    Code.RECALL_MESSAGE: (_topic(PUB),),
    Code.GET_DELIVERY_TIMES: (_topic(PUB),),
    Code.SEND_MESSAGE_V2: (_topic(PUB, "b"),),
    Code.SEND_BATCH_MESSAGE: (_topic(PUB, "b"),),
    Code.SEND_ONCE: (_topic(PUB, "b"),),
    Code.END_TRANSACTION: (_topic(PUB, optional=True),),
    Code.SEND_REPLY_MESSAGE: (),
    Code.SEND_REPLY_MESSAGE_V2: (),
    # Consumers
    Code.PULL_MESSAGE: (_pull,),
    Code.LITE_PULL_MESSAGE: (_pull,),
    Code.SKIP_HISTORY: _CONSUMES,
    Code.POP_MESSAGE: _CONSUMES,
    Code.POP_LITE_MESSAGE: _CONSUMES,
    Code.LITE_SUBSCRIPTION_CTL: (_lite_subscriptions,),
    Code.PEEK_MESSAGE: _CONSUMES,
    Code.NOTIFICATION: _CONSUMES,
    Code.ACK_MESSAGE: (_popped_topic, _group(SUB)),
    Code.REPORT_FAILURE: (_popped_topic, _group(SUB)),
    Code.CHANGE_MESSAGE_INVISIBLETIME: (_popped_topic, _group(SUB)),
    Code.BATCH_ACK_MESSAGE: (_batch_ack,),
    Code.QUERY_CONSUMER_OFFSET: (_topic(SUB + GET), _group(SUB + GET)),
    Code.UPDATE_CONSUMER_OFFSET: (_topic(SUB + UPDATE), _group(SUB + UPDATE)),
    Code.HEART_BEAT: (_heartbeat,),
    Code.UNREGISTER_CLIENT: (_group(SUB, optional=True),),
    Code.CONSUMER_SEND_MSG_BACK: (_group(SUB, "group"),),
    Code.GET_CONSUMER_LIST_BY_GROUP: (_group(SUB + GET),),
    Code.LOCK_BATCH_MQ: (_locks,),
    Code.UNLOCK_BATCH_MQ: (_locks,),
    Code.QUERY_ASSIGNMENT: (_assignment,),
    Code.CHECK_CLIENT_CONFIG: (),
    # Topics and messages
    Code.UPDATE_AND_CREATE_TOPIC: (_topic(CREATE),),
    Code.UPDATE_AND_CREATE_TOPIC_LIST: (_topic_configs,),
    Code.STEP_RESIZE: (_topic(CREATE),),
    Code.GET_RESIZE: (_topic(GET),),
    Code.DELETE_TOPIC_IN_BROKER: (_topic(DELETE),),
    Code.GET_ALL_TOPIC_CONFIG: (_all_topics,),
    Code.GET_TOPICS_BY_CLUSTER: (_all_topics,),
    Code.GET_ROUTEINFO_BY_TOPIC: (_route,),
    Code.SEARCH_OFFSET_BY_TIMESTAMP: (_topic(GET),),
    Code.GET_MAX_OFFSET: (_topic(GET),),
    Code.GET_MIN_OFFSET: (_topic(GET),),
    Code.GET_EARLIEST_MSG_STORETIME: (_topic(GET),),
    Code.GET_TOPIC_STATS_INFO: (_topic(GET),),
    Code.QUERY_TOPIC_CONSUME_BY_WHO: (_topic(GET),),
    Code.GET_TOPIC_CONFIG: (_topic(SUB + GET),),
    Code.QUERY_MESSAGE: (_topic(SUB + GET, optional=True),),
    Code.VIEW_MESSAGE_BY_ID: (_topic(GET, optional=True),),
    Code.RESUME_CHECK_HALF_MESSAGE: (_topic(UPDATE, optional=True),),
    Code.QUERY_CONSUME_QUEUE: (_topic(GET), _group(GET, optional=True)),
    # Consumer groups
    Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP: (_GroupSettings(_group_config),),
    Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST: (_GroupSettings(_group_configs),),
    Code.DELETE_SUBSCRIPTIONGROUP: (_group(DELETE, "groupName"),),
    Code.UNSUBSCRIBE_GROUP: (_GroupSettings(_group(DELETE)),),
    Code.GET_ALL_SUBSCRIPTIONGROUP_CONFIG: (_all_groups,),
    Code.SET_MESSAGE_REQUEST_MODE: (_GroupSettings(_request_mode),),
    Code.GET_CONSUMER_CONNECTION_LIST: (_group(GET),),
    Code.GET_CONSUMER_RUNNING_INFO: (_group(GET),),
    Code.QUERY_TOPICS_BY_CONSUMER: (_group(GET, "group"),),
    Code.GET_SUBSCRIPTIONGROUP_CONFIG: (_group(SUB + GET, "group"),),
    Code.INVOKE_BROKER_TO_GET_CONSUMER_STATUS: (_topic(GET), _group(GET, "group")),
    Code.QUERY_CONSUME_TIME_SPAN: (_topic(GET), _group(GET, "group")),
    Code.QUERY_SUBSCRIPTION_BY_CONSUMER: (_topic(GET, optional=True), _group(GET, "group")),
    Code.POLLING_INFO: (_topic(SUB + GET), _group(SUB + GET)),
    Code.GET_CONSUME_STATS: (
        _group(GET),
        _topic(GET, optional=True),
        _Named(on_topic, GET, "topicList", optional=True, separator=";"),
    ),
    Code.QUERY_CORRECTION_OFFSET: (
        _topic(GET),
        _group(GET, "compareGroup"),
        _Named(on_group, GET, "filterGroups", optional=True, separator=","),
    ),
    Code.INVOKE_BROKER_TO_RESET_OFFSET: (_topic(UPDATE), _group(UPDATE, "group")),
    Code.CLONE_GROUP_OFFSET: (_clone,),
    Code.PREVIEW_RESET: (
        _topic(GET + UPDATE),
        _group(GET + UPDATE, "group"),
        _group(SUB + GET + UPDATE, "srcGroup", optional=True),
    ),
    Code.END_WAIT: (_topic(UPDATE), _group(UPDATE, optional=True)),
    Code.PURGE_QUEUE: (_topic(UPDATE), _group(UPDATE)),
    Code.DISCARD_DEAD_LETTERS: (_topic(DELETE),),
    Code.MARK_RESENT: (_topic(LOOK_UP), _group(SUB + UPDATE)),
    Code.GET_DEAD_LETTER_MARKS: (_topic(LOOK_UP),),
    Code.CONSUME_MESSAGE_DIRECTLY: (_topic(SUB, optional=True), _group(SUB)),
    Code.GET_BLOCKED_MESSAGE_GROUPS: (_topic(LOOK_UP), _group(GET)),
    Code.GET_TOPIC_STORAGE: (_topic(GET),),
    Code.GET_MESSAGE_COUNTS: (_counted,),
    Code.GET_UNFINISHED_WORK: (_Affected(),),
    Code.GET_RECORD_STATES: (_topic(LOOK_UP), _group(GET)),
    Code.LIST_JOBS: (_group(GET),),
    Code.GET_JOB: (_group(GET),),
    # Lite topics
    Code.GET_BROKER_LITE_INFO: _READS_CLUSTER,
    Code.GET_PARENT_TOPIC_INFO: (_topic(GET),),
    Code.GET_LITE_TOPIC_INFO: (_topic(GET, "parentTopic"),),
    Code.GET_LITE_CLIENT_INFO: (_topic(GET, "parentTopic"), _group(GET, "group")),
    Code.GET_LITE_GROUP_INFO: (_lite_group,),
    Code.TRIGGER_LITE_DISPATCH: (_group(UPDATE, "group"),),
    # The cluster
    Code.GET_BROKER_CLUSTER_INFO: (),
    Code.GET_FEATURE_LEVEL: (),
    Code.GET_BROKER_CONFIG: _READS_CLUSTER,
    Code.GET_BROKER_RUNTIME_INFO: _READS_CLUSTER,
    Code.GET_EVENTS: _READS_CLUSTER,
    Code.GET_KEY_STATUS: _READS_CLUSTER,
    Code.GET_TASK_TREE: _READS_CLUSTER,
    Code.GET_ALL_CONSUMER_OFFSET: _READS_CLUSTER,
    Code.GET_ALL_DELAY_OFFSET: _READS_CLUSTER,
    Code.GET_KV_CONFIG: _READS_CLUSTER,
    Code.GET_PRODUCER_CONNECTION_LIST: _READS_CLUSTER,
    Code.GET_ALL_TOPIC_LIST_FROM_NAMESERVER: _READS_CLUSTER,
    Code.GET_KVLIST_BY_NAMESPACE: _READS_CLUSTER,
    Code.GET_SYSTEM_TOPIC_LIST_FROM_NS: _READS_CLUSTER,
    Code.GET_SYSTEM_TOPIC_LIST_FROM_BROKER: _READS_CLUSTER,
    Code.GET_UNIT_TOPIC_LIST: _READS_CLUSTER,
    Code.GET_HAS_UNIT_SUB_TOPIC_LIST: _READS_CLUSTER,
    Code.GET_HAS_UNIT_SUB_UNUNIT_TOPIC_LIST: _READS_CLUSTER,
    Code.VIEW_BROKER_STATS_DATA: _READS_CLUSTER,
    Code.GET_BROKER_CONSUME_STATS: _READS_CLUSTER,
    Code.GET_NAMESRV_CONFIG: _READS_CLUSTER,
    Code.QUERY_DATA_VERSION: _READS_CLUSTER,
    Code.GET_ALL_PRODUCER_INFO: _READS_CLUSTER,
    Code.GET_ALL_MESSAGE_REQUEST_MODE: _READS_CLUSTER,
    Code.GET_BROKER_MEMBER_GROUP: _READS_CLUSTER,
    Code.GET_BROKER_HA_STATUS: _READS_CLUSTER,
    Code.GET_BROKER_EPOCH_CACHE: _READS_CLUSTER,
    Code.AUTH_GET_USER: _READS_CLUSTER,
    Code.AUTH_LIST_USER: _READS_CLUSTER,
    Code.AUTH_GET_ACL: _READS_CLUSTER,
    Code.AUTH_LIST_ACL: _READS_CLUSTER,
    Code.UPDATE_BROKER_CONFIG: _UPDATES_CLUSTER,
    Code.GET_MEMBER_FILES: _READS_CLUSTER,
    Code.CHANGE_GROUP_SETTINGS: _UPDATES_CLUSTER,
    Code.PUT_KV_CONFIG: _UPDATES_CLUSTER,
    Code.DELETE_KV_CONFIG: _UPDATES_CLUSTER,
    Code.REGISTER_BROKER: _UPDATES_CLUSTER,
    Code.UNREGISTER_BROKER: _UPDATES_CLUSTER,
    Code.WIPE_WRITE_PERM_OF_BROKER: _UPDATES_CLUSTER,
    Code.DELETE_TOPIC_IN_NAMESRV: _UPDATES_CLUSTER,
    Code.REGISTER_TOPIC_IN_NAMESRV: _UPDATES_CLUSTER,
    Code.CLEAN_EXPIRED_CONSUMEQUEUE: _UPDATES_CLUSTER,
    Code.CLEAN_UNUSED_TOPIC: _UPDATES_CLUSTER,
    Code.UPDATE_NAMESRV_CONFIG: _UPDATES_CLUSTER,
    Code.ADD_WRITE_PERM_OF_BROKER: _UPDATES_CLUSTER,
    Code.DELETE_EXPIRED_COMMITLOG: _UPDATES_CLUSTER,
    Code.BROKER_HEARTBEAT: _UPDATES_CLUSTER,
    Code.AUTH_CREATE_USER: _UPDATES_CLUSTER,
    Code.AUTH_UPDATE_USER: _UPDATES_CLUSTER,
    Code.AUTH_DELETE_USER: _UPDATES_CLUSTER,
    Code.AUTH_CREATE_ACL: _UPDATES_CLUSTER,
    Code.AUTH_UPDATE_ACL: _UPDATES_CLUSTER,
    Code.AUTH_DELETE_ACL: _UPDATES_CLUSTER,
    Code.LEADERSHIP_TRANSFER: _UPDATES_CLUSTER,
    Code.CHANGE_MEMBERS: _UPDATES_CLUSTER,
    Code.DISCARD_MEMBER: _UPDATES_CLUSTER,
    Code.REPLACE_KEY_FILE: _UPDATES_CLUSTER,
    Code.REGISTER_USERS: _UPDATES_CLUSTER,
    Code.REPORT_TOPICS: _UPDATES_CLUSTER,
    Code.REMOVE_BROKER_GROUP: _UPDATES_CLUSTER,
    Code.SET_RETIREMENT: _UPDATES_CLUSTER,
    Code.GET_USER_TABLE: _UPDATES_CLUSTER,
    Code.GET_SHARED_CLIENTS: _UPDATES_CLUSTER,
    Code.CALL_SHARED_CLIENT: _UPDATES_CLUSTER,
    Code.REPORT_CONNECTION: _UPDATES_CLUSTER,
    Code.PREPARE_TO_LEAD: _UPDATES_CLUSTER,
    Code.REPORT_SUBSCRIPTIONS: _UPDATES_CLUSTER,
    Code.SET_QUOTA: _UPDATES_CLUSTER,
    Code.GET_QUOTAS: _READS_CLUSTER,
    Code.GET_DEFINITION_SUMMARY: _READS_CLUSTER,
    Code.GET_DEFINITIONS: _READS_CLUSTER,
    Code.COPY_USERS: _UPDATES_CLUSTER,
    Code.GET_UNREADABLE_CHUNKS: _READS_CLUSTER,
    Code.GIVE_UP_CHUNK: _UPDATES_CLUSTER,
    Code.REGISTER_STANDBY: _UPDATES_CLUSTER,
    Code.GET_SITE_STATUS: _READS_CLUSTER,
    Code.SWITCH_SITE: _UPDATES_CLUSTER,
    Code.PROMOTE_SITE: _UPDATES_CLUSTER,
    Code.FENCE_MEMBER: _UPDATES_CLUSTER,
    Code.TAKE_OVER: _UPDATES_CLUSTER,
    Code.REJOIN_SITE: _UPDATES_CLUSTER,
    Code.ANNOUNCE_PROMOTION: _UPDATES_CLUSTER,
    Code.RESERVE_NAME: _UPDATES_CLUSTER,
    Code.EXPORT_MESSAGES: (*_UPDATES_CLUSTER, _all_messages),
    Code.CHECK_LOST_MESSAGES: _UPDATES_CLUSTER,
    Code.LIST_FINGERPRINTS: _UPDATES_CLUSTER,
    Code.SEND_IF_UNCHANGED: _UPDATES_CLUSTER,
    Code.DESCRIBE_FORK: _UPDATES_CLUSTER,
    Code.EXPORT_ARCHIVE: (*_UPDATES_CLUSTER, _all_messages),
    # Servers send these requests to clients and do not handle them.
    Code.CHECK_TRANSACTION_STATE: _UPDATES_CLUSTER,
    Code.NOTIFY_CONSUMER_IDS_CHANGED: _UPDATES_CLUSTER,
    Code.NOTIFY_UNSUBSCRIBE_LITE: _UPDATES_CLUSTER,
    Code.WATCH_CONNECTION: _UPDATES_CLUSTER,
    Code.RESET_CONSUMER_CLIENT_OFFSET: _UPDATES_CLUSTER,
    Code.GET_CONSUMER_STATUS_FROM_CLIENT: _UPDATES_CLUSTER,
    Code.PUSH_REPLY_MESSAGE_TO_CLIENT: _UPDATES_CLUSTER,
}

_LOOKS_UP: Final = "Sub or Get. An explicit denial of Sub overrides Get."
_LOOKS_UP_JOB: Final = f"{_LOOKS_UP} A dead letter also needs this on the dead-letter topic."
_PULLS: Final = (
    f"Sub. With `withoutGroup`: {_LOOKS_UP}",
    "The message is skipped. A pull from the group's own retry topic stops at the message instead.",
)

MESSAGE_RULES: Final[dict[int, tuple[str, str]]] = {
    Code.PULL_MESSAGE: _PULLS,
    Code.LITE_PULL_MESSAGE: _PULLS,
    Code.POP_MESSAGE: (
        "Sub",
        "The message is skipped. If the message is due for a retry, the pop is rejected instead.",
    ),
    Code.PEEK_MESSAGE: ("Sub", "The message is omitted."),
    Code.QUERY_MESSAGE: (_LOOKS_UP, "The message is omitted."),
    Code.VIEW_MESSAGE_BY_ID: (_LOOKS_UP, "The request is rejected."),
    Code.QUERY_CONSUME_QUEUE: ("Get", "The message's tag hash is reported as 0."),
    Code.GET_BLOCKED_MESSAGE_GROUPS: (_LOOKS_UP, "The names of the message groups are omitted."),
    Code.GET_RECORD_STATES: (_LOOKS_UP, "The request is rejected."),
    Code.LIST_JOBS: (_LOOKS_UP_JOB, "The message is omitted."),
    Code.GET_JOB: (_LOOKS_UP_JOB, "The request is rejected."),
    Code.CONSUME_MESSAGE_DIRECTLY: (
        "The caller needs Sub or Get, and must not be denied Sub. The consumer needs Sub.",
        "The request is rejected.",
    ),
    Code.CONSUMER_SEND_MSG_BACK: ("Sub", "The request is rejected."),
    Code.END_TRANSACTION: ("Pub", "The request is rejected."),
    Code.CHECK_TRANSACTION_STATE: (
        "The producer that receives the check needs Pub.",
        "The check is not sent to that producer.",
    ),
    Code.RESUME_CHECK_HALF_MESSAGE: ("Update", "The request is rejected."),
    Code.RECALL_MESSAGE: ("Pub", "The request is rejected."),
    Code.END_WAIT: ("Update. A scheduled message also needs Pub.", "The request is rejected."),
    Code.PURGE_QUEUE: ("Pub, if the purge includes scheduled messages", "The request is rejected."),
    Code.MARK_RESENT: (_LOOKS_UP, "The request is rejected."),
}
"""The requests that return, copy or move stored messages.

Each request maps to a pair: the actions required on the message's original topic, and what happens
if they are denied. Only the manual and the tests use this table.
"""

"""The intended differences between the permissions that requests need here and at Apache."""

import re

from decision_cases import CLUSTER

from dledger_py.remoting.wire.codes import RequestCode as Code
from dledger_py.remoting.wire.frame import Frame

Needs = set[tuple[str, str]]
"""A set of resources, each with its sorted actions. Any one of the actions is sufficient."""

RETRY = "%RETRY%"
READS, UPDATES = {(f"Cluster:{CLUSTER}", "Get")}, {(f"Cluster:{CLUSTER}", "Update")}
LOOKS_UP = "Get (unless Sub is denied) Sub"
CONSUMES = {("Topic:{topic}", "Sub"), ("Group:{group}", "Sub")}

CODES_WITHOUT_RULE = {
    Code.LITE_PULL_MESSAGE: CONSUMES,
    Code.QUERY_ASSIGNMENT: CONSUMES,
    Code.BATCH_ACK_MESSAGE: CONSUMES,
    Code.REPORT_FAILURE: CONSUMES,
    Code.SKIP_HISTORY: CONSUMES,
    Code.SEND_ONCE: {("Topic:{topic}", "Pub")},
    Code.GET_DELIVERY_TIMES: {("Topic:{topic}", "Pub")},
    Code.UPDATE_AND_CREATE_TOPIC_LIST: {("Topic:{topic}", "Create")},
    Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP: {("Group:{group}", "Create Update")},
    Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST: {("Group:{group}", "Create Update")},
    Code.SET_MESSAGE_REQUEST_MODE: {("Group:{group}", "Update")},
    Code.UNSUBSCRIBE_GROUP: {("Group:{group}", "Delete")},
    Code.GET_ALL_TOPIC_CONFIG: {("Topic:*", "List")},
    Code.GET_TOPICS_BY_CLUSTER: {("Topic:*", "List")},
    Code.GET_ALL_SUBSCRIPTIONGROUP_CONFIG: {("Group:*", "List")},
    Code.GET_BROKER_CONFIG: READS,
    Code.GET_BROKER_RUNTIME_INFO: READS,
    Code.GET_EVENTS: READS,
    Code.GET_KEY_STATUS: READS,
    Code.GET_TASK_TREE: READS,
    Code.REPLACE_KEY_FILE: UPDATES,
    Code.GET_BROKER_HA_STATUS: READS,
    Code.GET_BROKER_EPOCH_CACHE: READS,
    Code.GET_ALL_CONSUMER_OFFSET: READS,
    Code.GET_ALL_DELAY_OFFSET: READS,
    Code.GET_ALL_MESSAGE_REQUEST_MODE: READS,
    Code.GET_ALL_TOPIC_LIST_FROM_NAMESERVER: READS,
    Code.GET_SYSTEM_TOPIC_LIST_FROM_NS: READS,
    Code.GET_SYSTEM_TOPIC_LIST_FROM_BROKER: READS,
    Code.GET_UNIT_TOPIC_LIST: READS,
    Code.GET_HAS_UNIT_SUB_TOPIC_LIST: READS,
    Code.GET_HAS_UNIT_SUB_UNUNIT_TOPIC_LIST: READS,
    Code.GET_NAMESRV_CONFIG: READS,
    Code.UPDATE_BROKER_CONFIG: UPDATES,
    Code.GET_MEMBER_FILES: READS,
    Code.CHANGE_GROUP_SETTINGS: UPDATES,
    Code.UPDATE_NAMESRV_CONFIG: UPDATES,
    Code.CLEAN_EXPIRED_CONSUMEQUEUE: UPDATES,
    Code.CLEAN_UNUSED_TOPIC: UPDATES,
    Code.DELETE_EXPIRED_COMMITLOG: UPDATES,
    Code.LEADERSHIP_TRANSFER: UPDATES,
    Code.CHANGE_MEMBERS: UPDATES,
    Code.DISCARD_MEMBER: UPDATES,
    Code.REGISTER_USERS: UPDATES,
    Code.REPORT_TOPICS: UPDATES,
    Code.REMOVE_BROKER_GROUP: UPDATES,
    Code.SET_RETIREMENT: UPDATES,
    Code.REGISTER_STANDBY: UPDATES,
    Code.GET_SITE_STATUS: READS,
    Code.SWITCH_SITE: UPDATES,
    Code.PROMOTE_SITE: UPDATES,
    Code.FENCE_MEMBER: UPDATES,
    Code.TAKE_OVER: UPDATES,
    Code.REJOIN_SITE: UPDATES,
    Code.ANNOUNCE_PROMOTION: UPDATES,
    Code.RESERVE_NAME: UPDATES,
    Code.EXPORT_MESSAGES: UPDATES | {("every topic", "Sub")},
    Code.CHECK_LOST_MESSAGES: UPDATES,
    Code.LIST_FINGERPRINTS: UPDATES,
    Code.SEND_IF_UNCHANGED: UPDATES,
    Code.DESCRIBE_FORK: UPDATES,
    Code.EXPORT_ARCHIVE: UPDATES | {("every topic", "Sub")},
    Code.GET_USER_TABLE: UPDATES,
    Code.GET_SHARED_CLIENTS: UPDATES,
    Code.CALL_SHARED_CLIENT: UPDATES,
    Code.REPORT_CONNECTION: UPDATES,
    Code.SET_QUOTA: UPDATES,
    Code.GET_QUOTAS: READS,
    Code.GET_DEFINITION_SUMMARY: READS,
    Code.GET_DEFINITIONS: READS,
    Code.COPY_USERS: UPDATES,
    Code.GET_UNREADABLE_CHUNKS: READS,
    Code.GIVE_UP_CHUNK: UPDATES,
    Code.PREPARE_TO_LEAD: UPDATES,
    Code.REPORT_SUBSCRIPTIONS: UPDATES,
    Code.GET_BLOCKED_MESSAGE_GROUPS: {("Topic:{topic}", LOOKS_UP), ("Group:{group}", "Get")},
    Code.GET_MESSAGE_COUNTS: {("Group:{group}", "Get")},
    Code.STEP_RESIZE: {("Topic:{topic}", "Create")},
    Code.GET_RESIZE: {("Topic:{topic}", "Get")},
    Code.LIST_JOBS: {("Group:{group}", "Get")},
    Code.GET_JOB: {("Group:{group}", "Get")},
    Code.END_WAIT: {("Topic:{topic}", "Update"), ("Group:{group}", "Update")},
    Code.PURGE_QUEUE: {("Topic:{topic}", "Update"), ("Group:{group}", "Update")},
    Code.DISCARD_DEAD_LETTERS: {("Topic:{topic}", "Delete")},
    Code.MARK_RESENT: {("Topic:{topic}", LOOKS_UP), ("Group:{group}", "Sub Update")},
    Code.GET_DEAD_LETTER_MARKS: {("Topic:{topic}", LOOKS_UP)},
    Code.GET_RECORD_STATES: {("Topic:{topic}", LOOKS_UP), ("Group:{group}", "Get")},
    Code.GET_UNFINISHED_WORK: {("Group:{group}", "Create Delete Get Update")},
    Code.GET_TOPIC_STORAGE: {("Topic:{topic}", "Get")},
    Code.POP_LITE_MESSAGE: CONSUMES,
    Code.GET_BROKER_LITE_INFO: READS,
    Code.GET_PARENT_TOPIC_INFO: {("Topic:{topic}", "Get")},
    Code.GET_LITE_TOPIC_INFO: {("Topic:{topic}", "Get")},
    Code.GET_LITE_CLIENT_INFO: {("Topic:{topic}", "Get"), ("Group:{group}", "Get")},
    Code.GET_LITE_GROUP_INFO: {("Group:{group}", "Get")},
    Code.TRIGGER_LITE_DISPATCH: {("Group:{group}", "Update")},
}
"""The permissions that we require for requests that Apache allows to every user or does not know.
"""

SENT_TO_CLIENTS = {
    Code.CHECK_TRANSACTION_STATE,
    Code.NOTIFY_CONSUMER_IDS_CHANGED,
    Code.RESET_CONSUMER_CLIENT_OFFSET,
    Code.GET_CONSUMER_STATUS_FROM_CLIENT,
    Code.PUSH_REPLY_MESSAGE_TO_CLIENT,
    Code.NOTIFY_UNSUBSCRIBE_LITE,
    Code.WATCH_CONNECTION,
}
"""The requests that no server handles. They need the same permissions as an unknown code."""

RETRY_TOPIC_UNCHECKED = {
    Code.PULL_MESSAGE: "Sub",
    Code.HEART_BEAT: "Sub",
    Code.LOCK_BATCH_MQ: "Sub",
    Code.UNLOCK_BATCH_MQ: "Sub",
    Code.QUERY_CONSUMER_OFFSET: "Get Sub",
    Code.UPDATE_CONSUMER_OFFSET: "Sub Update",
}
"""The actions that we require on a consumer group to read its retry topic. Apache lets a consumer
read another group's retry topic.
"""


def expected_needs(frame: Frame, apache: Needs, version: str) -> Needs:
    """Return the permissions that we should require for a request, given those Apache requires."""
    compact_topic = ("b",) if "a" in frame.fields else ()
    topics = _named(frame, "parentTopic", "topic", "topicName", "t", *compact_topic)
    groups = _named(frame, "consumerGroup", "group", "groupName", "c")
    topic, group = next(iter(topics), ""), next(iter(groups), "")
    match frame.code:
        case code if code in SENT_TO_CLIENTS:
            return UPDATES
        case Code.ACK_MESSAGE | Code.CHANGE_MESSAGE_INVISIBLETIME | Code.REPORT_FAILURE if (
            topic.startswith(prefix := f"{RETRY}{group}_")
        ):
            # Apache treats the pop retry topic %RETRY%group_topic as the retry topic of a group
            # named "group_topic".
            return {(f"Topic:{topic.removeprefix(prefix)}", "Sub"), (f"Group:{group}", "Sub")}
        case code if code in CODES_WITHOUT_RULE and not apache:
            rule = CODES_WITHOUT_RULE[code]
            return _retry_as_group({(on.format(topic=topic, group=group), do) for on, do in rule})
        case code if code in RETRY_TOPIC_UNCHECKED:
            actions = RETRY_TOPIC_UNCHECKED[code]
            retried = {(f"Topic:{topic}", actions) for topic in topics if topic.startswith(RETRY)}
            return apache | _retry_as_group(retried)
        case Code.GET_TOPIC_CONFIG | Code.GET_SUBSCRIPTIONGROUP_CONFIG | Code.POLLING_INFO:
            # Workers read these to adapt to their topic and group.
            return {(resource, "Get Sub") for resource, _actions in apache}
        case Code.CLONE_GROUP_OFFSET:
            # Apache lets a user copy the offsets of any group.
            return apache | {(f"Group:{frame.fields['srcGroup']}", "Get Sub Update")}
        case Code.PREVIEW_RESET:
            needs = {(f"Topic:{topic}", "Get Update"), (f"Group:{group}", "Get Update")}
            sources = {(f"Group:{name}", "Get Sub Update") for name in _named(frame, "srcGroup")}
            return _retry_as_group(needs | sources)
        case Code.QUERY_MESSAGE | Code.END_TRANSACTION | Code.RECALL_MESSAGE:
            # This is the only case in which Apache treats a retry topic as an ordinary topic.
            return _retry_as_group(apache)
        case Code.SEND_MESSAGE_V2 | Code.SEND_BATCH_MESSAGE if (
            version == "5.3.3" and topic.startswith(RETRY)
        ):
            # 5.3.3 checks the group that the sender claims. We check the topic's group, like 5.5.0.
            return _retry_as_group({(f"Topic:{topic}", "Pub")})
        case Code.GET_ROUTEINFO_BY_TOPIC if topic in ("TBW102", f"{CLUSTER}_REPLY_TOPIC"):
            # Clients request these automatically, and Apache's name servers check no permissions.
            return set()
        case _:
            return apache


def _named(frame: Frame, *keys: str) -> list[str]:
    """Return the values of these keys from the header, or else from anywhere in the body."""
    in_header = [frame.fields[key] for key in keys if key in frame.fields]
    return in_header or re.findall(rf'"(?:{"|".join(keys)})": "([^"]*)"', frame.body.decode())


def _retry_as_group(needs: Needs) -> Needs:
    prefix = f"Topic:{RETRY}"
    return {
        (resource.replace(prefix, "Group:"), actions.replace("Pub", "Sub"))
        if resource.startswith(prefix)
        else (resource, actions)
        for resource, actions in needs
    }

"""The intended differences between our responses and Apache's, with their reasons."""

from grpc_clients.comparison import Intended

CODE = ".0.status.code"
MESSAGE = ".0.status.message"
NUMBER = r"\d+|absent"

DEAD_LETTER_ATTEMPT = Intended(
    "ReceiveMessage: (lite )?dead letter",
    r"\.1\.message\.system_properties\.delivery_attempt",
    "1",
    "the group that reads a dead letter has all its own attempts; Apache's continues the count",
)

RETRY_DELAYS = Intended(
    "Telemetry: .*",
    r".0.settings.backoff_policy.customized_backoff.next.\d+",
    r"\d+s|absent",
    "a retry policy has the same delays for every consumer, so we omit the first two",
)

INTENDED = (
    DEAD_LETTER_ATTEMPT,
    Intended(
        "(Heartbeat|NotifyClientTermination|ReceiveMessage): no settings",
        CODE,
        "OK|MESSAGE_NOT_FOUND",
        "a client that changes to another proxy calls before it sends its settings again",
    ),
    Intended(
        "(Ack|Change|Forward).*: malformed handle",
        CODE,
        "INVALID_RECEIPT_HANDLE",
        "push consumers repeat the call for ever after Apache's INTERNAL_SERVER_ERROR",
    ),
    Intended(
        "ReceiveMessage: illegal SQL",
        CODE,
        "ILLEGAL_FILTER_EXPRESSION",
        "the mistake is the client's; Apache's says INTERNAL_SERVER_ERROR",
    ),
    Intended(
        "RecallMessage: late",
        CODE,
        "BAD_REQUEST",
        "repeating the call cannot help; Apache's says INTERNAL_SERVER_ERROR",
    ),
    Intended(
        "ReceiveMessage: illegal tags",
        MESSAGE,
        "expression format is not correct",
        "Apache's passes on the text of an inner exception, `subString split error`",
    ),
    Intended(
        "SendMessage: unknown topic",
        CODE,
        "TOPIC_NOT_FOUND",
        "Apache's reports a conflict with the type of the topic that does not exist",
    ),
    Intended(
        "SendMessage: batch",
        r".0.entries.(0.message_id|0.offset|1\..*)",
        "ID000[12]|1|OK",
        "one entry per message, and those without a message group are stored in any order;"
        " Apache's stores one batch and joins the ids in one entry",
    ),
    Intended(
        "SendMessage: delayed by (two days|ten years)",
        CODE,
        "OK",
        "the broker's limit applies; Apache's proxy has its own, of one day",
    ),
    Intended(
        "(PullMessage|UpdateOffset|GetOffset|QueryOffset): valid",
        CODE,
        "OK",
        "Apache's does not implement these calls",
    ),
    Intended(
        "Telemetry: .*",
        ".0.settings.subscription.(lite_subscription_quota|max_lite_topic_size)",
        "2000|64",
        "we send the lite limits to every consumer, as Apache's proxy 5.5.0 does",
    ),
    RETRY_DELAYS,
    Intended(
        "QueryRoute: no endpoints",
        r".*\.broker.endpoints(.scheme)?",
        r"\{\}|absent",
        "the request's endpoints are returned unchanged; Apache's adds the scheme IPv4",
    ),
    Intended(
        "SendMessage: (half,|delayed).*|Telemetry: check-back",
        r".*\.(queue_)?offset",
        NUMBER,
        "both proxies write to the broker's one queue of half messages, and one of delayed ones",
    ),
)
"""The differences from Apache's proxy 5.3.3."""

LITE_INTENDED = (
    RETRY_DELAYS,
    DEAD_LETTER_ATTEMPT,
    Intended(
        "(Telemetry|Heartbeat|NotifyClientTermination): LITE_SIMPLE_CONSUMER in a lite group",
        CODE,
        "OK",
        "Apache's proxy 5.5.0 does not support lite simple consumers",
    ),
    Intended(
        "Heartbeat: (PUSH|SIMPLE)_CONSUMER in a lite group"
        "|ReceiveMessage: lite consumer in an ordinary group",
        CODE,
        "ILLEGAL_CONSUMER_GROUP",
        "we repeat why the settings were rejected; Apache's reports only that they are missing",
    ),
    Intended(
        "NotifyClientTermination: (PUSH|SIMPLE)_CONSUMER in a lite group",
        CODE,
        "OK",
        "a client may terminate without having sent its settings to this proxy",
    ),
    Intended(
        "ReceiveMessage: lite.*",
        r".*\.user_properties.INNER_MULTI_DISPATCH",
        "absent",
        "Apache's exposes an internal property as a user property",
    ),
    Intended(
        "ReceiveMessage: lite filter",
        CODE,
        "OK",
        "lite topics have no filters; Apache's proxy discards the messages with other tags",
    ),
    Intended(
        "drain: split name",
        ".0.delivered.ab?",
        "absent|0",
        "we join the characters that the Python client 5.1.2 sends instead of a name",
    ),
    Intended(
        "drain: after a lite dead letter",
        ".0.delivered.a",
        "1",
        "Apache's broker also appends a dead letter to its lite topic, and delivers it again",
    ),
    Intended(
        "SendMessage: batch (of lite messages|with priorities)",
        r".0.entries.(0.message_id|0.offset|1\..*)",
        r"ID\d{4}|1|OK",
        "we return one entry per message; Apache's joins the ids in one entry",
    ),
    Intended(
        "SendMessage: negative priority",
        CODE,
        "BAD_REQUEST",
        "this is the client's mistake, but Apache's reports INTERNAL_SERVER_ERROR",
    ),
    Intended(
        "SendMessage: priority and lite topic",
        CODE,
        "MESSAGE_PROPERTY_CONFLICT_WITH_TYPE",
        "Apache's accepts the message, although no lite consumer can bind to a PRIORITY topic",
    ),
    Intended(
        "ReceiveMessage: priority(, second attempt| after a suspension)",
        r"\.1\.message\.system_properties\.queue_id",
        "5",
        "our retry topic has a queue for each priority, so that a retry keeps its level",
    ),
    Intended(
        "SendMessage: .* lite topic name|SyncLiteSubscription: add .* name",
        MESSAGE,
        "invalid lite topic name .*",
        "our message contains the name and the complete rule",
    ),
    Intended(
        "SendMessage: new lite topic above the quota|SyncLiteSubscription: far above the quota",
        MESSAGE,
        ".*(already has 100|at most 2) lite topics.*",
        "our message explains the limit",
    ),
    Intended(
        "SyncLiteSubscription: (ordinary group|unknown group|wildcard, add)",
        MESSAGE,
        ".* (is not a lite group|receives all lite topics).*",
        "our message explains what is wrong with the group",
    ),
    Intended(
        "SyncLiteSubscription: wildcard, add",
        CODE,
        "BAD_REQUEST",
        "this is the client's mistake, but Apache's reports INTERNAL_SERVER_ERROR",
    ),
    Intended(
        "SyncLiteSubscription: empty offset option",
        CODE,
        "OK",
        "an empty option keeps the offset; Apache's reports INTERNAL_SERVER_ERROR",
    ),
    Intended(
        "SyncLiteSubscription: (negative (offset|tail)|(remove|replace with) an illegal name)",
        CODE,
        "BAD_REQUEST|ILLEGAL_LITE_TOPIC",
        "Apache's does not validate offsets, and validates names only for PARTIAL_ADD",
    ),
    Intended(
        "SyncLiteSubscription: one above the quota",
        CODE,
        "LITE_SUBSCRIPTION_QUOTA_EXCEEDED",
        "our broker enforces the quota; Apache's relies on clients unless one request is far above",
    ),
    Intended(
        "Telemetry: eviction, after COMPLETE_ADD",
        ".0(.notify_unsubscribe_lite_command.lite_topic)?",
        "absent|a",
        "we notify an evicted client again; Apache's 5.5.0 gives it the lite topic back",
    ),
)
"""The differences from Apache's proxy and broker 5.5.0."""

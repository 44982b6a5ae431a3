"""The intended differences between our proxy and Apache's proxy 5.3.3, with their reasons."""

from grpc_clients.comparison import Intended

CODE = ".0.status.code"
NUMBER = r"\d+|absent"

INTENDED = (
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
        "ReceiveMessage: illegal tags",
        ".0.status.message",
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

LITE_INTENDED = ()

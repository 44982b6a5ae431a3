"""The protocol's numeric constants: request codes, response codes, languages and versions.

Only the codes that this project sends or handles are listed. A frame with any other code is still
valid, and the server responds to it with REQUEST_CODE_NOT_SUPPORTED.

Source: RocketMQ's RequestCode, ResponseCode, RemotingSysResponseCode, LanguageCode, MQVersion.
"""

from enum import IntEnum


class RequestCode(IntEnum):
    """The type of a request. Responses carry a `ResponseCode` in the same header field."""

    SEND_MESSAGE = 10
    PULL_MESSAGE = 11
    QUERY_MESSAGE = 12
    QUERY_CONSUMER_OFFSET = 14
    UPDATE_CONSUMER_OFFSET = 15
    UPDATE_AND_CREATE_TOPIC = 17
    UPDATE_AND_CREATE_TOPIC_LIST = 18
    GET_ALL_TOPIC_CONFIG = 21
    UPDATE_BROKER_CONFIG = 25
    GET_BROKER_CONFIG = 26
    GET_BROKER_RUNTIME_INFO = 28
    SEARCH_OFFSET_BY_TIMESTAMP = 29
    GET_MAX_OFFSET = 30
    GET_MIN_OFFSET = 31
    GET_EARLIEST_MSG_STORETIME = 32
    VIEW_MESSAGE_BY_ID = 33
    HEART_BEAT = 34
    UNREGISTER_CLIENT = 35
    CONSUMER_SEND_MSG_BACK = 36
    END_TRANSACTION = 37
    GET_CONSUMER_LIST_BY_GROUP = 38
    CHECK_TRANSACTION_STATE = 39
    NOTIFY_CONSUMER_IDS_CHANGED = 40
    LOCK_BATCH_MQ = 41
    UNLOCK_BATCH_MQ = 42
    GET_ALL_CONSUMER_OFFSET = 43
    GET_ALL_DELAY_OFFSET = 45
    CHECK_CLIENT_CONFIG = 46
    PUT_KV_CONFIG = 100
    GET_KV_CONFIG = 101
    DELETE_KV_CONFIG = 102
    REGISTER_BROKER = 103
    UNREGISTER_BROKER = 104
    GET_ROUTEINFO_BY_TOPIC = 105
    GET_BROKER_CLUSTER_INFO = 106
    UPDATE_AND_CREATE_SUBSCRIPTIONGROUP = 200
    GET_ALL_SUBSCRIPTIONGROUP_CONFIG = 201
    GET_TOPIC_STATS_INFO = 202
    GET_CONSUMER_CONNECTION_LIST = 203
    GET_PRODUCER_CONNECTION_LIST = 204
    WIPE_WRITE_PERM_OF_BROKER = 205
    GET_ALL_TOPIC_LIST_FROM_NAMESERVER = 206
    DELETE_SUBSCRIPTIONGROUP = 207
    GET_CONSUME_STATS = 208
    DELETE_TOPIC_IN_BROKER = 215
    DELETE_TOPIC_IN_NAMESRV = 216
    REGISTER_TOPIC_IN_NAMESRV = 217
    GET_KVLIST_BY_NAMESPACE = 219
    RESET_CONSUMER_CLIENT_OFFSET = 220
    GET_CONSUMER_STATUS_FROM_CLIENT = 221
    INVOKE_BROKER_TO_RESET_OFFSET = 222
    INVOKE_BROKER_TO_GET_CONSUMER_STATUS = 223
    GET_TOPICS_BY_CLUSTER = 224
    UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST = 225
    QUERY_TOPIC_CONSUME_BY_WHO = 300
    QUERY_CONSUME_TIME_SPAN = 303
    GET_SYSTEM_TOPIC_LIST_FROM_NS = 304
    GET_SYSTEM_TOPIC_LIST_FROM_BROKER = 305
    CLEAN_EXPIRED_CONSUMEQUEUE = 306
    GET_CONSUMER_RUNNING_INFO = 307
    QUERY_CORRECTION_OFFSET = 308
    CONSUME_MESSAGE_DIRECTLY = 309
    SEND_MESSAGE_V2 = 310
    GET_UNIT_TOPIC_LIST = 311
    GET_HAS_UNIT_SUB_TOPIC_LIST = 312
    GET_HAS_UNIT_SUB_UNUNIT_TOPIC_LIST = 313
    CLONE_GROUP_OFFSET = 314
    VIEW_BROKER_STATS_DATA = 315
    CLEAN_UNUSED_TOPIC = 316
    GET_BROKER_CONSUME_STATS = 317
    UPDATE_NAMESRV_CONFIG = 318
    GET_NAMESRV_CONFIG = 319
    SEND_BATCH_MESSAGE = 320
    QUERY_CONSUME_QUEUE = 321
    QUERY_DATA_VERSION = 322
    RESUME_CHECK_HALF_MESSAGE = 323
    SEND_REPLY_MESSAGE = 324
    SEND_REPLY_MESSAGE_V2 = 325
    PUSH_REPLY_MESSAGE_TO_CLIENT = 326
    ADD_WRITE_PERM_OF_BROKER = 327
    GET_ALL_PRODUCER_INFO = 328
    DELETE_EXPIRED_COMMITLOG = 329
    QUERY_TOPICS_BY_CONSUMER = 343
    QUERY_SUBSCRIPTION_BY_CONSUMER = 345
    GET_TOPIC_CONFIG = 351
    GET_SUBSCRIPTIONGROUP_CONFIG = 352
    LITE_PULL_MESSAGE = 361
    RECALL_MESSAGE = 370
    QUERY_ASSIGNMENT = 400
    SET_MESSAGE_REQUEST_MODE = 401
    GET_ALL_MESSAGE_REQUEST_MODE = 402
    GET_BROKER_MEMBER_GROUP = 901
    BROKER_HEARTBEAT = 904
    GET_BROKER_HA_STATUS = 907
    GET_BROKER_EPOCH_CACHE = 1007
    AUTH_CREATE_USER = 3001
    AUTH_UPDATE_USER = 3002
    AUTH_DELETE_USER = 3003
    AUTH_GET_USER = 3004
    AUTH_LIST_USER = 3005
    AUTH_CREATE_ACL = 3006
    AUTH_UPDATE_ACL = 3007
    AUTH_DELETE_ACL = 3008
    AUTH_GET_ACL = 3009
    AUTH_LIST_ACL = 3010
    LEADERSHIP_TRANSFER = 51005  # DLedger's code, which it uses between peers
    CHANGE_MEMBERS = 59001  # extension: RocketMQ's broker groups have a fixed membership
    GET_FEATURE_LEVEL = 59002  # extension: between the members of a broker group
    REGISTER_USERS = 59003  # extension: from brokers to name servers
    GET_USER_TABLE = 59004  # extension: from proxies to brokers
    GET_EVENTS = 59005  # extension: from admin tools to brokers
    GET_SHARED_CLIENTS = 59006  # extension: between the members of a broker group
    CALL_SHARED_CLIENT = 59007  # extension: between the members of a broker group
    PREPARE_TO_LEAD = 59008  # extension: from a leader to its successor
    GET_BLOCKED_MESSAGE_GROUPS = 59009  # extension: from admin tools to brokers
    GET_TOPIC_STORAGE = 59010  # extension: from admin tools to brokers
    GET_MESSAGE_COUNTS = 59011  # extension: from admin tools to brokers
    GET_RECORD_STATES = 59012  # extension: from admin tools to brokers
    SET_QUOTA = 59016  # extension: from admin tools to brokers
    GET_QUOTAS = 59017  # extension: from admin tools to brokers
    GET_UNREADABLE_CHUNKS = 59020  # extension: from admin tools to brokers
    GIVE_UP_CHUNK = 59021  # extension: from admin tools to brokers
    REGISTER_STANDBY = 59030  # extension: from brokers to name servers
    GET_SITE_STATUS = 59031  # extension: from admin tools and members to brokers
    SWITCH_SITE = 59032  # extension: from admin tools to brokers
    PROMOTE_SITE = 59033  # extension: from admin tools to brokers
    FENCE_MEMBER = 59034  # extension: between the members of a broker group
    TAKE_OVER = 59035  # extension: between the members of a broker group
    REJOIN_SITE = 59036  # extension: from admin tools to brokers
    EXPORT_MESSAGES = 59037  # extension: from admin tools to brokers
    WATCH_CONNECTION = 59040  # extension: from brokers to followers and proxies
    REPORT_CONNECTION = 59041  # extension: from followers and proxies to brokers
    REPORT_TOPICS = 59100  # extension: between broker groups
    REMOVE_BROKER_GROUP = 59101  # extension: from admin tools to brokers
    GET_MEMBER_FILES = 59110  # extension: between the members of a broker group
    CHANGE_GROUP_SETTINGS = 59111  # extension: between the members of a broker group
    UNSUBSCRIBE_GROUP = 59120  # extension: from admin tools to brokers
    REPORT_SUBSCRIPTIONS = 59121  # extension: from followers to their leader
    GET_DEFINITION_SUMMARY = 59130  # extension: from admin tools and brokers to brokers
    GET_DEFINITIONS = 59131  # extension: from admin tools and brokers to brokers
    COPY_USERS = 59132  # extension: from admin tools to brokers
    ANNOUNCE_PROMOTION = 59140  # extension: from admin tools to brokers
    RESERVE_NAME = 59141  # extension: from brokers to name servers
    CHECK_LOST_MESSAGES = 59160  # extension: from admin tools to brokers
    LIST_FINGERPRINTS = 59161  # extension: from admin tools to brokers
    SEND_IF_UNCHANGED = 59162  # extension: from admin tools to brokers
    DESCRIBE_FORK = 59163  # extension: from admin tools to brokers
    EXPORT_ARCHIVE = 59164  # extension: from admin tools to brokers
    LIST_JOBS = 59170  # extension: from admin tools to brokers
    GET_JOB = 59171  # extension: from admin tools to brokers
    END_WAIT = 59180  # extension: from admin tools to brokers
    PURGE_QUEUE = 59181  # extension: from admin tools to brokers
    DISCARD_DEAD_LETTERS = 59182  # extension: from admin tools to brokers
    MARK_RESENT = 59183  # extension: from admin tools to brokers
    GET_DEAD_LETTER_MARKS = 59184  # extension: from admin tools to brokers
    SEND_ONCE = 59190  # extension: from producers to brokers
    GET_DELIVERY_TIMES = 59191  # extension: from producers to brokers
    DISCARD_MEMBER = 59210  # extension: from admin tools to brokers
    SET_RETIREMENT = 59220  # extension: from admin tools to brokers
    STEP_RESIZE = 59225  # extension: from admin tools to brokers
    GET_RESIZE = 59226  # extension: from admin tools to brokers
    REPORT_FAILURE = 59230  # extension: from pop consumers to brokers
    GET_UNFINISHED_WORK = 59238  # extension: from admin tools to brokers
    PREVIEW_RESET = 59239  # extension: from admin tools to brokers
    SKIP_HISTORY = 59245  # extension: from consumers to brokers
    GET_KEY_STATUS = 59250  # extension: from admin tools to brokers and name servers
    REPLACE_KEY_FILE = 59251  # extension: from admin tools to brokers and name servers
    GET_TASK_TREE = 59260  # extension: from admin tools to brokers and name servers
    POP_MESSAGE = 200050
    ACK_MESSAGE = 200051
    PEEK_MESSAGE = 200052
    CHANGE_MESSAGE_INVISIBLETIME = 200053
    NOTIFICATION = 200054
    POLLING_INFO = 200055
    POP_LITE_MESSAGE = 200070
    LITE_SUBSCRIPTION_CTL = 200071
    NOTIFY_UNSUBSCRIBE_LITE = 200073
    GET_BROKER_LITE_INFO = 200074
    GET_PARENT_TOPIC_INFO = 200075
    GET_LITE_TOPIC_INFO = 200076
    GET_LITE_CLIENT_INFO = 200077
    GET_LITE_GROUP_INFO = 200078
    TRIGGER_LITE_DISPATCH = 200079
    BATCH_ACK_MESSAGE = 200151


class ResponseCode(IntEnum):
    """The outcome of a request.

    The comments describe client behaviour that matters when a server chooses a code.
    """

    SUCCESS = 0
    SYSTEM_ERROR = 1  # All clients retry a send on another broker. A pull pauses for 3 s.
    SYSTEM_BUSY = 2  # Flow control. Go, ali-ons and Java 4.9 clients do *not* retry.
    REQUEST_CODE_NOT_SUPPORTED = 3
    TRANSACTION_FAILED = 4
    FLUSH_DISK_TIMEOUT = 10  # Codes 10 to 12 mean that the send succeeded, with a normal header.
    SLAVE_NOT_AVAILABLE = 11
    FLUSH_SLAVE_TIMEOUT = 12
    MESSAGE_ILLEGAL = 13  # Clients treat this as permanent and never retry.
    SERVICE_NOT_AVAILABLE = 14  # All producers retry, so it also signals "not the leader".
    VERSION_NOT_SUPPORTED = 15
    NO_PERMISSION = 16
    TOPIC_NOT_EXIST = 17
    TOPIC_EXIST_ALREADY = 18
    PULL_NOT_FOUND = 19  # There are no new messages. The client pulls again immediately.
    PULL_RETRY_IMMEDIATELY = 20  # Nothing matched. The client continues from nextBeginOffset.
    PULL_OFFSET_MOVED = 21  # The client moves its offset to nextBeginOffset.
    QUERY_NOT_FOUND = 22
    SUBSCRIPTION_PARSE_FAILED = 23
    SUBSCRIPTION_NOT_EXIST = 24
    SUBSCRIPTION_NOT_LATEST = 25
    SUBSCRIPTION_GROUP_NOT_EXIST = 26
    FILTER_DATA_NOT_EXIST = 27
    FILTER_DATA_NOT_LATEST = 28
    INVALID_PARAMETER = 29
    TRANSACTION_SHOULD_COMMIT = 200
    TRANSACTION_SHOULD_ROLLBACK = 201
    TRANSACTION_STATE_UNKNOW = 202
    TRANSACTION_STATE_GROUP_WRONG = 203
    NO_BUYER_ID = 204
    NOT_IN_CURRENT_UNIT = 205
    CONSUMER_NOT_ONLINE = 206
    CONSUME_MSG_TIMEOUT = 207
    NO_MESSAGE = 208
    POLLING_FULL = 209
    POLLING_TIMEOUT = 210
    BROKER_NOT_EXIST = 211
    BROKER_DISPATCH_NOT_COMPLETE = 212
    BROADCAST_CONSUMPTION = 213
    FLOW_CONTROL = 215
    NOT_LEADER_FOR_QUEUE = 501
    ILLEGAL_OPERATION = 604
    GO_AWAY = 1500
    LMQ_QUOTA_EXCEEDED = 2017  # too many lite topics
    LITE_SUBSCRIPTION_QUOTA_EXCEEDED = 2018
    USER_NOT_EXIST = 3001
    POLICY_NOT_EXIST = 3002


PERMANENT_FIELD = "__lasting"
"""A header field that marks an error as permanent, meaning that a new leader would return the same
error. A member that forwarded the request does not retry it.
"""

CLOSING = "__closing"
"""A header field that warns the client that the member is about to close the connection. It appears
in error responses. The client should send further requests on a new connection.
"""

OUTCOME_UNKNOWN = "leadership changed while the request was under way: it may have been carried out"
"""The remark that tells a proxy that a SYSTEM_ERROR is retryable. Proxies and brokers match this
text, so it must not change.
"""


class LanguageCode(IntEnum):
    """The sender's language. JSON headers carry its *name*, and binary headers its number."""

    JAVA = 0
    CPP = 1
    DOTNET = 2
    PYTHON = 3
    DELPHI = 4
    ERLANG = 5
    RUBY = 6
    OTHER = 7
    HTTP = 8
    GO = 9
    PHP = 10
    OMS = 11
    RUST = 12
    NODE_JS = 13


FORWARDED_BY = "__forwardedBy"
"""The field that names the member that forwarded a request."""

# The version that this project reports: the MQVersion ordinal of RocketMQ 5.3.3. Clients read it
# from the heartbeat response to decide which features to enable. It must fit in the Go client's
# int16.
OUR_VERSION = 479

# The peer versions (MQVersion ordinals) at which the server's behaviour changes.
VERSION_3_0_7 = 28  # Older clients are not notified of offset resets.
VERSION_MAX_RECONSUME_TIMES = 121  # For older clients, maxReconsumeTimes is ignored.

# Binary headers store the code in 16 bits, so the pop-related codes arrive truncated. This table
# restores them. RocketMQ's brokers have no such table, so they cannot serve pop requests that use
# binary headers.
TRUNCATED_CODES = {
    code - 65536 * 3: code for code in (200050, 200051, 200052, 200053, 200054, 200055, 200151)
}

"""Generates requests with random and invalid fields and bodies."""

import json
import random
import re
import struct
from collections.abc import Mapping
from typing import Any, Final

import msgspec
from attrs import fields

from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.message import BatchItem, encode_batch_body
from dledger_py.remoting.wire.schema import value_type
from tests.polling import PATIENCE_S
from tests.remoting.declarations import find_request_variant

EXCEPTION = re.compile(r"^\w*(Error|Exception|Warning|Exit|Interrupt|Busy|Closed|StopIteration)\b")
NAMES: Final = (
    *("orders", "bills", "shop", "TBW102", "SCHEDULE_TOPIC_XXXX", "RMQ_SYS_TRANS_HALF_TOPIC"),
    *("RMQ_SYS_TRACE_TOPIC", "rmq_sys_wheel_timer", "%RETRY%shop", "%DLQ%shop", "%RETRY%", "%DLQ%"),
    *("broker-a", "DefaultCluster", "", " ", "a.b", "ns%orders", "t" * 127, "t" * 300, "ü", "\x01"),
    *("a\x02b", "null", "*", "TAG", "SQL92", "a > 1", "a >", "+message.type=FIFO", "-x"),
    *("0" * 32, "F" * 32, "7F00000100002A9F0000000000000000", "zz", "KEYS\x01k\x02", "DELAY\x013"),
    *("TRAN_MSG\x01true\x02PGROUP\x01shop", "TIMER_DELIVER_MS\x01" + "9" * 18, "UNIQ_KEY\x01\x02"),
    *("10.0.0.1:1", "x" * 40_000, "UPPER", "LOWER", "T", "U", "true", "false", "{}", "[]", "c1"),
)
NUMBERS: Final = (
    *(-1, 0, 1, 2, 3, 8, 12, 17, 100, 1000, 65_536, 2**31 - 1, 2**31, -(2**31), -(2**31) - 1),
    *(2**32, 2**63 - 1, 2**63, -(2**63), 2**64, 1_700_000_000_000, "", "x", "1.5", " 7", "1_0"),
    *("٣", "0x10", "1e3", "null", "9" * 5000),
)
WORDS: Final = ("true", "TRUE", "false", "", "x")
AT_ONCE: Final = {
    "suspendTimeoutMillis": ("0", "1", "-1"),
    "pollTime": ("0", "1", "-1"),
    "timestamp": ("0", "-1", "9" * 18),
}
"""The fields whose values could make the broker delay its response."""
BODIES: Final = (
    *(b"", b"{}", b"[]", b"null", b"1", b'"x"', b"{", b"\xff\xfe", b"x" * 70_000, b"[" * 9000),
    *(b'{"a":' * 2000, b"\x00\x00\x00\x01", bytes(40), b"k=v\n", b"k\n"),
)
DEFAULTS: Final = {
    **dict.fromkeys(("topic", "b", "originTopic"), "orders"),
    **dict.fromkeys(("group", "consumerGroup", "groupName", "srcGroup", "destGroup"), "shop"),
    **dict.fromkeys(("producerGroup", "a", "compareGroup"), "shop"),
    **dict.fromkeys(("defaultTopic", "c"), "TBW102"),
    **dict.fromkeys(("clientID", "clientId"), "c1"),
    **dict.fromkeys(("perm", "commitOrRollback", "maxNum", "count"), "8"),
    **dict.fromkeys(("endTimestamp", "maxMsgNums"), "1700000000000"),
    **dict.fromkeys(("subscription", "filterGroups"), "*"),
    "expressionType": "TAG",
    "boundaryType": "LOWER",
    "topicFilterType": "SINGLE_TAG",
    "i": "KEYS\x01k\x02",
    "properties": "TAGS\x01t\x02",
    "key": "k",
    "attributes": "",
    "statsName": "TOPIC_PUT_NUMS",
    "statsKey": "orders",
    "change": "shrink",
    "node": "n9",
    "transfereeId": "n9",
    "msgId": "7F00000100002A9F0000000000000000",
}
"""Valid values for fields. Other strings default to empty, and other numbers to 0."""


def _default(name: str, kind: Any) -> str:
    return DEFAULTS.get(name, "false" if kind is bool else "" if kind is str else "0")


def _invalid_value(rng: random.Random, name: str, kind: Any) -> str:
    if name in AT_ONCE:
        return rng.choice(AT_ONCE[name])
    if kind is bool:
        return rng.choice(WORDS)
    if kind is str:
        return rng.choice(NAMES)
    return str(rng.choice(NUMBERS))


def _kinds(code: int) -> dict[str, Any]:
    """Return the wire names and types of a request's fields, or none if it is unsupported."""
    found = find_request_variant(code)
    if found is None:
        return {}
    kinds = {f.name: value_type(f.type)[0] for f in fields(found.request)}
    return {wire: kinds[name] for name, wire in found.names.items()}


def random_fields(rng: random.Random, code: int) -> dict[str, str]:
    """Return fields with the correct names, some of them invalid and some missing."""
    values: dict[str, str] = {wire: _default(wire, kind) for wire, kind in _kinds(code).items()}
    for wire, kind in rng.sample([*_kinds(code).items()], min(len(values), rng.randrange(4))):
        values[wire] = _invalid_value(rng, wire, kind)
    if rng.random() < 0.1:
        values.pop(rng.choice(list(values) or [""]), None)
    return values


def _document(rng: random.Random, depth: int = 0) -> Any:
    """Generate a random JSON value that uses the keys of real request bodies."""
    match rng.randrange(8 if depth < 3 else 5):
        case 0:
            return rng.choice([None, True, False, 1.5, 2**70])
        case 1 | 2:
            return rng.choice([number for number in NUMBERS if isinstance(number, int)])
        case 3 | 4:
            return rng.choice([name for name in NAMES if name.isascii()])
        case 5:
            return [_document(rng, depth + 1) for _ in range(rng.randrange(4))]
        case _:
            return {rng.choice(MEMBERS): _document(rng, depth + 1) for _ in range(rng.randrange(9))}


MEMBERS: Final = (
    *("clientID", "clientId", "producerDataSet", "consumerDataSet", "groupName", "consumerGroup"),
    *("subscriptionDataSet", "topic", "subString", "expressionType", "tagsSet", "codeSet", "mqSet"),
    *("subVersion", "brokerName", "queueId", "topicConfigList", "groupConfigList", "topicName"),
    *("attributes", "readQueueNums", "writeQueueNums", "perm", "retryQueueNums", "retryMaxTimes"),
    *("groupRetryPolicy", "type", "messageModel", "consumeType", "subscriptionData", "order"),
    *("consumeEnable", "classFilterMode", "onlyThisBroker", "heartbeatFingerprint", "isWithoutSub"),
)
QUEUE: Final = {"topic": "orders", "brokerName": "broker-a", "queueId": 0}
SUBSCRIPTION: Final = {"topic": "orders", "subString": "*", "subVersion": 1, "tagsSet": []}
WHOLE: Final[Mapping[int, Any]] = {
    34: {
        "clientID": "c1",
        "producerDataSet": [{"groupName": "pg"}],
        "consumerDataSet": [
            {
                "groupName": "shop",
                "consumeType": "CONSUME_PASSIVELY",
                "messageModel": "CLUSTERING",
                "consumeFromWhere": "CONSUME_FROM_LAST_OFFSET",
                "subscriptionDataSet": [SUBSCRIPTION],
            }
        ],
    },
    41: {"consumerGroup": "shop", "clientId": "c1", "mqSet": [QUEUE]},
    42: {"consumerGroup": "shop", "clientId": "c1", "mqSet": [QUEUE]},
    46: {"clientId": "c1", "group": "shop", "subscriptionData": SUBSCRIPTION},
    18: {"topicConfigList": [{"topicName": "bills", "readQueueNums": 4, "attributes": {"a": "b"}}]},
    200: {"groupName": "shop", "groupRetryPolicy": {"type": "CUSTOMIZED"}, "attributes": {}},
    225: {"groupConfigList": [{"groupName": "shop"}]},
}
"""Valid bodies, keyed by request code."""


def _altered(rng: random.Random, value: Any) -> Any:
    """Return a copy of the document with one part replaced."""
    if isinstance(value, dict) and value and rng.random() < 0.8:
        key = rng.choice(list(value))
        return {**value, key: _altered(rng, value[key])}
    if isinstance(value, list) and value and rng.random() < 0.8:
        return [_altered(rng, value[0]), *value[1:]]
    return _document(rng)


def random_body(rng: random.Random, code: int) -> bytes:
    kind = rng.random()
    if code in WHOLE and kind < 0.6:
        return msgspec.json.encode(_altered(rng, WHOLE[code]))
    if kind < 0.7:
        return rng.choice(BODIES)
    return msgspec.json.encode(_document(rng)) if kind < 0.85 else BATCH


BATCH: Final = encode_batch_body([BatchItem(0, b"one", b""), BatchItem(0, b"two", b"KEYS\x01k")])


async def response_to(
    connection: Connection, code: int, wire: Mapping[str, str], body: bytes
) -> Frame:
    """Send a request that is built from raw fields, and return the response."""
    opaque = connection.next_opaque()
    return await connection.exchange(opaque, _frame(code, opaque, wire, body), PATIENCE_S)


def _frame(
    code: int, opaque: int, wire: Mapping[str, str], body: bytes, *, one_way: bool = False
) -> bytes:
    head = {"code": code, "flag": 2 if one_way else 0, "language": "JAVA", "opaque": opaque}
    header = json.dumps(head | {"version": 479, "extFields": wire}).encode()
    return struct.pack(">II", 4 + len(header) + len(body), len(header)) + header + body

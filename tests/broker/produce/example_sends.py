"""Example sends for the fast path, and sends that it must leave to `SendHandler`."""

from dledger_py.access.forwarding import BORN_HOST
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.wire.properties import encode as properties_text
from dledger_py.remoting.wire.schema import encode
from tests.broker.harness import BrokerHarness

V2 = 310
PROPERTIES = properties_text({"UNIQ_KEY": "0A0B0C", "TAGS": "TagA", "KEYS": "k1 k2"})


def totals(harness: BrokerHarness) -> tuple[object, ...]:
    rates = harness.rates
    topics = {name: meter.total for name, meter in rates.put_by_topic.meters.items()}
    sizes = {name: meter.total for name, meter in rates.put_bytes_by_topic.meters.items()}
    return rates.put.total, rates.put_bytes.total, rates.put_refused.total, topics, sizes


def common_send(**changed: object) -> dict[str, str]:
    """Return the fields of a send request as the Apache clients write them."""
    request = SendMessage(
        producer_group="pg",
        topic="orders",
        queue_id=1,
        default_topic="TBW102",
        born_timestamp=1_700_000_000_000,
        properties=PROPERTIES,
    )
    for name, value in changed.items():
        setattr(request, name, value)
    return encode(request, V2)


HALF = "TRAN_MSG\x01true\x02PGROUP\x01pg\x02UNIQ_KEY\x01U1\x02TAGS\x01a\x02"
COMMON = {
    "no tag": {"i": "UNIQ_KEY\x01U1\x02"},
    "properties without their last separator": {"i": "TAGS\x01a\x02UNIQ_KEY\x01U1"},
    "unique id in the middle": {"i": "A\x01b\x02UNIQ_KEY\x01U1\x02KEYS\x01k\x02"},
    "two unique ids, the last wins": {"i": "UNIQ_KEY\x01U1\x02UNIQ_KEY\x01U2\x02"},
    "compressed": {"f": "1"},
    "flag": {"h": "9"},
    "sent again by its consumer": {"j": "3", "l": "16"},
    "text that is not ASCII": {"i": "UNIQ_KEY\x01U1\x02k\x01äß€𝄞\x02"},
    "tag that is not ASCII": {"i": "UNIQ_KEY\x01U1\x02TAGS\x01已支付ä𝄞\x02"},
    "control characters": {"i": "UNIQ_KEY\x01U1\x02TAGS\x01\x00\b\f\n\r\t\x1f\x7f\x02"},
    "compressed with a named algorithm": {"f": "769"},
    "large flag": {"h": "2147483647"},
    "message group": {"i": "__SHARDINGKEY\x01g\x02UNIQ_KEY\x01U1\x02"},
    "delayed": {"i": "UNIQ_KEY\x01U1\x02DELAY\x013\x02"},
    "delayed beyond the last level": {"i": "UNIQ_KEY\x01U1\x02DELAY\x0199\x02"},
    "timed": {"i": "UNIQ_KEY\x01U1\x02TIMER_DELAY_SEC\x013\x02"},
    "timed for the past": {"i": "UNIQ_KEY\x01U1\x02TIMER_DELIVER_MS\x013\x02TAGS\x01a"},
    "timed, with a destination": {"i": "REAL_TOPIC\x01x\x02UNIQ_KEY\x01U1\x02TIMER_DELAY_MS\x015"},
    "timed by Alibaba's clients": {"i": "UNIQ_KEY\x01U1\x02__STARTDELIVERTIME\x011800000000000"},
    "half message": {"f": "4", "i": HALF},
    "delayed half message": {"f": "5", "i": HALF + "DELAY\x011"},
    "priority": {"i": "UNIQ_KEY\x01U1\x02_SYS_MSG_PRIORITY_\x013\x02"},
    "popped before": {"i": "UNIQ_KEY\x01U1\x02POP_CK\x01receipt\x02"},
    "forwarded": {BORN_HOST: "10.0.0.7:4444"},
}
SPECIAL = {
    "another topic": {"b": "unknown"},
    "retry topic": {"b": "%RETRY%shop"},
    "reserved topic": {"b": "SCHEDULE_TOPIC_XXXX"},
    "queue behind the last": {"e": "4"},
    "queue that is not a number": {"e": "first"},
    "half message by flag": {"f": "4"},
    "hosts of version 6, it says": {"f": "48"},
    "time that is not a number": {"g": "noon"},
    "time before 1970": {"g": "-5"},
    "time beyond 64 bits": {"g": "9" * 30},
    "flag below zero": {"h": "-3"},
    "batch": {"m": "true"},
    "batch in capitals": {"m": "TRUE"},
    "queues that are not a number": {"d": "x"},
    "retries that are not a number": {"l": "x"},
    "consumed that often is not a number": {"j": "x"},
    "no properties": {"i": ""},
    "empty unique id": {"i": "UNIQ_KEY\x01U1\x02UNIQ_KEY\x01\x02"},
    "unique id to be escaped": {"i": 'UNIQ_KEY\x01a"b\x02'},
    "unique id that is not ASCII": {"i": "UNIQ_KEY\x01ä\x02"},
    "a key that ends like the unique id": {"i": "UNIQ_KEY\x01U1\x02XUNIQ_KEY\x01U2\x02"},
    "a value like the unique id": {"i": "UNIQ_KEY\x01U1\x02k\x01UNIQ_KEY\x01U2\x02"},
    "empty tag": {"i": "UNIQ_KEY\x01U1\x02TAGS\x01\x02"},
    "a key that ends like the tag": {"i": "UNIQ_KEY\x01U1\x02TAGS\x01a\x02MYTAGS\x01b\x02"},
    "time in other digits": {"g": "\u0661\u0662"},
    "delay that is not a number": {"i": "UNIQ_KEY\x01U1\x02TIMER_DELAY_MS\x01soon\x02"},
    "committed, it says": {"f": "8", "i": HALF},
    "lite": {"i": "UNIQ_KEY\x01U1\x02__LITE_TOPIC\x01a\x02"},
    "unique id that moves": {
        "i": "UNIQ_KEY\x01A\x02XUNIQ_KEY\x01B\x02UNIQ_KEY\x01C\x02__STARTDELIVERTIME\x015"
    },
    "half message by property": {"i": "UNIQ_KEY\x01U1\x02TRAN_MSG\x01true\x02"},
    "from an earlier transaction": {"i": HALF + "__transactionId__\x01U0\x02"},
    "from another region": {"i": "UNIQ_KEY\x01U1\x02MSG_REGION\x01far\x02"},
    "properties too long": {"i": "UNIQ_KEY\x01U1\x02k\x01" + "v" * 32_700 + "\x02"},
    "forwarded from IPv6": {BORN_HOST: "2001:db8::7:4444"},
}

"""Generates random policies, requests and signatures as input for `mqadmin/…/Decisions.java`."""

import json
from base64 import b64encode
from collections.abc import Mapping
from importlib import import_module
from pkgutil import iter_modules
from random import Random
from typing import Any, get_args, get_type_hints

from dledger_py.remoting import commands
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import request_variants

for _module in iter_modules(commands.__path__):
    import_module(f"{commands.__name__}.{_module.name}")  # This declares its header classes.

Question = dict[str, Any]

VARIANTS = {variant.code: variant for variant in request_variants()}
CLUSTER = "DefaultCluster"
ACTIONS = ("Pub", "Sub", "Create", "Update", "Delete", "Get", "List")
TYPES = ("Topic", "Group", "Cluster", "Namespace")
NAMES = ("a", "ab", "abc", "abcd", "Ab", "b", "a%b", "%DLQ%a")
SOURCES = ("10.0.0.1", "10.0.0.2", "10.0.0.128", "10.0.1.1", "192.0.2.1", "2001:db8:0:0:0:0:0:1")
NETWORKS = (*SOURCES, "10.0.0.0/25", "10.0.0.9/24", "10.0.0.2/31", "0.0.0.0/0", "2001:db8::/32")
GROUPS = ("shop", "audit", "ns%shop")
TOPICS = (
    "orders",
    "ns%orders",
    "TBW102",
    f"{CLUSTER}_REPLY_TOPIC",
    "%RETRY%shop_orders",
    "%DLQ%shop",
    *(f"%RETRY%{group}" for group in GROUPS),
)


def decision(random: Random) -> Question:
    """Generate a policy decision. It uses few names, so that several entries often apply."""
    kind, name = random.choice(TYPES), random.choice(NAMES)
    resources = [
        *("*", f"{kind}:*", f"{kind}:{name}", f"{random.choice(TYPES)}:*"),
        *(f"{kind}:{name[: end + 1]}*" for end in range(len(name))),
        *(f"{kind}:{random.choice(NAMES)}{star}" for star in ("", "*")),
        f"{random.choice(TYPES)}:{name}",
    ]
    policies = []
    for policy in random.sample(("Custom", "Default"), random.randint(1, 2)):
        chosen = dict.fromkeys(random.choices(resources, k=random.randint(1, 8)))
        policies.append({"policyType": policy, "entries": [_entry(random, r) for r in chosen]})
    return {
        "ask": "allows",
        "acl": {"subject": "User:user", "policies": policies},
        "resource": f"{kind}:{name}",
        "actions": random.sample(ACTIONS, random.randint(1, 3)),
        "source": random.choice(SOURCES),
    }


def _entry(random: Random, resource: str) -> dict[str, object]:
    return {
        "resource": resource,
        "actions": random.sample((*ACTIONS, "All"), random.randint(1, 3)),
        "sourceIps": random.sample(NETWORKS, random.choice((0, 0, 1, 3))),
        "decision": random.choice(("Allow", "Deny")),
    }


def signature(random: Random) -> Question:
    def text(letters: str, least: int, most: int) -> str:
        return "".join(random.choices(letters, k=random.randint(least, most)))

    anything = 'abXY09 %"\\\x01\x02\né订😀'
    fields = {text("aAbSz_0", 1, 4): text(anything, 0, 20) for _ in range(random.randrange(15))}
    return {
        "ask": "signatures",
        "code": RequestCode.SEND_MESSAGE,
        "secret": text(anything, 1, 100),
        "fields": fields | {"AccessKey": text(anything, 1, 10)},
        "body": b64encode(random.randbytes(random.choice((0, random.randrange(300))))).decode(),
    }


def request(random: Random, code: int, java_types: Mapping[str, str]) -> Question:
    """Generate a request with every field of our header class and of Apache's."""
    fields = {name: _value(random, name, kind) for name, kind in java_types.items()}
    ours = VARIANTS.get(code)
    assert ours is not None, f"no header class for {code!r}"
    hints = get_type_hints(ours.request)
    for attribute, name in ours.names.items():
        kind, *_ = get_args(hints[attribute]) or (hints[attribute],)
        fields[name] = _value(random, attribute, kind.__name__)
    if code in _OPTIONAL and random.random() < 0.3:
        del fields[_OPTIONAL[code]]
    return {
        "ask": "needs",
        "code": code,
        "fields": fields | {"AccessKey": "user"},
        "body": b64encode(json.dumps(_body(random, code)).encode()).decode(),
    }


_OPTIONAL = {
    RequestCode.END_TRANSACTION: "topic",
    RequestCode.UNREGISTER_CLIENT: "consumerGroup",
    RequestCode.GET_CONSUME_STATS: "topic",
}


def _value(random: Random, name: str, kind: str) -> str:
    name = name.lower()
    if name == "without_group":  # Apache does not know this extension.
        return ""
    if kind.lower().startswith("bool"):
        return "false"
    if kind not in ("str", "String"):
        return "0"
    if "filter" in name and "type" in name:
        return "SINGLE_TAG"
    for word, values in (("topic", TOPICS), ("group", GROUPS), ("cluster", (CLUSTER,))):
        if word in name:
            return random.choice(values)
    return ""


def _body(random: Random, code: int) -> dict[str, object]:
    group, topic = random.choice(GROUPS), random.choice(TOPICS)
    match code:
        case RequestCode.HEART_BEAT:
            consumers = [
                {
                    "groupName": name,
                    "subscriptionDataSet": [{"topic": topic} for topic in _some(random, TOPICS)],
                }
                for name in _some(random, GROUPS)
            ]
            producers = [{"groupName": group}]
            return {"clientID": "c", "consumerDataSet": consumers, "producerDataSet": producers}
        case RequestCode.LOCK_BATCH_MQ | RequestCode.UNLOCK_BATCH_MQ:
            queues = [{"topic": t, "brokerName": "b", "queueId": 0} for t in _some(random, TOPICS)]
            return {"clientId": "c", "consumerGroup": group, "mqSet": queues}
        case RequestCode.BATCH_ACK_MESSAGE:
            numbers = dict.fromkeys(("so", "q", "rq", "pt", "it"), 0)
            return {"acks": [{"c": group, "t": topic, "r": "0", "b": "AQ==", **numbers}]}
        case RequestCode.UPDATE_AND_CREATE_TOPIC_LIST:
            return {"topicConfigList": [{"topicName": topic}]}
        case RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST:
            return {"groupConfigList": [{"groupName": group}]}
        case _:
            return {"clientId": "c", "consumerGroup": group, "groupName": group, "topic": topic}


def _some(random: Random, names: tuple[str, ...]) -> list[str]:
    return random.sample(names, random.randint(0, 3))

"""Sends each request about a topic or group with exactly the permissions in requests.md."""

import json
from contextlib import suppress

import pytest

from dledger_py.access.guard import AccessDenied
from dledger_py.access.permissions import RULES, required_permissions
from dledger_py.broker.store.key_search import KeySearch
from dledger_py.remoting.commands.groups import CreateGroup
from dledger_py.remoting.commands.pop import Notification, PeekMessage
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire.codes import RequestCode as Code
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.message import offset_message_id
from dledger_py.remoting.wire.schema import Malformed, request_variants
from tests.access import payroll
from tests.access.users import user
from tests.broker.harness import CLUSTER, STORE_HOST
from tests.broker.state.contents import state_digest

ON_CLUSTER = {"Get on the cluster", "Update on the cluster"}
LAST = {Code.UNSUBSCRIBE_GROUP, Code.DELETE_TOPIC_IN_BROKER, Code.DELETE_SUBSCRIPTIONGROUP}

GROUP, QUEUE = {"groupName": "hr"}, {"topic": "orders", "brokerName": "broker-a", "queueId": 0}
PLACE = {"consumer_group": "new", "topic": "orders", "queue_id": 0}
BODY = GROUP | {
    "topic": "orders",
    "consumerGroup": "hr",
    "clientID": "c1",
    "clientId": "c1",
    "mode": "PULL",
    "mqSet": [QUEUE],
    "consumerDataSet": [GROUP | {"subscriptionDataSet": [{"topic": "orders"}]}],
    "groupConfigList": [GROUP],
    "topicConfigList": [{"topicName": "orders", "readQueueNums": 2, "writeQueueNums": 2}],
}
"""One body that is valid for every request whose rule reads the body."""


def fields_for(variant, position):
    values = {"offset": position, "msg_id": offset_message_id(STORE_HOST, position), "perm": 6}
    values |= {"key": "all", "subscription": "*", "sys_flag": 4, "end_timestamp": 2**62}
    values |= dict.fromkeys(("max_num", "max_msg_nums", "read_queue_nums", "write_queue_nums"), 2)
    values |= dict.fromkeys(("without_group", "attributes", "expression_type", "exp_type"), "")
    fields = {}
    for attribute, name in variant.names.items():
        default = "orders" if "topic" in attribute else "hr" if "group" in attribute else 0
        is_number = attribute in ("topic_sys_flag", "default_topic_queue_nums")
        fields[name] = str(values.get(attribute, 0 if is_number else default))
    return fields


async def test_no_handler_requires_more_than_the_rule_of_its_request(tmp_path, monkeypatch):
    async def find_nothing(*_arguments):  # The harness has no key index.
        return True  # The search is complete.

    monkeypatch.setattr(KeySearch, "_search_log", find_nothing)
    broker = payroll.guarded_broker(tmp_path)
    position, body = payroll.send(broker, "orders"), json.dumps(BODY).encode()
    codes = {
        code
        for code in broker.routes.by_code
        if RULES.get(code) and str(RULES[code][0]) not in ON_CLUSTER
    }
    variants = [variant for variant in request_variants() if variant.code in codes]
    denied, succeeded = [], set()
    for variant in sorted(variants, key=lambda variant: variant.code in LAST):
        fields, granted = fields_for(variant, position), {}
        for resource, actions in required_permissions(
            Frame(code=variant.code, fields=fields, body=body), CLUSTER
        ):
            granted.setdefault(resource, []).append(actions[0])
        if variant.code == Code.CONSUMER_SEND_MSG_BACK:  # The page's second table adds this.
            granted["Topic:orders"] = ["Sub"]
        lines = [f"Allow {','.join(actions)} {resource}" for resource, actions in granted.items()]
        by = user(broker, *lines, name=f"user{int(variant.code)}")
        frame = Frame(code=variant.code, fields=by.credentials.signed(fields, body), body=body)
        if waiting := broker.routes.respond(by, frame):
            with suppress(Refused, Malformed):
                try:
                    await waiting
                    succeeded.add(variant.code)
                except AccessDenied as error:
                    denied.append((variant.code, error.remark))
        broker.end_iteration()
        denied += [(variant.code, a.remark) for a in by.answers if "denied" in (a.remark or "")]
        succeeded |= {variant.code for answer in by.answers if answer.code == 0}

    assert [] == denied
    # The other requests fail after the checks, for example because no client is connected.
    assert len(succeeded) > len(variants) / 2


@pytest.mark.parametrize("group", ["idle", "missing"])
async def test_no_request_changes_the_state_for_a_user_who_may_only_look(
    tmp_path, monkeypatch, group
):
    async def find_nothing(*_arguments):
        return True  # The search is complete.

    monkeypatch.setattr(KeySearch, "_search_log", find_nothing)
    broker = payroll.guarded_broker(tmp_path)
    broker.ask(CreateGroup(), json.dumps({"groupName": "idle"}).encode())
    position = payroll.send(broker, "orders")
    body = json.dumps(BODY).replace('"hr"', f'"{group}"').encode()
    by, before, changing = user(broker, "Allow Get,List *"), state_digest(broker.machine), []
    for variant in request_variants():
        rule = RULES.get(variant.code)
        if variant.code not in broker.routes.by_code or not rule or str(rule[0]) in ON_CLUSTER:
            continue
        fields = {
            name: group if value == "hr" else value
            for name, value in fields_for(variant, position).items()
            if name != "setZeroIfNotFound"
        }
        frame = Frame(code=variant.code, fields=by.credentials.signed(fields, body), body=body)
        if waiting := broker.routes.respond(by, frame):
            with suppress(Refused, Malformed):
                await waiting
        broker.end_iteration()
        if before != (before := state_digest(broker.machine)):
            changing.append(variant.code)

    assert [] == changing
    assert 5 < sum(answer.code == 0 for answer in by.answers)


@pytest.mark.parametrize(
    "request_", [PeekMessage(**PLACE, max_msg_nums=1), Notification(**PLACE, poll_time=0)]
)
def test_looking_at_a_queue_does_not_create_the_group(tmp_path, request_):
    broker = payroll.guarded_broker(tmp_path)
    payroll.send(broker, "orders")

    assert 0 == broker.ask(request_).code
    assert "new" not in broker.machine.groups

"""Tests the queue lists that a name server builds from the broker groups' registrations."""

from types import SimpleNamespace

import pytest

from dledger_py.client.transport.route_tables import parse_route
from dledger_py.namesrv.handlers import RouteQueryHandler
from dledger_py.namesrv.records import Registration
from dledger_py.namesrv.routes import RouteTable
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.queue_lists import queue_counts
from dledger_py.remoting.commands.registrations import KnownGroup, RegisterBody, TopicPlacement
from dledger_py.remoting.commands.route_requests import GetRoute
from dledger_py.remoting.commands.routes import BrokerData, QueueData, TopicRoute
from dledger_py.remoting.commands.topics import TopicConfig, TopicTable


def register(table, name, queues, *, versions=None, planned=(), perm=6, order=True, ids=(0,)):
    """Register a group whose log lists these queues for the topic `t`."""
    config = TopicConfig(topic_name="t", write_queue_nums=queues[name], perm=perm, order=order)
    topics = {"t": config, "other": TopicConfig(topic_name="other")}
    versions = dict.fromkeys(queues.keys() - {name}, 1) | (versions or {})
    body = RegisterBody(
        topic_config_serialize_wrapper=TopicTable(topic_config_table=topics),
        known_groups={peer: KnownGroup(cluster="c", version=v) for peer, v in versions.items()},
        placements={"t": TopicPlacement(queues=queues, planned=planned)},
    )
    for id_ in ids:
        registration = Registration(
            cluster="c", broker_name=name, broker_id=id_, address=f"{name}:{id_}", body=body
        )
        table.register(registration, connection=1, now_ms=0)


def route(table, language="JAVA"):
    connection = SimpleNamespace(attributes={})
    client = SimpleNamespace(
        language=language, frame=SimpleNamespace(fields={}), connection=connection
    )
    handler = RouteQueryHandler(table, None, lambda: 0, 0)
    return decode_body(TopicRoute, handler.route(GetRoute(topic="t"), client).body)


@pytest.mark.parametrize(
    ("newer", "planned", "expected"),
    [({"c": 6}, (), {"c": 6}), ({}, (), {}), ({}, ("c",), {"c": 4})],
    ids=["changed", "deleted", "planned"],
)
def test_the_newest_record_of_an_absent_group_decides(newer, planned, expected):
    table = RouteTable()
    register(table, "a", {"a": 1, "b": 2, "c": 4}, planned=planned)
    register(table, "b", {"a": 9, "b": 2} | newer, versions={"c": 2})

    assert {"a": 1, "b": 2} | expected == queue_counts(route(table))


@pytest.mark.parametrize("order", [True, False])
def test_go_sees_every_listed_group_of_an_ordered_topic_as_writable(order):
    table, queues = RouteTable(), {"absent": 1, "closed": 2, "leaderless": 3}
    register(table, "closed", queues, perm=4, order=order)
    register(table, "leaderless", queues, order=order, ids=(0, 1, 2))
    table.unregister(cluster="c", broker_name="leaderless", address="leaderless:0")
    seen = route(table, "GO")

    if not order:
        assert route(table) == seen
        return
    assert [(1, 2), (2, 6), (3, 6)] == [(q.write_queue_nums, q.perm) for q in seen.queue_datas]
    masters = [(broker.broker_name, broker.broker_addrs[0]) for broker in seen.broker_datas]
    placeholder = ("absent(absent)", "absent-broker-group")
    assert {placeholder, ("closed", "closed:0"), ("leaderless", "leaderless:1")} == set(masters)
    assert ["absent(absent)", "closed", "leaderless"] == [q.broker_name for q in seen.queue_datas]
    assert masters.count(placeholder) / len(masters) < 0.05, "consumers ask a random entry"


def test_an_entry_of_an_operator_does_not_move_the_keys_of_our_clients():
    body = TopicRoute(order_topic_conf="b:4;a:4", queue_list="a:2;b:2")

    assert [("a", 2), ("b", 2)] == list(queue_counts(body).items())


@pytest.mark.parametrize(
    ("conf", "brokers"),
    [("b:1;a:2", "baa"), ("a:1;", "a"), ("a:x", "aa"), ("a", "aa"), ("a:9999999999", "aa")],
)
def test_the_client_obeys_a_list_that_an_operator_wrote_unless_it_is_malformed(conf, brokers):
    body = TopicRoute(
        broker_datas=(BrokerData(broker_name="a", broker_addrs={0: "a:1"}),),
        queue_datas=(QueueData(broker_name="a", read_queue_nums=2, write_queue_nums=2, perm=6),),
        order_topic_conf=conf,
    )

    assert brokers == "".join(q.broker for q in parse_route("t", encode_body(body)).key_queues)

"""Tests of partial registrations, which send a name server only the topics that changed.

They are used only if the name server supports them, and must produce the same routes.
"""

import json

import pytest
from attrs import evolve

from dledger_py.admin import Admin
from dledger_py.admin.requests.config_tables import read_groups, read_topics
from dledger_py.admin.requests.requester import ask, tell_masters
from dledger_py.broker import wire_records
from dledger_py.broker.admin import groups as group_handler
from dledger_py.broker.registration import registrar, topic_updates
from dledger_py.broker.registration.registrar import Registrar
from dledger_py.broker.registration.topic_updates import TopicUpdates
from dledger_py.broker.state.topics import TopicConfig, Topics
from dledger_py.embedded import Options, open_cluster
from dledger_py.remoting.commands.groups import GetAllGroups
from dledger_py.remoting.commands.registrations import decode_registration, encode_registration
from dledger_py.remoting.commands.routing import RegisterBroker
from dledger_py.remoting.commands.topics import DeleteTopic, GetAllTopics
from dledger_py.remoting.wire.frame import FRAME_SIZE_MAX, encode_response
from tests.broker.registration.creating_requests import CREATING
from tests.broker.running_brokers import brokers, dial
from tests.client.fake_servers import FakeServer, running
from tests.polling import PATIENCE_S


@pytest.fixture(autouse=True)
def _patient_registrar(monkeypatch):
    monkeypatch.setattr(registrar, "PROPAGATION_TIMEOUT_S", PATIENCE_S)


def names_in(body):
    return set(body.topic_config_serialize_wrapper.topic_config_table)


def test_a_full_registration_is_sent_once_per_period_however_often_topics_change():
    topics = Topics()
    updates = TopicUpdates(topics, period_s=30)
    sent = []
    for now_s, name in ((0, "a"), (10, "b"), (29, "c"), (30, "d"), (31, "e")):
        updates.changed(topics.put([TopicConfig(name=name)], 0))
        sent.append("".join(sorted(names_in(updates.next_body(1, now_s)))))
        assert updates.responded(has_all_topics=True)

    assert ["a", "b", "c", "abcd", "e"] == sent


async def test_other_name_servers_always_get_all_topics(tmp_path):
    received = []

    def register(_peer, frame):
        received.append(decode_registration(frame.body))
        return encode_response(frame, 0)

    server = FakeServer()
    server.handlers[RegisterBroker.code] = register
    async with running(server), brokers(tmp_path, 1, namesrv=(server.address,)) as group:
        await group.start()
        member = await group.wait_leader()
        await member.broker.context.registrar.wait_registered()
        async with dial(member) as client:
            await client.call(*CREATING["made"], timeout_s=PATIENCE_S)

    assert {None} == {body.changed_topics for body in received}
    assert {"TBW102", "made"} <= names_in(received[-1])


async def test_only_deleted_topics_lose_their_routes_where_registrations_delete_topics():
    policy = {"policy.delete_topic_with_broker_registration": True}
    async with open_cluster(Options(namesrv_settings=policy)) as cluster:
        admin = Admin(cluster.address, PATIENCE_S)
        before = set(await admin.topic_list())
        for topic in ("kept", "deleted"):
            await admin.update_topic(topic)
        await tell_masters(admin, DeleteTopic(topic="deleted"), None, None)
        await admin.update_topic("last")

        assert before | {"kept", "last"} == set(await admin.topic_list())


@pytest.fixture
def like_apaches_broker(monkeypatch):
    """Register no closure, so that only the name server's memory records a wipe."""
    registration = Registrar._registration

    def without_closure(self, updates):
        request, body = registration(self, updates)
        return evolve(request, ledger_closed=None), body

    monkeypatch.setattr(Registrar, "_registration", without_closure)


async def test_a_topic_change_restores_a_permission_that_the_log_cannot_record(like_apaches_broker):
    async with open_cluster() as cluster:
        admin = Admin(cluster.address, PATIENCE_S)
        await admin.update_topic("old")
        await admin.wipe_write_perm("broker-a")
        await admin.update_topic("new")

        for topic in ("old", "new"):
            assert [6] == [queues.perm for queues in (await admin.topic_route(topic)).queue_datas]


async def test_a_table_that_is_larger_than_a_frame_is_registered_in_parts(
    monkeypatch, like_apaches_broker
):
    monkeypatch.setattr(wire_records, "TABLE_BYTES_MAX", 0)
    for module in (topic_updates, wire_records):
        monkeypatch.setattr(module, "PAGE_ENTRIES", 3)
    async with open_cluster() as cluster:
        admin = Admin(cluster.address, PATIENCE_S)
        for number in range(9):
            await admin.update_topic(f"t{number}")
        await admin.wipe_write_perm("broker-a")
        await admin.update_topic("new")  # After a wipe, this causes a full registration.

        for topic in ("new", *(f"t{number}" for number in range(9))):
            assert [6] == [queues.perm for queues in (await admin.topic_route(topic)).queue_datas]


def test_every_registration_of_a_full_table_with_long_names_fits_in_a_frame():
    topics = Topics()
    topics.put([TopicConfig(name=f"%RETRY%{number:0248}") for number in range(30_000)], 0)
    updates, sent, is_complete = TopicUpdates(topics, period_s=30), set(), False
    while not is_complete:
        body = updates.next_body(1, 0)
        assert len(encode_registration(body)) < FRAME_SIZE_MAX // 2
        sent |= names_in(body)
        is_complete = updates.responded(has_all_topics=False)

    assert sent == set(topics.names())


async def test_tables_that_are_larger_than_a_frame_are_read_in_pages(monkeypatch):
    async def read_all():
        return [await read(admin, address) for read in (read_topics, read_groups)]

    async with open_cluster() as cluster:
        admin = Admin(cluster.address, PATIENCE_S)
        (address,) = await admin.masters(None, None)
        whole = await read_all()
        monkeypatch.setattr(wire_records, "TABLE_BYTES_MAX", 0)
        monkeypatch.setattr(wire_records, "PAGE_ENTRIES", 3)
        monkeypatch.setattr(group_handler, "UNPAGED_GROUPS_MAX", 3)
        first_pages = [
            json.loads((await ask(admin, address, request)).body)[key]
            for request, key in (
                (GetAllTopics(topic_seq=0), "topicConfigTable"),
                (GetAllGroups(group_seq=0), "subscriptionGroupTable"),
            )
        ]

        assert ([3, 3], whole) == ([*map(len, first_pages)], await read_all())

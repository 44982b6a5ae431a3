"""Tests of the route table after registrations, closed connections and admin changes."""

import pytest
from attrs import evolve

from dledger_py.namesrv.records import (
    RegistrationOrigin,
    RegistrationRefused,
    RegistrationResult,
    RoutePolicy,
)
from dledger_py.namesrv.routes import DEFAULT_EXPIRY_MS, RouteTable
from dledger_py.namesrv.views import in_zone
from dledger_py.remoting.commands.routes import QueueData, TopicRoute
from tests.namesrv.registrations import N0, N1, N2, body, registration, topic


class Registry:
    """A route table with a registration helper. By default, each address has its own connection."""

    def __init__(self, **policy: bool) -> None:
        self.table = RouteTable(RoutePolicy(**policy))
        self.connections: dict[str, int] = {}

    def register(
        self, *args: object, now_ms: int = 0, connection: int | None = None, **kwargs: object
    ) -> RegistrationResult:
        message = registration(*args, **kwargs)  # type: ignore[arg-type]
        if connection is None:
            connection = self.connections.setdefault(message.address, len(self.connections) + 1)
        return self.table.register(message, connection=connection, now_ms=now_ms)

    def members(self, name: str = "broker-a") -> dict[int, str]:
        group = self.table.broker_group(name)
        return {} if group is None else dict(group.broker_addrs)

    def route(self, name: str = "Orders") -> TopicRoute:
        route = self.table.topic_route(name)
        assert route is not None
        return route

    def perm(self, name: str = "Orders") -> int:
        return self.route(name).queue_datas[0].perm


@pytest.fixture
def registry() -> Registry:
    return Registry()


# -- members -------------------------------------------------------------------------------------


def test_a_registered_broker_is_in_the_route_of_its_topics(registry: Registry) -> None:
    answer = registry.register()

    route = registry.table.topic_route("Orders")

    assert answer == RegistrationResult(is_new=True)
    assert route is not None
    assert [queue.broker_name for queue in route.queue_datas] == ["broker-a"]
    assert [dict(broker.broker_addrs) for broker in route.broker_datas] == [{0: N0}]


def test_a_slave_learns_its_master(registry: Registry) -> None:
    registry.register(N0, 0)

    answer = registry.register(N1, 2)

    assert (answer.master_address, answer.ha_server_address) == (N0, "10.0.0.9:10912")


def test_a_slave_without_a_master_learns_nothing(registry: Registry) -> None:
    answer = registry.register(N1, 2)

    assert answer == RegistrationResult(is_new=True)


def test_a_new_leader_loses_its_old_id(registry: Registry) -> None:
    registry.register(N0, 0, term=1)
    registry.register(N1, 2, term=1)

    registry.register(N1, 0, term=2)

    assert registry.members() == {0: N1}


def test_a_deposed_leader_cannot_take_the_id_back(registry: Registry) -> None:
    registry.register(N0, 0, term=1)
    registry.register(N1, 0, term=2, topics=(topic("Orders", write=8), topic("TBW102")))

    answer = registry.register(N0, 0, term=1, counter=7)

    assert answer == RegistrationResult(accepted=False)
    assert registry.members() == {0: N1}
    assert registry.route().queue_datas[0].write_queue_nums == 8
    assert registry.table.data_version(cluster="DefaultCluster", address=N0) is None


def test_a_deposed_leader_registers_its_own_id(registry: Registry) -> None:
    registry.register(N0, 0, term=1)
    registry.register(N1, 0, term=2)

    registry.register(N0, 1, term=2)

    assert registry.members() == {0: N1, 1: N0}


def test_a_member_with_the_same_term_may_take_over_an_id(registry: Registry) -> None:
    registry.register(N0, 0, term=2)

    registry.register(N1, 0, term=2)

    assert registry.members() == {0: N1}


def founded(*directory_ids: str, cluster: str = "dledger") -> RegistrationOrigin:
    return RegistrationOrigin(cluster=cluster, directory_ids=frozenset(directory_ids))


def copied(*places: str) -> RegistrationOrigin:
    """Return an origin that has the data directories a0 and a1 at these addresses."""
    origin = RegistrationOrigin.of("dledger", ",".join(("a0", "a1", *places)))
    assert origin is not None
    return origin


OURS = founded("a0", "a1", "a2")
DEFAULT_ENVIRONMENT, THERE, BETWEEN = "8" + 15 * "0", "f" + 15 * "0", "9" + 15 * "0"
UNSURE = founded()


@pytest.mark.parametrize(
    "stray, remark",
    [
        (founded("b0"), "The two groups were created separately"),
        (founded("a0", cluster="other"), "has cluster_id 'dledger' instead of 'other'"),
        (founded(cluster="other"), "has cluster_id 'dledger' instead of 'other'"),
        (UNSURE, "cannot yet determine"),
    ],
)
def test_a_broker_from_another_group_cannot_take_the_broker_name(
    registry: Registry, stray: RegistrationOrigin, remark: str
) -> None:
    registry.register(N0, 0, term=1, origin=OURS)

    with pytest.raises(RegistrationRefused, match=remark) as refused:
        registry.register(N1, 0, term=9, origin=stray)

    assert N0 in str(refused.value)
    assert registry.members() == {0: N0}


@pytest.mark.parametrize(
    "origin",
    [founded("a0", "a1"), founded("a2", "a3"), None],
    ids=["behind", "a folder was replaced", "says nothing"],
)
def test_a_broker_that_may_belong_to_the_group_can_use_the_broker_name(
    registry: Registry, origin: RegistrationOrigin | None
) -> None:
    registry.register(N0, 0, term=1, origin=OURS)

    registry.register(N1, 0, term=2, origin=origin)

    assert registry.members() == {0: N1}


def test_a_copy_of_a_group_cannot_take_its_name(registry: Registry) -> None:
    registry.register(N0, 0, term=1, origin=copied(DEFAULT_ENVIRONMENT, BETWEEN))

    with pytest.raises(RegistrationRefused, match="so one is a copy"):
        registry.register(N1, 0, term=9, origin=copied(THERE))
    registry.register(N2, 1, term=9, origin=copied(BETWEEN, THERE))  # One member has moved.

    assert registry.members() == {0: N0, 1: N2}


def test_members_of_an_older_version_are_identified_by_their_data_directories(
    registry: Registry,
) -> None:
    registry.register(N0, 0, term=1, origin=copied(DEFAULT_ENVIRONMENT))

    registry.register(N1, 1, origin=OURS)

    assert registry.members() == {0: N0, 1: N1}


def test_a_member_that_does_not_know_the_data_directories_replaces_no_member(
    registry: Registry,
) -> None:
    registry.register(N0, 1, origin=OURS)

    registry.register(N1, 2, origin=UNSURE)
    with pytest.raises(RegistrationRefused):
        registry.register(N2, 1, origin=UNSURE)

    assert registry.members() == {1: N0, 2: N1}


def test_founders_register_before_they_know_their_data_directories(registry: Registry) -> None:
    registry.register(N1, 2, origin=UNSURE)
    registry.register(N0, 0, origin=UNSURE)

    registry.register(N0, 0, origin=OURS)

    assert registry.members() == {0: N0, 2: N1}


def test_a_broker_from_another_group_is_removed_once_it_knows_its_directories(
    registry: Registry,
) -> None:
    registry.register(N0, 1, origin=OURS)
    registry.register(N1, 2, origin=UNSURE)

    with pytest.raises(RegistrationRefused):
        registry.register(N1, 0, origin=founded("b0", "b1"))

    assert registry.members() == {1: N0}


def test_a_broker_from_another_group_cannot_replace_a_member_at_the_same_address(
    registry: Registry,
) -> None:
    registry.register(N0, 0, origin=OURS)
    registry.register(N1, 2, origin=OURS)

    with pytest.raises(RegistrationRefused):
        registry.register(N1, 0, origin=founded("b0"), connection=9)

    assert registry.members() == {0: N0, 2: N1}


def test_the_name_is_released_when_the_last_member_of_a_group_leaves(registry: Registry) -> None:
    registry.register(N0, 0, origin=OURS)
    registry.table.remove_connection(registry.connections[N0])

    registry.register(N1, 0, origin=founded("b0"))

    assert registry.members() == {0: N1}


def test_a_single_broker_with_an_emptied_directory_keeps_its_name(registry: Registry) -> None:
    """The name server may not have noticed that its old connection closed."""
    registry.register(N0, 0, origin=founded("a0"))

    registry.register(N0, 0, origin=founded("b0"), connection=9)

    assert registry.members() == {0: N0}


def test_an_id_is_released_when_the_member_with_the_higher_term_leaves(registry: Registry) -> None:
    registry.register(N1, 0, term=9)
    registry.register(N2, 3, term=9)
    registry.table.remove_connection(registry.connections[N1])

    registry.register(N0, 0, term=1)

    assert registry.members() == {0: N0, 3: N2}


def test_closing_the_connection_of_a_deposed_leader_keeps_the_new_leader(
    registry: Registry,
) -> None:
    registry.register(N0, 0, term=1)
    registry.register(N1, 0, term=2)

    registry.table.remove_connection(registry.connections[N0])

    assert registry.members() == {0: N1}


# --- registrations with exactly one topic ---------------------------------------------------------


@pytest.mark.parametrize(
    "count, accepted",
    [(0, True), (1, False), (2, True), (3, True)],
)
def test_a_first_registration_with_exactly_one_topic_is_rejected(
    registry: Registry, count: int, accepted: bool
) -> None:
    topics = tuple(topic(f"T{n}") for n in range(count))

    if accepted:
        registry.register(topics=topics)
    else:
        with pytest.raises(RegistrationRefused, match="register broker failed"):
            registry.register(topics=topics)

    assert bool(registry.members()) == accepted


def test_a_rejected_registration_changes_nothing(registry: Registry) -> None:
    with pytest.raises(RegistrationRefused):
        registry.register(topics=(topic("Only"),))

    assert registry.table == RouteTable()


def test_one_topic_is_an_update_once_the_id_is_registered(registry: Registry) -> None:
    registry.register()

    registry.register(topics=(topic("Payments"),), counter=1)

    assert set(registry.table.topics()) == {"Orders", "TBW102", "Payments"}


def test_one_topic_from_a_new_id_of_a_known_group_is_rejected(registry: Registry) -> None:
    registry.register(N0, 0)

    with pytest.raises(RegistrationRefused):
        registry.register(N1, 2, topics=(topic("Orders"),))

    assert registry.members() == {0: N0}


# -- topics --------------------------------------------------------------------------------------


def test_topics_missing_from_a_later_table_are_kept(registry: Registry) -> None:
    registry.register(topics=(topic("A"), topic("B")))

    registry.register(topics=(topic("A"), topic("C")), counter=1)

    assert set(registry.table.topics()) == {"A", "B", "C"}


def test_topics_missing_from_a_later_table_are_dropped_if_the_policy_is_enabled() -> None:
    registry = Registry(delete_topic_with_broker_registration=True)
    registry.register(topics=(topic("A"), topic("B")))

    registry.register(topics=(topic("A"), topic("C")), counter=1)

    assert set(registry.table.topics()) == {"A", "C"}


def test_a_known_topic_changes_only_with_the_data_version(registry: Registry) -> None:
    registry.register(topics=(topic("A"), topic("B")))

    registry.register(topics=(topic("A", perm=4), topic("B")))
    before = registry.perm("A")
    registry.register(topics=(topic("A", perm=4), topic("B")), counter=1)

    assert (before, registry.perm("A")) == (6, 4)


@pytest.mark.parametrize(
    "change",
    [{"state_version": 2}, {"timestamp": 1}, {"counter": 1}],
)
def test_each_part_of_a_data_version_is_compared(change: dict[str, int]) -> None:
    first = registration(topics=(topic("A"), topic("B")))
    table = RouteTable()
    table.register(first, connection=1, now_ms=0)
    changed = body((topic("A", perm=4),), evolve(first.version, **change))

    table.register(evolve(first, body=changed), connection=1, now_ms=1)

    route = table.topic_route("A")
    assert route is not None
    assert route.queue_datas[0].perm == 4


def test_an_unknown_topic_is_added_even_with_an_equal_data_version(registry: Registry) -> None:
    registry.register(topics=(topic("A"), topic("B")))

    registry.register(topics=(topic("A"), topic("B"), topic("C")))

    assert registry.perm("C") == 6


def test_topics_from_a_slave_are_ignored(registry: Registry) -> None:
    registry.register(N0, 0)

    registry.register(N1, 2, topics=(topic("Orders", perm=2), topic("Other")), counter=5)

    assert registry.perm("Orders") == 6
    assert "Other" not in registry.table.topics()


def test_topics_from_an_old_slave_are_ignored_even_when_it_is_alone(registry: Registry) -> None:
    registry.register(N1, 2, acting=None)

    assert registry.table.topics() == ()


def test_the_lowest_slave_registers_topics_if_it_sends_the_acting_master_flag(
    registry: Registry,
) -> None:
    registry.register(N1, 2, acting=False)

    assert set(registry.table.topics()) == {"Orders", "TBW102"}
    assert registry.perm() == 6


def test_an_acting_masters_topics_are_read_only(registry: Registry) -> None:
    registry.register(N1, 2, acting=True)

    assert registry.perm() == 4


def test_topics_from_a_slave_with_a_higher_id_are_ignored(registry: Registry) -> None:
    registry.register(N1, 2, acting=False, topics=())

    registry.register(N2, 3, acting=False)

    assert registry.table.topics() == ()


def test_a_new_leader_updates_topics_even_if_its_data_version_is_known(
    registry: Registry,
) -> None:
    registry.register(N0, 0, term=1)
    registry.register(N1, 2, term=2)

    registry.register(N1, 0, term=2, topics=(topic("Orders", write=16), topic("TBW102")))

    assert registry.route().queue_datas[0].write_queue_nums == 16


# --- removal of brokers ---------------------------------------------------------------------------


def test_topics_are_removed_with_the_last_member(registry: Registry) -> None:
    registry.register(N0, 0)
    registry.register(N1, 2)
    registry.register(
        "10.0.1.1:10911", 0, broker_name="broker-b", topics=(topic("A"), topic("Orders"))
    )

    registry.table.remove_connection(registry.connections[N0])
    kept = registry.table.topic_route("TBW102")
    registry.table.remove_connection(registry.connections[N1])

    assert kept is not None
    assert dict(kept.broker_datas[0].broker_addrs) == {2: N1}
    assert set(registry.table.topics()) == {"A", "Orders"}
    assert [group.broker_name for group in registry.table.broker_groups()] == ["broker-b"]


def test_a_closed_connection_removes_all_its_brokers(registry: Registry) -> None:
    registry.register(N0, 0, connection=5)
    registry.register(N1, 0, broker_name="broker-b", connection=5)
    registry.register(N2, 0, broker_name="broker-c", connection=6)

    removed = registry.table.remove_connection(5)

    assert [broker.broker_name for broker in removed] == ["broker-a", "broker-b"]
    assert [group.broker_name for group in registry.table.broker_groups()] == ["broker-c"]


def test_closing_an_old_connection_does_not_remove_a_reconnected_broker(
    registry: Registry,
) -> None:
    registry.register(N0, 0, connection=5)
    registry.register(N0, 0, connection=6)

    assert registry.table.remove_connection(5) == ()
    assert registry.members() == {0: N0}


@pytest.mark.parametrize(
    "timeout_ms, expiry_ms",
    [(None, DEFAULT_EXPIRY_MS), (10_000, 10_000), (0, DEFAULT_EXPIRY_MS)],
)
def test_a_silent_member_expires(timeout_ms: int | None, expiry_ms: int) -> None:
    registry = Registry()
    registry.register(timeout_ms=timeout_ms, now_ms=1000)

    assert registry.table.expire(now_ms=1000 + expiry_ms) == ()
    (removed,) = registry.table.expire(now_ms=1001 + expiry_ms)
    assert (removed.address, removed.connection) == (N0, 1)
    assert registry.members() == {}


def test_a_heartbeat_postpones_expiry(registry: Registry) -> None:
    registry.register(now_ms=0)

    registry.table.refresh(cluster="DefaultCluster", address=N0, now_ms=60_000)
    registry.table.refresh(cluster="DefaultCluster", address=N1, now_ms=60_000)
    assert registry.table.expire(now_ms=120_001) == ()
    assert len(registry.table.expire(now_ms=180_001)) == 1


def test_unregistering_matches_by_address(registry: Registry) -> None:
    registry.register(N0, 0, term=1)
    registry.register(N1, 0, term=2)

    registry.table.unregister(cluster="DefaultCluster", broker_name="broker-a", address=N0)
    kept = registry.members()
    registry.table.unregister(cluster="DefaultCluster", broker_name="broker-a", address=N1)

    assert kept == {0: N1}
    assert registry.members() == {}


def test_a_group_with_only_slaves_becomes_read_only_if_acting_master_is_enabled(
    registry: Registry,
) -> None:
    registry.register(N0, 0, acting=True)
    registry.register(N1, 2, acting=True)

    registry.table.remove_connection(registry.connections[N0])

    assert registry.perm() == 4


def test_a_group_with_only_slaves_is_otherwise_unchanged(registry: Registry) -> None:
    registry.register(N0, 0)
    registry.register(N1, 2)

    registry.table.remove_connection(registry.connections[N0])

    assert registry.perm() == 6


def test_a_renamed_broker_leaves_its_old_group(registry: Registry) -> None:
    registry.register(N0, 0, broker_name="old")

    registry.register(N0, 0, broker_name="new")

    assert [group.broker_name for group in registry.table.broker_groups()] == ["new"]


# -- routes --------------------------------------------------------------------------------------


def test_an_unknown_topic_has_no_route(registry: Registry) -> None:
    registry.register()

    assert registry.table.topic_route("Unknown") is None


def test_the_lowest_slave_is_shown_as_master_if_the_policy_is_enabled() -> None:
    registry = Registry(support_acting_master=True)
    registry.register(N0, 0, acting=True)
    registry.register(N2, 3, acting=True)
    registry.register(N1, 2, acting=True)
    registry.table.remove_connection(registry.connections[N0])

    route = registry.route()

    assert dict(route.broker_datas[0].broker_addrs) == {0: N1, 3: N2}


def test_no_slave_acts_as_master_by_default(registry: Registry) -> None:
    registry.register(N1, 2, acting=True)

    route = registry.route()

    assert dict(route.broker_datas[0].broker_addrs) == {2: N1}


def test_a_zone_sees_its_own_groups_and_those_without_a_master(registry: Registry) -> None:
    registry.register(N0, 0, broker_name="near", zone="Z1")
    registry.register(N1, 0, broker_name="far", zone="z2")
    registry.register(N2, 3, broker_name="orphan", zone="z2", acting=False)
    route = registry.table.topic_route("Orders")
    assert route is not None

    near = in_zone(route, "z1")

    assert [broker.broker_name for broker in near.broker_datas] == ["near", "orphan"]
    assert [queue.broker_name for queue in near.queue_datas] == ["near", "orphan"]


def test_system_topics_are_the_names_of_clusters_and_brokers(registry: Registry) -> None:
    registry.register()

    assert registry.table.system_topics() == (("DefaultCluster", "broker-a"), N0)


def test_the_topics_of_a_cluster_are_listed(registry: Registry) -> None:
    registry.register(topics=(topic("A"), topic("B")))
    registry.register(
        N1, 0, cluster="Other", broker_name="broker-x", topics=(topic("A"), topic("C"))
    )

    assert registry.table.topics_of_cluster("Other") == ("A", "C")
    assert registry.table.topics_of_cluster("None") == ()


# -- operators -----------------------------------------------------------------------------------


def test_write_permission_can_be_wiped_and_restored(registry: Registry) -> None:
    registry.register(topics=(topic("A", perm=7), topic("B")))

    assert registry.table.wipe_write_perm("broker-a") == 2
    wiped = (registry.perm("A"), registry.perm("B"))
    assert registry.table.add_write_perm("broker-a") == 2
    assert registry.table.add_write_perm("unknown") == 0
    assert wiped == (5, 4)
    assert (registry.perm("A"), registry.perm("B")) == (6, 6)


def test_wiped_permission_lasts_until_the_data_version_changes(registry: Registry) -> None:
    registry.register()
    registry.table.wipe_write_perm("broker-a")

    registry.register()
    same = registry.perm()
    registry.register(counter=1)

    assert (same, registry.perm()) == (4, 6)


def test_a_topic_is_deleted_everywhere_or_in_one_cluster(registry: Registry) -> None:
    registry.register()
    registry.register(N1, 0, cluster="Other", broker_name="broker-x")

    registry.table.delete_topic("Orders", cluster="Other")
    route = registry.table.topic_route("Orders")
    registry.table.delete_topic("Orders")
    registry.table.delete_topic("Orders")

    assert route is not None
    assert [queue.broker_name for queue in route.queue_datas] == ["broker-a"]
    assert registry.table.topic_route("Orders") is None


def test_registered_queues_apply_only_to_existing_groups(registry: Registry) -> None:
    registry.register()
    queues = [
        QueueData(broker_name=name, read_queue_nums=1, write_queue_nums=1, perm=6)
        for name in ("broker-a", "ghost")
    ]

    registry.table.register_topic("New", queues)
    registry.table.register_topic("Ghostly", queues[1:])

    route = registry.table.topic_route("New")
    assert route is not None
    assert [queue.broker_name for queue in route.queue_datas] == ["broker-a"]
    assert "Ghostly" not in registry.table.topics()


def test_a_group_that_did_not_unregister_is_listed_as_lost(registry: Registry) -> None:
    registry.register(N0, 0)
    registry.register(N1, 2)
    registry.table.remove_connection(registry.connections[N0])
    partly = registry.table.lost_groups()
    registry.table.remove_connection(registry.connections[N1])
    (lost,) = registry.table.lost_groups()
    registry.register(N1, 0)

    assert () == partly == registry.table.lost_groups()
    assert {N0, N1} == set(lost.broker_addrs.values())


def test_a_group_that_unregisters_is_removed(registry: Registry) -> None:
    registry.register(N0, 0)
    (group,) = registry.table.broker_groups()
    registry.table.unregister(cluster=group.cluster, broker_name=group.broker_name, address=N0)

    assert () == registry.table.lost_groups()

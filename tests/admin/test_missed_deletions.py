"""Tests that the tools report a deletion that a broker group has missed, and never undo it."""

import pytest

from dledger_py.admin import UnknownName, groups
from dledger_py.admin.base import new_topic_config
from dledger_py.admin.queues import spreading
from dledger_py.admin.requests.requester import ask
from dledger_py.client import ResponseError
from dledger_py.remoting.commands.groups import DeleteGroup, UnsubscribeGroup
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.peers import RemoveBrokerGroup
from dledger_py.remoting.commands.topics import CreateTopics, DeleteTopic, TopicConfigs
from tests.admin.broker_groups import open_groups
from tests.broker.peers.cluster import A, B, C, open_cluster
from tests.polling import wait_until


def age(broker):
    """Make a broker group's changes so far a minute older."""
    for times in broker.state.change_times.by_kind.values():
        times.update({key: changed_ms - 60_000 for key, changed_ms in times.items()})


async def age_group(site, name):
    age((await site.groups[name].wait_leader()).broker.context)


async def notes(site):
    findings = (await site.admin.health()).findings
    return " ".join(finding.text for finding in findings if finding.about == "definitions")


@pytest.mark.parametrize("changes", [{}, {"retry_max_times": 3}], ids=["default", "custom"])
async def test_a_deleted_consumer_group_is_reported_and_not_spread(tmp_path, changes):
    async with open_groups(tmp_path) as site:
        await site.wait_adopted()
        await site.create("T", "a")
        await groups.update(site.admin, "billing", changes, broker_address=site.addresses["a"])
        async with site.client.consumer("billing", "T"):
            pass
        await age_group(site, "a")
        await notes(site)  # The digests are now cached.
        await ask(site.admin, site.addresses["b"], DeleteGroup(group_name="billing"))

        assert "billing (missing in b)" in await notes(site)
        assert "billing" not in (await site.run("spreadTopics -t T")).stdout
        await site.run("repairDefinitions --force")
        with pytest.raises(UnknownName):
            await groups.settings(site.admin, "billing")
        assert "" == await notes(site)


async def test_a_deleted_topic_is_reported_and_not_spread(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.wait_adopted()
        for topic in ("Doomed", "Kept"):
            await site.create(topic, "a")
        await age_group(site, "a")
        await ask(site.admin, site.addresses["b"], DeleteTopic(topic="Doomed"))

        assert "Doomed (in a); run `dledger admin deleteTopic`" in await notes(site)
        assert "Doomed (in a)" in str((await site.run("spreadTopics -t Doomed", 1)).exception)
        assert "Doomed (in a)" in (await site.run("spreadTopics --all")).stderr
        assert await site.config("b", "Kept")
        assert None is await site.config("b", "Doomed")

        await age_group(site, "b")
        await site.create("Doomed", "a")
        assert "" == await notes(site)


async def test_the_newest_version_of_a_consumer_group_is_spread(tmp_path):
    async with open_cluster(tmp_path, A, B, C) as cluster:
        admin = cluster.admin
        await wait_until(lambda: not cluster.leader(C).state.adoption.is_pending)
        await cluster.create_topic("T", A)
        for name, retries in ((B, 3), (A, 5)):
            age(cluster.leader(B))
            address = cluster.leader(name).config.advertised
            await groups.update(admin, "g", {"retry_max_times": retries}, broker_address=address)
        async with (await cluster.client()).consumer("g", "T"):
            pass
        await cluster.ask(C, DeleteGroup(group_name="g"))  # A heartbeat may have created it.
        age(cluster.leader(C))

        spread = await spreading.plan(admin, {"T"}, cluster=None, broker_name=C)

        (changes,) = spread.plan.changes.values()
        assert [5] == [change.new["retryMaxTimes"] for change in changes if change.name == "g"]


async def test_deleting_a_topic_during_an_outage_asks_for_a_repetition(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a", "b")
        await site.wait_listed("T", "a:4;b:4")
        await site.stop("b")

        result = await site.run("deleteTopic -c DefaultCluster -t T --force", 3)

        assert "T may return with b; when that is available, repeat" in result.stderr
        assert "cannot be re-created" in result.stderr
        assert "keys" not in result.stderr
        assert "success" not in result.stdout
        assert "b still has" in str((await site.run("updateTopic -t T --force", 1)).exception)


async def miss_deletion(cluster):
    await cluster.create_topic("T")
    await cluster.settle()
    await cluster.stop(B)
    await cluster.ask(A, DeleteTopic(topic="T"))


@pytest.mark.parametrize("how", ["CreateTopic", "CreateTopics", "create_topic"])
async def test_a_topic_is_not_re_created_until_every_group_has_deleted_it(tmp_path, how):
    async def create():
        if how == "CreateTopic":
            await cluster.create_topic("T", A)
        elif how == "CreateTopics":
            configs = TopicConfigs(topic_config_list=(new_topic_config("T"),))
            await cluster.ask(A, CreateTopics(), encode_body(configs))
        else:
            await (await cluster.client()).create_topic("T")

    async with open_cluster(tmp_path) as cluster:
        await miss_deletion(cluster)
        await cluster.stop(A)
        await cluster.start(A)
        with pytest.raises(ResponseError, match="broker-b still has"):
            await create()

        await cluster.start(B)
        await cluster.admin.delete_topic("T")
        await cluster.settle()
        await create()
        assert "T" in cluster.leader(A).state.topics


async def test_only_an_update_of_the_remaining_group_keeps_a_deleted_topic(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a", "b")
        await site.wait_listed("T", "a:4;b:4")
        await age_group(site, "b")
        await ask(site.admin, site.addresses["a"], DeleteTopic(topic="T"))

        for _ in range(2):
            await site.run("updateTopic -t T --force", 1)
            with pytest.raises(ResponseError, match="b still has"):
                await site.admin.update_topic("T")
        assert "T (in b)" in await notes(site)

        await site.create("T", "b")
        reporter = (await site.groups["b"].wait_leader()).broker.parts.peer_reporter.current
        await wait_until(lambda: reporter.has_reported_to("a"))
        await site.create("T", "a")


async def test_a_removed_group_does_not_prevent_re_creation(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await miss_deletion(cluster)
        await cluster.ask(A, RemoveBrokerGroup(broker_name=B, is_retired=True))

        await cluster.create_topic("T", A)


async def test_another_cluster_does_not_prevent_re_creation(tmp_path):
    async with open_cluster(tmp_path, A) as cluster:
        await cluster.add(B, cluster_name="Other")
        await miss_deletion(cluster)

        await cluster.create_topic("T", A)


async def test_lag_counts_only_where_the_consumer_group_still_reads_the_topic(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a", "b", queues=1)
        await site.wait_listed("T", "a:1;b:1")
        async with site.client.consumer("billing", "T"):
            pass
        request = UnsubscribeGroup(consumer_group="billing", topic="T")
        await ask(site.admin, site.addresses["a"], request)

        for group, expected in (("billing", ["b"]), ("stranger", ["a", "b"])):
            progress = await site.admin.consumer_progress(group, topic="T")
            assert expected == [queue.broker_name for queue in progress.queues]


async def test_the_newest_version_of_a_topic_is_spread(tmp_path):
    async with open_cluster(tmp_path, A, B, C) as cluster:
        await cluster.create_topic("T", B, attributes="+reserve.time=720,+message.type=FIFO")
        age(cluster.leader(B))
        await cluster.create_topic("T", A, attributes="+reserve.time=48", order=True)

        spread = await spreading.plan(cluster.admin, {"T"}, cluster=None, broker_name=C)

        ((change,),) = spread.plan.changes.values()
        assert (True, {"reserve.time": "48"}) == (change.new["order"], change.new["attributes"])

"""Health, probes, metrics, events and the console for a broker group with two sites."""

import pytest
from attrs import evolve

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.settings import AccessSettings
from dledger_py.admin import Admin, Severity
from dledger_py.admin.health.site_health import evaluate_standby
from dledger_py.admin.requests.all_groups import all_groups
from dledger_py.client.errors import ClientError
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from tests.addresses import name_server_address
from tests.console.conftest import patient_console  # noqa: F401
from tests.console.scenes import run, signed_in
from tests.console.visitor import Visitor, change, open_console
from tests.monitoring.scraping import scrape
from tests.polling import wait_until
from tests.sites.two_sites import two_sites


def monitor(sites, name):
    return sites.nodes[name].brokers[0].monitor


async def wait_health(admin, severity, *texts):
    """Wait until there is exactly one finding for each text, and return the group's health."""

    async def reached():
        health = await admin.health()
        found = [finding.text for finding in health.findings]
        assert (severity, len(texts)) == (health.severity, len(found)), found
        assert all(text in " ".join(found) for text in texts), found
        return health.groups[0]

    return await wait_until(reached, interval_s=0.1, retry_on=(AssertionError, ClientError))


async def event_keys(admin):
    events = await admin.events("broker-a")
    return [event.key for event in events if event.key.startswith(("site.", "leader.lost"))]


async def test_two_sites_are_healthy_and_ready_and_a_switch_raises_no_alarm(tmp_path):
    async with two_sites(tmp_path, 2, 2) as sites:
        group = await wait_health(sites.admin, Severity.NOTE)
        assert (2, "west", 2) == (group.voters, group.standby.site, group.standby.members_ready)
        assert [] == monitor(sites, "n2").why_not_ready()
        assert [0] == (await scrape(monitor(sites, "n2"))).values("dledger_standby_lag_messages")
        leader = await scrape(monitor(sites, group.leader))
        assert 2 == len(leader.values("dledger_standby_up"))
        assert 1 == len(leader.values("dledger_replication_lag_entries"))
        before = await event_keys(sites.admin)

        await sites.admin.switch_site(await sites.status(), "west")
        group = await wait_health(sites.admin, Severity.NOTE)
        assert "main" == group.standby.site
        assert [*before, "site.switched"] == await event_keys(sites.admin)

        await sites.stop("n0", "n1")
        await wait_health(sites.admin, Severity.DEGRADED, "n0 of", "a standby member, is down")
        assert [] == monitor(sites, group.leader).why_not_ready()
        assert "down standby" in await run(sites.admin, "raftStatus")


async def test_a_disaster_and_the_return_of_the_old_site_are_reported(tmp_path):
    async with two_sites(tmp_path) as sites:
        west = Admin(sites.addresses["west"])
        await sites.stop("n0", "n1")
        await sites.start("n1")
        group = await wait_health(west, Severity.UNAVAILABLE, "quorum", "is down", "no contact")
        assert "1 of 1 ready; a failover would lose up to" in group.standby.summary
        assert [0] == (await scrape(monitor(sites, "n1"))).values("dledger_standby_in_contact")
        assert [] == sites.name_servers["west"].monitor.why_not_ready()

        await sites.promote()
        await sites.start("n0")
        group = await wait_health(west, Severity.DEGRADED, "was superseded")
        assert "0 of 1 ready" == group.standby.summary
        assert "was superseded" in monitor(sites, "n0").why_not_ready()[0]
        assert [1] == (await scrape(monitor(sites, "n0"))).values("dledger_site_superseded")
        await wait_until(lambda: sites.name_servers["west"].table.sites.has_standbys)
        assert ["site.promoted", "site.superseded"] == await event_keys(west)

        await sites.admin.rejoin_site(await sites.status(), "main")
        await wait_health(west, Severity.NOTE)


async def test_the_console_adds_a_standby_member_and_works_with_it_alone(tmp_path, patient_console):  # noqa: F811
    async with (
        two_sites(tmp_path, set_up=False) as sites,
        open_console(sites.addresses["west"]) as port,
    ):
        await sites.start("n0")
        await sites.start("n1", retention_hours=5)
        visitor = Visitor(port)
        await visitor.wait_for("/consensus", "n0 is the leader")
        await change(
            visitor,
            "/consensus/add",
            broker="broker-a",
            node="n1",
            address=sites.group.peer("n1"),
            site="west",
        )
        assert "follower standby" in await run(sites.admin, "raftStatus --wait 60")
        page = await visitor.wait_for("/consensus", "disagree about retention_hours")
        assert "Make leader" not in page.text
        await visitor.wait_for("/consensus/remove?broker=broker-a&node=n0", "is the only voter")

        await sites.stop("n0")
        page = await visitor.wait_for("/", "lost its quorum")
        assert "Standby site west: 1 of 1 ready; a failover would lose" in page.text
        await visitor.wait_for("/consensus", "n1 lost contact with n0")


async def test_a_user_reads_the_loss_after_the_standby_restarted_alone(tmp_path, patient_console):  # noqa: F811
    ClusterKeys.create(tmp_path / "key")
    access = AccessSettings(mode="enforcing", key_file=str(tmp_path / "key"))
    async with two_sites(tmp_path, access=access) as sites:
        await sites.admin.create_user("ops", "a secret", super_user=True)
        await sites.wait_replicated()
        await sites.stop("n0", "n1")
        config = NamesrvConfig(
            listen=name_server_address(), data_dir=tmp_path / "new", access=access
        )
        ((host, port),) = await sites.group.nursery.start(NameServer(config).run)
        await sites.start("n1", namesrv=(f"{host}:{port}",))

        ops = Admin(f"{host}:{port}", access_key="ops", secret_key="a secret")
        group = await wait_health(ops, Severity.UNAVAILABLE, "quorum", "is down", "no contact")
        assert not group.standby.lag.in_contact
        assert (await ops.site_status())[0].best_standby.node == "n1"
        assert 1 == len(await all_groups(ops, None))  # A change of users must not skip the group.
        async with open_console(f"{host}:{port}") as console_port:
            visitor = await signed_in(console_port, "ops")
            await visitor.wait_for("/", "a failover would lose")


async def test_a_standby_that_only_the_other_sites_name_server_lists_is_not_ready(tmp_path):
    async with two_sites(tmp_path) as sites:
        config = NamesrvConfig(listen=name_server_address(), data_dir=tmp_path / "new")
        ((host, port),) = await sites.group.nursery.start(NameServer(config).run)
        sites.addresses["west"] = address = f"{host}:{port}"
        await sites.stop("n0")
        await sites.start("n0", namesrv=tuple(sites.addresses.values()))
        await sites.wait_registered("n0")

        text = f"is not registered with the name server {address}"
        group = await wait_health(sites.admin, Severity.DEGRADED, text)
        assert group.standby.members_ready == 0
        assert (await sites.admin.health()).has_healthy_voters_at("main")
        assert f"n1 {text}" in (await sites.status()).warnings_about("west")[0]


@pytest.mark.parametrize("leads", [True, False])
async def test_a_standby_whose_data_directory_was_replaced_is_not_ready(tmp_path, leads):
    async with two_sites(tmp_path) as sites:
        await wait_health(sites.admin, Severity.NOTE)
        group = await sites.status()

    voter, standby = evolve(group.statuses["n0"], leads=leads), group.statuses["n1"]
    group = evolve(group, statuses={"n0": voter, "n1": standby})
    assert 1 == evaluate_standby(group, "west").members_ready
    members = {**voter.roster.members, "n1": evolve(voter.roster.members["n1"], directory_id="1")}
    roster = evolve(voter.roster, index=standby.last_index + 1, members=members)
    group = evolve(group, statuses={"n0": evolve(voter, roster=roster), "n1": standby})
    health = evaluate_standby(group, "west")
    assert (0, None) == (health.members_ready, health.lag)

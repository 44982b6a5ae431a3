"""A planned switch moves a broker group between its sites without a loss."""

import re
import shutil
from unittest.mock import Mock

import pytest
import trio

from dledger_py.admin import UnknownName
from dledger_py.admin.messages import lookups
from dledger_py.broker.environment import Environment
from dledger_py.client.errors import Refused, ResponseError
from dledger_py.client.transport.addresses import parse_address
from tests.admin.balancer import Balancer
from tests.broker.clock.skewed_host import FOUR_DAYS_MS, SkewedHost
from tests.broker.running_brokers import send
from tests.polling import wait_until
from tests.sites.two_sites import TOPIC, two_sites


@pytest.mark.usefixtures("patient_handovers")
async def test_a_switch_and_the_way_back_fail_no_send_and_need_no_copy(tmp_path):
    async with two_sites(tmp_path, 3, 3) as sites:
        sent, nodes, done = [], dict(sites.nodes), trio.Event()

        async def produce(member):
            async with sites.dial(member) as connection:
                while not done.is_set():
                    body = b"%d" % len(sent)
                    assert (await send(connection, TOPIC, body)).header.queue_offset == len(sent)
                    sent.append(body)

        async def switch(site, voters, standbys):
            assert (await sites.admin.switch_site(await sites.status(), site)).node in voters
            await sites.wait_state("standby", *standbys)
            await wait_until(lambda: set(sites.routed("main").values()) == set(voters))
            count = len(sent)
            await wait_until(lambda: len(sent) > count)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(produce, await sites.leader())
            await switch("west", sites.west, sites.main)
            await switch("west", sites.west, sites.main)
            await switch("main", sites.main, sites.west)
            done.set()
        assert await sites.read(await sites.leader()) == sent
        assert sites.nodes == nodes


async def test_a_switch_that_cannot_work_is_refused_with_the_reason(tmp_path):
    async with two_sites(tmp_path, 1, 3) as sites:
        with pytest.raises(UnknownName, match=r"no site 'east' \(the sites are main, west\)"):
            await sites.admin.switch_site(await sites.status(), "east")
        await sites.stop("n2", "n3")
        with pytest.raises(ResponseError, match=r"a majority of the standby members .*n2.*n3"):
            await sites.admin.switch_site(await sites.status(), "west")
        assert await sites.send(b"still here") == [0]
        await sites.stop("n0")
        with pytest.raises(Refused, match="dledger site promote west"):
            await sites.admin.switch_site(await sites.status(), "west")


async def test_an_offset_message_id_from_the_other_site_finds_its_message(tmp_path):
    async with two_sites(tmp_path) as sites:
        async with sites.dial("n0") as connection:
            message_id = (await send(connection, TOPIC, b"old")).header.msg_id
        await sites.admin.switch_site(await sites.status(), "west")
        await wait_until(lambda: sites.routed("main") == sites.routed("west") == {0: "n1"})

        assert [b"old"] == [m.body for m in await lookups.by_id(sites.admin, TOPIC, message_id)]
        other_port = f"{message_id[:8]}00000001{message_id[16:]}"
        assert () == await lookups.by_id(sites.admin, TOPIC, other_port)


async def test_a_producers_id_is_recognised_without_a_request():
    admin = Mock(spec=[])  # Any request raises AttributeError.
    assert await lookups.locate_message(admin, "7F00000136805C134C3D680DCEDE2DDC") == (None, 0)


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"stable_address": "127.0.0.1:{port}"}, "the stable address .* does not work"),
        ({"namesrv": "127.0.0.1:{port}"}, "not registered with any name server"),
        ({"cluster_name": "other"}, "cluster_name"),
    ],
)
async def test_a_standby_that_could_not_serve_clients_is_not_ready(
    tmp_path, monkeypatch, settings, reason
):
    monkeypatch.setattr("dledger_py.broker.sites.switch.CHUNKS_TIMEOUT_S", 0)
    with trio.socket.socket() as unused:
        await unused.bind(("127.0.0.1", 0))
        ((name, value),) = settings.items()
        value = value.format(port=unused.getsockname()[1])
        async with two_sites(tmp_path) as sites:
            await sites.stop("n1")
            await sites.start("n1", **{name: (value,) if name == "namesrv" else value})
            meter = sites.nodes["n1"].brokers[0].parts.lag_meter.current
            await wait_until(lambda: meter.lag() and meter.lag().in_contact)

            with pytest.raises((Refused, ResponseError), match=reason):
                await sites.admin.switch_site(await sites.status(), "west")
            assert re.search(reason, (await sites.status()).warnings_about("west")[-1])
            health = await sites.admin.health()
            assert 0 == health.groups[0].standby.members_ready
            assert any(re.search(reason, finding.text) for finding in health.findings)
            assert health.has_healthy_voters_at("main")


async def test_a_standby_with_a_working_stable_address_is_switched_to(tmp_path):
    async with two_sites(tmp_path) as sites:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        target = parse_address(sites.context("n1").config.advertised)
        balancer = Balancer(listener.socket.getsockname()[1], target)
        await sites.group.nursery.start(trio.serve_listeners, balancer.relay, [listener])
        await sites.stop("n1")
        await sites.start("n1", stable_address=balancer.address)
        await sites.wait_state("standby", "n1")
        await sites.wait_registered("n1")
        # The leader probes a member that has restarted, which cannot become a voter meanwhile.
        leader = sites.context("n0").ledger
        await wait_until(lambda: leader.statistics().raft.peers[0].state == "streaming")
        assert 1 == (await sites.admin.health()).groups[0].standby.members_ready
        assert "n1" == (await sites.admin.switch_site(await sites.status(), "west")).node


@pytest.mark.parametrize("west", [1, 3])
async def test_a_switch_is_refused_if_a_member_below_its_disk_floor_could_be_elected(
    tmp_path, west
):
    async with two_sites(tmp_path, 1, west) as sites:
        await sites.stop("n1")
        await sites.start("n1", disk_floor_bytes=shutil.disk_usage(tmp_path).free * 3 // 2)
        await wait_until(lambda: sites.context("n1").disk.refuses_sends)
        await sites.wait_registered("n1")
        group = await sites.wait_state("standby", "n1")
        with pytest.raises(ResponseError, match=r"n1.* disk"):
            await sites.admin.switch_site(group, "west")
        assert "n1 has a nearly full disk" in group.warnings_about("west")[0]
        assert west - 1 == (await sites.admin.health()).groups[0].standby.members_ready


@pytest.mark.parametrize("error_ms", [FOUR_DAYS_MS, -FOUR_DAYS_MS])
@pytest.mark.parametrize("from_start", [False, True])
async def test_a_switch_is_refused_until_the_clocks_are_correct(tmp_path, error_ms, from_start):
    async with two_sites(tmp_path, set_up=False) as sites:
        host = SkewedHost()
        host.error_ms = error_ms * from_start  # The member then believes its own clock.
        sites.group.environments = {"n1": Environment(host=host)}
        await sites.set_up()
        host.error_ms = error_ms
        group = await sites.status()
        with pytest.raises(ResponseError, match=r"clock of n1 is .* the group time"):
            await sites.admin.switch_site(group, "west")
        if not from_start:
            assert "clock of n1" in group.warnings_about("west")[0]
            assert 0 == (await sites.admin.health()).groups[0].standby.members_ready
            host.error_ms = 0
            assert "n1" == (await sites.admin.switch_site(group, "west")).node


async def test_a_load_balancer_is_not_blamed_while_the_standby_has_no_leader(tmp_path):
    with trio.socket.socket() as no_backend:
        await no_backend.bind(("127.0.0.1", 0))
        async with two_sites(tmp_path) as sites:
            await sites.stop("n0", "n1")
            await sites.start("n1", stable_address=f"127.0.0.1:{no_backend.getsockname()[1]}")
            await sites.wait_registered("n1")
            (warning,) = (await sites.wait_state("standby", "n1")).warnings_about("west")
            assert "cannot be checked" in warning
            health = await sites.admin.health()
            assert 1 == health.groups[0].standby.members_ready
            assert not any("load balancer" in finding.text for finding in health.findings)

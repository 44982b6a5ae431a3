"""Tests live migration between two of our own broker groups."""

import json
import shlex
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio
from attrs import define, evolve

from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys
from dledger_py.access.settings import AccessSettings
from dledger_py.admin import Admin
from dledger_py.admin.broker_groups.backlog import read_backlog, read_pending
from dledger_py.admin.requests.requester import ask, ask_name_server
from dledger_py.cli.main import main
from dledger_py.client import connect
from dledger_py.migration.errors import MigrationRefused
from dledger_py.migration.live import preparation, steps
from dledger_py.migration.live.accounts import Server
from dledger_py.migration.live.cluster_view import (
    ORDER_NAMESPACE,
    Migration,
    UserOptions,
    read_cluster,
)
from dledger_py.migration.live.status import Phase, read_status
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.remoting.commands.access import CreateAcl, CreateUser, UpdateUser, UserInfo
from dledger_py.remoting.commands.assignments import (
    GetRequestModes,
    RequestMode,
    RequestModes,
    SetRequestMode,
)
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.offsets import QueryConsumerOffset, UpdateConsumerOffset
from dledger_py.remoting.commands.routing import GetSetting, PutSetting
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import TopicConfig
from tests.access.acls import acl
from tests.addresses import name_server_address
from tests.awkward.in_process import open_group
from tests.losses import leave_gap
from tests.polling import wait_until


@define
class Site:
    """The groups `old` and `new`. The former has the topic T, which the group G reads."""

    migration: Migration
    addresses: dict[str, str]
    reports: list[str]
    groups: dict

    @property
    def admin(self):
        return self.migration.admin

    async def ask(self, name, request, body=None):
        return await ask(
            self.admin, self.addresses[name], request, encode_body(body) if body else b""
        )

    async def create_topic(self, name, topic, **settings):
        await self.admin.update_topic(
            topic, broker_address=self.addresses[name], read_queues=2, write_queues=2, **settings
        )

    async def send(self, name, topic="T", properties=""):
        request = SendMessage(
            producer_group="P",
            topic=topic,
            queue_id=0,
            default_topic="TBW102",
            properties=properties,
        )
        await ask(self.admin, self.addresses[name], request, b"x")

    async def commit(self, name, count):
        """Commit the offset that follows the first `count` messages of T."""
        broker = (await self.groups[name].wait_leader()).broker.context
        offset = broker.queues.min_offset("T", 0) + count
        await self.ask(
            name,
            UpdateConsumerOffset(consumer_group="G", topic="T", queue_id=0, commit_offset=offset),
        )
        return offset

    async def writers(self):
        route = await self.admin.topic_route("T")
        return [
            queues.broker_name
            for queues in route.queue_datas
            if queues.perm & 2 and queues.write_queue_nums
        ]

    async def run(self, step, **options):
        return await step(self.migration, self.reports.append, **options)

    async def left(self, **options):
        status = await read_status(evolve(self.migration, **options))
        assert (status.phase is Phase.DRAINED) == (not status.remainders)
        return sorted(map(str, status.remainders))


@asynccontextmanager
async def open_site(folder, names=("old", "new"), *, secured=False):
    access, credentials, groups = AccessSettings(), {}, {}
    if secured:
        ClusterKeys.create(folder / "key")
        access = AccessSettings(mode="enforcing", key_file=str(folder / "key"))
        secret = ClusterKeys.read(folder / "key").server_secrets[0]
        credentials = {"access_key": SERVER_USER, "secret_key": secret}
    config = NamesrvConfig(listen=name_server_address(), data_dir=folder, access=access)

    async def run_group(name, task_status):
        settings = {"broker_name": name, "namesrv": (namesrv,), "access": access}
        (folder / name).mkdir()
        async with open_group(folder / name, 1, **settings) as group:
            groups[name], config = group, group.members["n0"].broker.context.config
            task_status.started(config.stable_address or config.members["n0"])
            await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        ((host, port),) = await nursery.start(NameServer(config).run)
        namesrv = f"{host}:{port}"
        addresses = {name: await nursery.start(run_group, name) for name in names}
        if secured:  # Otherwise the new group could adopt the users that a test adds to the old.
            state = groups["new"].members["n0"].broker.context.state
            await wait_until(lambda: state.adoption.founded_ms and not state.adoption.is_pending)
        admin = Admin(namesrv, **credentials)
        migration = Migration(admin=admin, source="old", target="new", settle_s=0)
        site = Site(migration, addresses, [], groups)
        await site.create_topic("old", "T")
        await site.ask("old", CreateGroup(), GroupConfig(group_name="G", retry_max_times=3))
        await site.commit("old", 0)
        yield site
        nursery.cancel_scope.cancel()


def send_while_waiting(monkeypatch, site, name, *, wait_number=1):
    """Send a message while a step waits for the clients."""
    waits = []

    async def sleep(seconds):
        waits.append(seconds)
        if waits.count(0) == wait_number and seconds == 0:
            await site.send(name)
        await trio.sleep(seconds)

    monkeypatch.setattr("anyio.sleep", sleep)


async def test_prepare_refuses_a_group_that_is_forbidden_to_read_a_topic(tmp_path):
    async def copy_with_block():  # Only Apache's brokers have such blocks.
        view = await read_cluster(site.migration)
        view = evolve(view, source=evolve(view.source, forbidden_groups=frozenset({"G"})))
        await preparation.copy_definitions(view, (), site.reports.append)

    async with open_site(tmp_path) as site:
        with pytest.raises(MigrationRefused, match=r"forbidden to read .* copied: G"):
            await copy_with_block()
        assert "T" not in (await read_cluster(site.migration)).target.topics

        await site.ask("old", CreateGroup(), GroupConfig(group_name="G", consume_enable=False))
        await copy_with_block()
        assert not (await read_cluster(site.migration)).target.groups["G"].consume_enable


async def test_prepare_copies_definitions_and_offsets_but_moves_no_writes(tmp_path):
    async with open_site(tmp_path) as site:
        mode = RequestMode(topic="T", consumer_group="G", mode="POP")
        await site.ask("old", SetRequestMode(), mode)
        await site.create_topic("old", "%RETRY%G")
        assert Phase.UNPREPARED is (await read_status(site.migration)).phase

        await site.run(steps.prepare)
        target = (await read_cluster(site.migration)).target
        assert (4, 6) == (target.topics["T"].perm, target.all_topics["%RETRY%G"].perm)
        assert 3 == target.groups["G"].retry_max_times
        assert {"G": {0: 0, 1: 0}} == target.offsets["T"]
        modes = await target.query(GetRequestModes(), RequestModes)
        assert {"T": {"G": mode}} == modes.message_request_mode_map
        assert ["old"] == await site.writers()
        assert Phase.PREPARED is (await read_status(site.migration)).phase

        await site.run(steps.switch, is_paused=False)
        await site.send("new")
        committed = await site.commit("new", 1)
        await site.run(steps.prepare)
        assert ["new"] == await site.writers()
        assert committed == (await target.reread()).offsets["T"]["G"][0]


async def test_a_broadcasting_group_gets_no_offsets_that_would_lag_forever(tmp_path):
    async with (
        open_site(tmp_path) as site,
        connect(site.admin.name_servers, timeout_s=30) as mq,
        mq.consumer("caches", "T", broadcast=True),
    ):

        async def is_listed():
            return "caches" in (await read_cluster(site.migration)).source.readers_of("T")

        await wait_until(is_listed)
        await site.run(steps.prepare)
        assert ["G"] == list((await read_cluster(site.migration)).target.offsets["T"])


async def test_status_lists_everything_that_would_be_lost(tmp_path, monkeypatch):
    async with open_site(tmp_path) as site:
        await site.create_topic("old", "%DLQ%G")
        await site.run(steps.switch, is_paused=False)
        assert [] == await site.left()

        await site.send("old")  # A producer with an outdated route is not rejected.
        await site.send("old", "%DLQ%G")
        assert ["dead letters in %DLQ%G (1)", "lag in T for G (1)"] == await site.left()
        site.migration = evolve(site.migration, abandoned=frozenset({"G", "%DLQ%G"}))
        assert [] == await site.left()

        with monkeypatch.context() as patch:
            send_while_waiting(patch, site, "old")
            assert ["new messages in T (1)"] == await site.left()

        await site.send("old", properties="DELAY\x0118\x02")
        await site.send("old", properties="TIMER_DELAY_SEC\x013600\x02")
        await site.send("old", properties="TRAN_MSG\x01true\x02PGROUP\x01P\x02UNIQ_KEY\x01A\x02")
        assert ["delayed messages (1)", "half messages (1)", "timers (1)"] == await site.left()


async def test_status_does_not_count_the_gap_after_a_loss(tmp_path, monkeypatch):
    async with open_site(tmp_path) as site:
        await site.run(steps.switch, is_paused=False)
        await site.send("old")
        await site.commit("old", 1)
        await leave_gap(site.groups["old"])
        assert [] == await site.left()

        await site.send("old")
        await leave_gap(site.groups["old"])
        await site.send("old")
        assert ["lag in T for G (2)"] == await site.left()

        await site.create_topic("old", "T", attributes="+reserve.time=720", perm=4)
        assert ["history in T (3)"] == await site.left(abandoned=frozenset({"G"}))


async def test_a_gap_between_two_inspections_is_not_an_arrival(tmp_path):
    async with open_site(tmp_path) as site:

        async def inspect():
            return await read_backlog((await read_cluster(site.migration)).source, ["T"], ())

        unused = await inspect()
        await leave_gap(site.groups["old"])
        await site.send("old")
        used = await inspect()
        await leave_gap(site.groups["old"])

        assert ["new messages in T (1)"] == list(map(str, used.arrivals_since(unused)))
        assert [] == (await inspect()).arrivals_since(used)


async def test_a_count_that_the_broker_does_not_report_is_unknown(tmp_path):
    async with open_site(tmp_path) as site:
        source = (await read_cluster(site.migration)).source
        runtime = {key: value for key, value in source.runtime.items() if key != "timersPending"}

        assert ["timers (unknown)"] == [
            str(item) for item in await read_pending(evolve(source, runtime=runtime))
        ]


async def test_an_ordered_topic_moves_only_while_it_is_idle_and_consumed(tmp_path, monkeypatch):
    async with open_site(tmp_path, ("old", "new", "other")) as site:
        await site.create_topic("other", "T")
        await site.ask("other", CreateGroup(), GroupConfig(group_name="G"))
        await site.commit("other", 0)
        await steps.prepare(evolve(site.migration, ordered=frozenset({"T"})), site.reports.append)
        assert ["T"] == list(await site.run(steps.switch, is_paused=False))

        with monkeypatch.context() as patch:
            send_while_waiting(patch, site, "other")
            with pytest.raises(MigrationRefused, match="still receive messages on other"):
                await site.run(steps.switch, is_paused=True)
        with pytest.raises(MigrationRefused, match="not fully consumed on other"):
            await site.run(steps.switch, is_paused=True)
        assert ["old", "other"] == await site.writers()

        await site.commit("other", 1)
        entry = PutSetting(namespace=ORDER_NAMESPACE, key="T", value="old:2;other:2")
        await ask_name_server(site.admin, entry)
        with monkeypatch.context() as patch:
            send_while_waiting(patch, site, "old", wait_number=2)
            with pytest.raises(MigrationRefused, match="has sent ordered messages to old"):
                await site.run(steps.switch, is_paused=True)
        assert not any("Resume" in report for report in site.reports)

        await site.commit("old", 1)
        await site.run(steps.switch, is_paused=True)
        assert "Resume the producers of T now." == site.reports[-1]
        assert ["new", "other"] == await site.writers()
        reply = await ask_name_server(site.admin, GetSetting(namespace=ORDER_NAMESPACE, key="T"))
        assert "new:2;other:2" == reply.header.value


@pytest.mark.parametrize("option, name", [("unordered", "T"), ("abandoned", "G")])
async def test_the_backlog_of_a_stopped_group_is_not_overtaken_unless_the_operator_allows_it(
    tmp_path, option, name
):
    async with open_site(tmp_path) as site:
        await site.send("old")

        left = await site.run(steps.switch, is_paused=False)

        assert "G has a backlog and is not running" in left["T"].reason
        assert ["old"] == await site.writers()
        site.migration = evolve(site.migration, **{option: frozenset({name})})
        await site.run(steps.switch, is_paused=False)
        assert ["new"] == await site.writers()


async def test_an_ordered_topic_does_not_move_while_another_of_its_hosts_is_down(tmp_path):
    async with open_site(tmp_path, ("old", "new", "other")) as site:
        await site.create_topic("other", "T")
        await steps.prepare(evolve(site.migration, ordered=frozenset({"T"})), site.reports.append)

        async def has_hosts(*names):
            route = await site.admin.topic_route("T")
            return "other" in (route.queue_list or "") and len(route.broker_datas) == len(names)

        await wait_until(partial(has_hosts, "old", "new", "other"))
        for node in site.groups["other"].members:
            await site.groups["other"].stop(node)
        await wait_until(partial(has_hosts, "old", "new"))

        with pytest.raises(MigrationRefused, match="also have queues on other"):
            await site.run(steps.switch, is_paused=True)


async def test_each_step_can_be_undone(tmp_path):
    async with open_site(tmp_path) as site:
        site.migration = evolve(site.migration, unordered=frozenset({"T"}))
        await site.run(steps.switch, is_paused=False)
        await site.send("new")
        with pytest.raises(MigrationRefused, match="run `undo switch` first"):
            await site.run(steps.undo_prepare)

        await site.run(steps.undo_switch, is_paused=False)
        assert ["old"] == await site.writers()
        with pytest.raises(MigrationRefused, match=r"not drained: lag in T for G \(1\)"):
            await site.run(steps.undo_prepare)

        await site.commit("new", 1)
        await site.run(steps.undo_prepare)
        view = await read_cluster(site.migration)
        assert (0, 2) == (view.target.topics["T"].perm, view.source.topics["T"].write_queue_nums)

        await site.run(steps.switch, is_paused=False)
        assert ["new"] == await site.writers()


async def test_users_are_copied_with_the_cluster_key_and_checked_before_writes_move(
    tmp_path, monkeypatch
):
    async def add_user(name):
        await site.ask("old", CreateUser(username=name), UserInfo(password=f"secret of {name}"))
        await site.ask("old", CreateAcl(subject=f"User:{name}"), acl("Allow Pub Topic:T"))

    async def add_bob_while_settling(seconds):
        if seconds == site.migration.settle_s:  # The client's connections also sleep.
            await add_user("bob")
        await trio.sleep(seconds)

    async with open_site(tmp_path, secured=True) as site:
        await add_user("alice")
        with pytest.raises(MigrationRefused, match=r"user alice is missing on new.*--key-file"):
            await site.run(steps.switch, is_paused=False)
        assert "User:alice" in (await read_status(site.migration)).unprepared

        keys = ClusterKeys.read(tmp_path / "key")
        site.migration = evolve(site.migration, users=UserOptions(keys=keys))
        with monkeypatch.context() as patch:
            patch.setattr("anyio.sleep", add_bob_while_settling)
            with pytest.raises(MigrationRefused, match="users bob changed while"):
                await site.run(steps.switch, is_paused=False)
        assert ["old"] == await site.writers()

        await site.run(steps.switch, is_paused=False)
        as_bob = evolve(site.admin, access_key="bob", secret_key="secret of bob")
        await evolve(site, migration=evolve(site.migration, admin=as_bob)).send("new")
        server = Server(group=(await read_cluster(site.migration)).target, name="new")
        assert await server.accepts("bob", "secret of bob")
        assert not await server.accepts("bob", "another secret")

        await site.ask("old", UpdateUser(username="bob"), UserInfo(password="another secret"))
        with pytest.raises(MigrationRefused, match="user bob has a different secret on old"):
            await site.run(steps.undo_switch, is_paused=False)
        assert ["new"] == await site.writers()


async def test_the_commands_lead_from_step_to_step(tmp_path, capsys):
    def run_in_thread(command):
        with pytest.raises(SystemExit) as exit_info:
            main(shlex.split(command)[1:])
        return exit_info.value.code

    async def run(command):
        capsys.readouterr()
        code = await trio.to_thread.run_sync(run_in_thread, command)
        return code, "".join(capsys.readouterr())

    async with open_site(tmp_path) as site:
        options = f"--from old -n {site.admin.name_servers[0]} --settle 0"
        command, outcomes = f"dledger migrate live status {options} --to new --ordered T", []
        for _ in range(5):
            code, output = await run(command)
            outcomes.append((command.split()[3], code))
            command = output.rpartition("Next: ")[2].partition("\n")[0]
        expected = [("status", 1), ("prepare", 0), ("switch", 0), ("switch", 0), ("status", 0)]
        assert expected == outcomes
        assert "You can stop it now" in output

        async def run_json(command):
            _code, output = await run(command)
            assert "Next: " not in output
            assert "{\n" in output, output
            # The brokers run in this process, so their log lines can surround the document.
            return json.JSONDecoder().raw_decode(output, output.index("{\n"))[0]

        json_options = f"{options} --to new --json"
        assert (await run_json(f"dledger migrate live status {json_options}"))["can_stop"]
        document = await run_json(f"dledger migrate live undo switch {json_options}")
        assert (["T"], ["T"]) == (document["pause"], list(document["ordered"]))
        document = await run_json(document["next"])
        assert "Resume the producers of T now." in document["messages"]
        for step in ("undo prepare", "prepare", "switch"):
            document = await run_json(f"dledger migrate live {step} {json_options}")
            assert ["messages", "ordered", "pause", "next"] == list(document)
            assert document["messages"]

        (tmp_path / "bad").write_text("accounts: 5")
        for wrong, message in (
            ("--to nwe", "'nwe' is not registered"),
            ("--to new --ordered U", "has a topic named U"),
            ("--to old", "different broker groups"),
            (f"--to new --key-file {tmp_path}/bad", "--key-file"),
            (f"--to new --plain-acl {tmp_path}/bad", "line 1: expected a list"),
        ):
            code, output = await run(f"dledger migrate live switch {options} {wrong}")
            assert code != 0
            assert message in output


async def test_rules_are_copied_and_the_history_that_they_keep_must_be_abandoned(tmp_path):
    async with open_site(tmp_path) as site:
        await site.create_topic("old", "T", attributes="+reserve.time=720")
        await site.send("old")
        await site.commit("old", 1)

        await site.run(steps.switch, is_paused=False)

        target = (await read_cluster(site.migration)).target
        assert {"reserve.time": "720"} == target.topics["T"].attributes
        assert ["history in T (1)"] == await site.left()
        assert [] == await site.left(abandoned=frozenset({"T"}))


async def test_attributes_that_mean_something_else_to_apache_are_left_out_with_a_note(tmp_path):
    async with open_site(tmp_path) as site:
        ours = (await read_cluster(site.migration)).target
    apache = evolve(ours, runtime={}, settings={"fileReservedTime": "48"})
    tiered = evolve(apache, settings={"messageStorePlugIn": "TieredMessageStore"})
    day, week = {"reserve.time": "24"}, {"reserve.time": "168"}
    extensions = {"reserve.mode": "consumed", "quota.bytes.per.second": "9"}
    for source, target, attributes, expected in [
        (apache, ours, day, {}),
        (apache, ours, week, week),
        (ours, ours, day, day),
        (ours, apache, week | extensions, {}),
        (ours, tiered, week | extensions, week),
    ]:
        config, reports = TopicConfig(topic_name="T", attributes=attributes), []
        assert expected == preparation.topic_attributes(config, source, target, reports.append)
        assert len(attributes) - len(expected) == len(reports)


async def test_a_stopped_group_without_offsets_keeps_the_source_from_being_drained(tmp_path):
    async with open_site(tmp_path) as site:
        await site.ask("old", CreateGroup(), GroupConfig(group_name="idle"))
        await site.ask("old", QueryConsumerOffset(consumer_group="idle", topic="T", queue_id=0))
        await site.send("old")
        await site.commit("old", 1)
        source = (await read_cluster(site.migration)).source
        backlog = await read_backlog(source, ["T"], ())

    assert ["lag in T for idle (1)"] == [*map(str, backlog.remainders)]

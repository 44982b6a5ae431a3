"""Tests of following and rotating the key file. Every server has its own copy of that file."""

import os
import shutil
from contextlib import suppress
from functools import partial
from itertools import count, pairwise
from types import SimpleNamespace

import pytest
import trio
from attrs import evolve

from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys
from dledger_py.access.key_file import KeyFile
from dledger_py.access.key_replacement import UnexpectedKeys, replace_keys
from dledger_py.access.permissions import PUB, on_topic
from dledger_py.access.settings import AccessSettings
from dledger_py.admin import Admin
from dledger_py.admin.access import key_rotation
from dledger_py.admin.access.key_holders import _as_seen_from, is_excluded, survey_keys
from dledger_py.admin.access.key_rotation import KeyRotation, Purpose, first_step, next_step
from dledger_py.admin.requests.requester import ask
from dledger_py.client.credentials import Credentials
from dledger_py.client.errors import AccessDenied, Refused, ResponseError
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.remoting.commands.access import CreateUser, UserInfo
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.key_files import GetKeyStatus, ReplaceKeyFile
from dledger_py.remoting.secret_files import create_secret_file
from dledger_py.runtime.host import RealHost
from tests.addresses import name_server_address
from tests.broker.running_brokers import brokers, dial, send
from tests.polling import PATIENCE_S, wait_until
from tests.proxy.harness import Site, message

ROOT = Credentials("root", "secret of root")
SERVERS = ("n0", "n1", "namesrv")


def enforcing(path):
    return AccessSettings(mode="enforcing", key_file=str(path))


def as_server(keys):
    return Credentials(SERVER_USER, keys.server_secrets[0])


def rotated(keys):
    return next_step(next_step(first_step(keys, Purpose.KEY)))


class Cluster:
    def __init__(self, folder, group, name_server):
        self.folder, self.group, self.name_server = folder, group, name_server

    def file(self, name):
        return self.folder / f"{name}.secret"

    def keys(self, name="operator"):
        return ClusterKeys.read(self.file(name))

    def copy(self, source, target):
        shutil.copy(self.file(source), self.file("new"))
        self.file("new").replace(self.file(target))

    def admin(self, name="operator"):
        return Admin.with_cluster_key(self.name_server, self.file(name), timeout_s=PATIENCE_S)

    async def rotate(self, name="operator", purpose=Purpose.KEY, **options):
        options = {"report": print, "approve": print} | options
        rotation = KeyRotation(admin=self.admin(name), path=self.file(name), **options)
        return await rotation.run(purpose)

    async def add_user(self, user, keys):
        info = UserInfo(password=user.secret_key, user_type="Super")
        async with dial(await self.group.wait_leader(), credentials=as_server(keys)) as admin:
            request = CreateUser(username=user.access_key)
            await admin.call(request, encode_body(info), timeout_s=PATIENCE_S)
        await self.group.wait_all_applied()

    async def wait_known(self, user):
        """Wait until the name server accepts the user."""
        admin = Admin(self.name_server, access_key=user.access_key, secret_key=user.secret_key)
        await wait_until(admin.cluster_info, retry_on=ResponseError)

    def assert_agreement(self):
        assert {self.keys().fingerprint} == {self.keys(name).fingerprint for name in SERVERS}


@pytest.fixture
async def cluster(tmp_path, nursery, monkeypatch):
    monkeypatch.setattr(key_rotation, "SETTLING_S", 0)
    keys = ClusterKeys.create(tmp_path / "operator.secret")
    for name in SERVERS:
        shutil.copy(tmp_path / "operator.secret", tmp_path / f"{name}.secret")
    config = NamesrvConfig(
        listen=name_server_address(),
        data_dir=tmp_path,
        access=enforcing(tmp_path / "namesrv.secret"),
    )
    ((host, port),) = await nursery.start(NameServer(config).run)
    async with brokers(tmp_path, 2, namesrv=(f"{host}:{port}",)) as group:
        cluster = Cluster(tmp_path, group, f"{host}:{port}")
        async with trio.open_nursery() as starts:
            for name in group.names:
                starts.start_soon(partial(group.start, name, access=enforcing(cluster.file(name))))
        await group.wait_registered()
        await cluster.add_user(ROOT, keys)
        yield cluster


class Interrupted(Exception):
    pass


async def test_a_rotation_can_be_interrupted_after_every_write(cluster, monkeypatch):
    remaining, original = [0], cluster.keys()

    def interrupting(method):
        async def call(*arguments, **options):
            result = await method(*arguments, **options)
            if method is write or isinstance(arguments[2], ReplaceKeyFile):
                remaining[0] -= 1
                if remaining[0] == 0:
                    raise Interrupted
            return result

        return call

    write = KeyRotation._write
    monkeypatch.setattr(KeyRotation, "_write", interrupting(write))
    monkeypatch.setattr(Admin, "_ask", interrupting(Admin._ask))
    (follower,) = await cluster.group.wait_followers()
    async with dial(follower, credentials=ROOT) as client:
        for writes in count(1):
            before, remaining[0] = cluster.keys(), writes
            with pytest.raises(Interrupted):
                await cluster.rotate()
            known = cluster.keys().keys + cluster.keys().retired_keys
            assert all(key in known for name in SERVERS for key in cluster.keys(name).keys)
            await send(client, "orders")
            if not cluster.keys().rotating:
                break
            await cluster.rotate()
            cluster.assert_agreement()
            assert before.keys + before.retired_keys == cluster.keys().retired_keys

    assert 3 * (1 + len(SERVERS)) + 1 == writes
    await cluster.add_user(late := Credentials("late", "secret of late"), cluster.keys())
    for user in (ROOT, late):
        await cluster.wait_known(user)
    assert original.keys[0] == cluster.keys("n0").retired_keys[-1]
    assert not cluster.keys("n0").rotating


async def test_the_old_key_loses_its_rights_and_only_the_key_can_replace_the_file(cluster):
    cluster.copy("operator", "stale")
    leader, old = await cluster.group.wait_leader(), cluster.keys()
    guard, permission = leader.broker.context.guard, on_topic("orders", PUB)
    connection = SimpleNamespace(attributes={}, remote=("127.0.0.1", 1))
    guard.adopt(connection, [SERVER_USER])
    assert guard.connection_has_permission(connection, permission)
    async with dial(leader, credentials=as_server(old)) as open_connection:
        await open_connection.call(GetKeyStatus())
        new = await cluster.rotate()
        with pytest.raises(AccessDenied, match="copy the current file from any server"):
            await open_connection.call(GetKeyStatus())
    assert not guard.connection_has_permission(connection, permission)
    with pytest.raises(Refused, match="copy the current file from any server"):
        await cluster.rotate("stale")
    assert old == cluster.keys("stale")

    step = first_step(new, Purpose.KEY)
    async with dial(leader, credentials=ROOT) as root, dial(leader) as stranger:
        with pytest.raises(ResponseError, match="only a holder of the cluster key"):
            await root.call(ReplaceKeyFile(), step.seal())
        with pytest.raises(AccessDenied):
            await stranger.call(GetKeyStatus())
    retired_first = evolve(step, keys=old.keys + step.keys)
    async with dial(leader, credentials=as_server(new)) as server:
        for body in (b"", b"\xff", retired_first.seal(), evolve(step, replaces="x").seal()):
            assert b'"unexpected"' in (await server.call(ReplaceKeyFile(), body)).body
    cluster.assert_agreement()


async def test_a_read_only_file_is_distributed_by_the_operator(cluster):
    cluster.file("n1").chmod(0o400)
    for _step in range(3):
        with pytest.raises(Refused, match=r"n1.secret: Read-only file\nDistribute that file"):
            await cluster.rotate()
        cluster.copy("operator", "n1")
        cluster.file("n1").chmod(0o400)

    assert 1 == len((await cluster.rotate()).retired_keys)
    cluster.assert_agreement()


async def test_a_rotation_does_not_start_without_every_server(cluster):
    before, (follower,) = cluster.keys(), await cluster.group.wait_followers()
    address = "{}:{}".format(*follower.address)
    context = follower.broker.context
    cluster.file(follower.node).write_text("short")
    await context.key_file.reload(RealHost())
    with pytest.raises(Refused, match=f"cannot load their key files:\n  {address}: invalid key"):
        await cluster.rotate()
    await cluster.group.stop(follower.node)  # It unregisters, so only its peer still knows it.
    with pytest.raises(Refused, match=f"but these cannot:\n  {address}: "):
        await cluster.rotate()
    assert before == cluster.keys()

    assert before.keys == (await cluster.rotate(without=[address])).retired_keys


@pytest.mark.parametrize("loser", ["second", "namesrv"])
async def test_of_two_simultaneous_rotations_one_wins(cluster, monkeypatch, loser):
    cluster.copy("operator", "second")
    before, write = cluster.keys(), KeyRotation._write

    async def write_and_be_overtaken(rotation, keys, *, over):
        await write(rotation, keys, over=over)
        monkeypatch.setattr(KeyRotation, "_write", write)
        winner = first_step(before, Purpose.KEY)
        replace_keys(cluster.file("operator"), winner, expected=before.fingerprint)
        first = next(iter(await survey_keys(cluster.admin(), ())))
        await ask(cluster.admin(), first, ReplaceKeyFile(), winner.seal())

    monkeypatch.setattr(KeyRotation, "_write", write_and_be_overtaken)
    with pytest.raises(Refused, match="If another rotation is running"):
        await cluster.rotate(loser)

    assert before == cluster.keys(loser)
    # The name server may have loaded the loser's keys. It keeps them until its next check.
    assert before.keys == (await wait_until(cluster.rotate, retry_on=Refused)).retired_keys
    cluster.assert_agreement()


async def test_a_rotation_waits_for_a_proxy_with_its_own_file(cluster, nursery, monkeypatch):
    monkeypatch.setattr("dledger_py.access.key_file.CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(key_rotation, "PROXY_WAIT_S", -1)
    cluster.copy("operator", "proxy")
    site = Site(nursery, cluster.group, cluster.name_server, enforcing(cluster.file("proxy")))
    await site.create_topic()
    site.service = await site.start_service()
    users = site.service.users
    for _step in range(3):
        await users.refresh()
        with pytest.raises(Refused, match=r"the proxy at 127.0.0.1: it has its own copy"):
            await cluster.rotate()
        cluster.copy("operator", "proxy")
        await wait_until(lambda: users.keys == cluster.keys())
    await users.refresh()

    await cluster.add_user(Credentials("late", "secret of late"), await cluster.rotate())
    await users.refresh()
    for user in ("root", "late"):
        assert pb.OK == (await site.client(user=user).send(message())).status.code


async def test_a_broker_reports_the_users_that_its_keys_cannot_decrypt(cluster, monkeypatch):
    without_retired = evolve(await cluster.rotate(), retired_keys=())
    cluster.file("n0").write_text(without_retired.text)
    await cluster.group.members["n0"].broker.context.key_file.reload(RealHost())

    statuses = (await survey_keys(cluster.admin(), ())).values()
    assert [("root",)] == [its.locked_out_users for its in statuses if its.locked_out_users]


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", "it has no key"),
        ("o" * 32, "outdated or belongs to another cluster"),
        (f"{'k' * 32}\nnext {'a' * 32}\nnext {'b' * 32}", "more than one"),
        (None, "cannot read"),
    ],
)
async def test_a_server_never_switches_to_a_bad_file(tmp_path, autojump_clock, text, problem):
    async def run_in_thread(function, *arguments, abandon_on_cancel):
        return function(*arguments)

    path, changes = tmp_path / "key", []
    create_secret_file(path, "k" * 32)
    key_file = KeyFile.of(enforcing(path))
    before = key_file.keys
    key_file.on_change(changes.append)

    async def watch():
        with trio.move_on_after(3):
            await key_file.watch(SimpleNamespace(run_in_thread=run_in_thread))

    path.unlink() if text is None else path.write_text(text)
    await watch()
    assert problem in key_file.problem
    assert before is key_file.keys

    path.unlink(missing_ok=True)
    create_secret_file(path, (after := rotated(before)).text)  # It has missed two steps.
    await watch()
    assert ("", [after]) == (key_file.problem, changes)


def test_a_replacement_keeps_the_owner_the_mode_and_a_link(tmp_path):
    path, link = tmp_path / "key", tmp_path / "link"
    keys = ClusterKeys.create(path)
    link.symlink_to(path)
    path.chmod(0o700)
    with suppress(PermissionError):
        os.chown(path, 1234, 5678)
    before, step = path.stat(), first_step(keys, Purpose.KEY)

    with pytest.raises(UnexpectedKeys):
        replace_keys(link, next_step(step), expected=step.fingerprint)
    for _repetition in range(2):
        replace_keys(link, step, expected=keys.fingerprint)

    after = path.stat()
    assert (step, {path, link}) == (ClusterKeys.read(path), set(tmp_path.iterdir()))
    for name in ("st_mode", "st_uid", "st_gid"):
        assert getattr(before, name) == getattr(after, name)


def test_the_steps_that_replace_the_authority_are_each_compatible_with_the_last():
    states = [ClusterKeys((b"k" * 32,), machines=("mq1",))]  # An earlier release made no authority.
    for purpose in (Purpose.ADD_AUTHORITY, Purpose.ADD_AUTHORITY, Purpose.SWITCH_AUTHORITY):
        states.append(first_step(states[-1], purpose))
        for _step in range(2):
            states.append(next_step(states[-1]))

    first, second = states[6].authority_seeds
    assert ((first,), (second,)) == (states[3].authority_seeds, states[9].authority_seeds)
    for before, after in pairwise(states):
        assert after == ClusterKeys.parse(after.text) == before.unseal(after.seal())
        for one, other in ((before, after), (after, before)):
            assert one.keys[0] in other.keys
            if before.authority_seeds:
                assert one.authority_seeds[0] in other.authority_seeds
    with pytest.raises(Refused, match="already has a second authority"):
        first_step(states[6], Purpose.ADD_AUTHORITY)
    with pytest.raises(Refused, match="no second authority"):
        first_step(states[9], Purpose.SWITCH_AUTHORITY)


def test_a_brokers_loopback_name_server_is_on_its_machine():
    assert ["mq1:9876", "mq2:9876"] == _as_seen_from("mq1:10911", ["localhost:9876", "mq2:9876"])
    for without, expected in (("mq", 1), ("10.0.0.1", 1), ("mq:1", 1), ("mq:2", 0), ("m", 0)):
        assert expected == is_excluded("mq/10.0.0.1:1", [without])

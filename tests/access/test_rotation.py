"""Tests of a user that has two secrets, from the broker's handler to `rotate-secret`'s steps."""

import pytest

from dledger_py.access.refusals import FAILURES_MAX
from dledger_py.admin.access.secrets import read_rotation
from dledger_py.admin.requests import all_groups
from dledger_py.broker.state.feature_level import TWO_SECRETS
from dledger_py.client import AccessDenied, Refused
from dledger_py.remoting.commands.access import GetUser, UpdateUser, UserInfo
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.quotas import SetQuota
from tests.access.test_guard import broker, mode, send  # noqa: F401
from tests.access.users import connect, info, user
from tests.broker.peers.test_definition_repair import A, B, two_groups

NEW = "9" * 40
UPDATE = UpdateUser(username="shop")


def old_secret_sources(broker):  # noqa: F811
    reply = broker.ask(GetUser(username="shop", with_rotation=True))
    return decode_body(UserInfo, reply.body).old_secret_sources


def test_both_secrets_work_until_the_old_one_is_dropped(broker):  # noqa: F811
    old, new = user(broker, "Allow Pub *"), connect(broker, "shop", NEW)
    broker.ask(SetQuota(kind="user", name="shop", direction="send", messages_per_second=99))
    send(broker, old)
    for secret in ("abandoned", NEW, NEW):
        assert 0 == broker.ask(UPDATE, info(added_password=secret)).code

    assert (old.remote[0],) == old_secret_sources(broker)
    clients = (old, new, connect(broker, "shop", "abandoned"))
    assert [0, 0, 16] == [send(broker, client).code for client in clients]
    fast_path = broker.context.guard.publisher_secret
    assert all(fast_path(client, "shop", "orders") for client in (old, new))
    old.close()
    assert () == old_secret_sources(broker)

    assert 0 == broker.ask(UPDATE, info(drops_old_password=True)).code
    assert None is fast_path(old, "shop", "orders")
    assert [16, 0] == [send(broker, client).code for client in (connect(broker, "shop"), new)]
    assert broker.context.state.user_quotas.get("shop", "send")


def test_processes_with_a_dropped_secret_do_not_lock_out_the_new_one(broker):  # noqa: F811
    user(broker, "Allow Pub *")
    broker.ask(UPDATE, info(password=NEW))
    for _ in range(FAILURES_MAX):
        send(broker, connect(broker, "shop"))

    assert 0 == send(broker, connect(broker, "shop", NEW)).code


def test_a_second_secret_needs_the_feature_level_and_the_right_to_change_the_user(broker):  # noqa: F811
    user(broker, user_type="Super")
    manager, change = user(broker, "Allow All *", name="manager"), info(added_password=NEW)
    assert "super user" in broker.ask(UPDATE, change, by=manager).remark
    broker.context.state.feature_level.number = TWO_SECRETS - 1
    assert 0 != broker.ask(UPDATE, change).code
    assert 16 == send(broker, connect(broker, "shop", NEW)).code


async def test_a_rotation_that_missed_a_group_cannot_be_finished_before_a_repair(
    tmp_path, monkeypatch
):
    async with two_groups(tmp_path, monkeypatch) as cluster:
        await cluster.ask(A, UPDATE, UserInfo(added_password=NEW))
        with pytest.raises(Refused, match="different new secrets"):
            await (await read_rotation(cluster.admin, "shop")).finish()
        assert 0 == (await cluster.repair()).exit_code
        for secret in ("a secret", NEW):
            await cluster.signed_by("shop", secret).cluster_routes()

        await cluster.ask(A, UPDATE, UserInfo(drops_old_password=True))
        assert (A, B) == await (await read_rotation(cluster.admin, "shop")).finish()
        assert [] == await cluster.notes()
        with pytest.raises(AccessDenied):
            await cluster.signed_by("shop").cluster_routes()

        monkeypatch.setattr(all_groups, "RETRY_TIMEOUT_FACTOR", 0)
        await cluster.groups[B].stop("n0")
        with pytest.raises(Refused, match=f"nothing was changed.*{B}"):
            await read_rotation(cluster.admin, "shop")

"""Tests how a live migration copies users. `apache/check_users.py` does so with real servers."""

from copy import deepcopy

import pytest

from dledger_py.admin.access import plain_acl
from dledger_py.migration.errors import MigrationRefused
from dledger_py.migration.live import users
from dledger_py.migration.live.accounts import Server
from dledger_py.migration.live.rights import EVERYTHING
from tests.migration.fake_servers import FakeServer, ask_as, view_of

APACHE = "users policies authenticates authorizes"
BEHIND_PROXY = "users policies proxy"
OURS = "ours users authenticates authorizes"
PUB = "Allow Pub Topic:T"
ACCOUNT = "accounts:\n- {accessKey: shop-user, secretKey: secret of shop-user, topicPerms: [T=PUB]}"
FILES = (plain_acl.from_text(ACCOUNT),)


@pytest.fixture(autouse=True)
def _fake_connections(monkeypatch):
    monkeypatch.setattr(Server, "_ask_as", ask_as)


def with_shop(traits, *entries, **fields):
    return FakeServer(traits).add("shop-user", *entries, **fields)


async def copy(*servers, **options):
    reports, view = [], view_of(*servers, **options)
    await users.copy_users(view, reports.append)
    assert [] == await users.unprepared_users(view)
    return "\n".join(reports)


async def test_users_whom_only_a_proxy_checks_are_copied():
    old = with_shop(BEHIND_PROXY, PUB, "Allow Get Cluster:Old").add("gone", user_status="disable")
    new = FakeServer(f"{OURS} renamed")

    await copy(old, new, clients_sign=True, policies="enforced")

    assert "secret of shop-user" == new.users["shop-user"].password
    assert "disable" == new.users["gone"].user_status
    resources = [rule.resource for rule in new.rules["shop-user"]]
    assert ["Topic:T", "Cluster:Old", "Cluster:New"] == resources
    assert ["proxies"] == [left.kind for left in users.dependent_proxies(view_of(old, new))]
    assert [] == users.dependent_proxies(view_of(old, new, abandoned=[users.PROXY_GROUP]))


@pytest.mark.parametrize(
    ("old", "options"),
    [
        (with_shop("users authenticates"), {}),
        (with_shop("users policies authenticates"), {}),
        (with_shop("users policies authenticates", PUB), {"policies": "ignored"}),
    ],
)
async def test_a_user_whom_no_policy_restricted_is_allowed_everything(old, options):
    new = FakeServer(OURS)
    await copy(old, new, **options)
    assert {"shop-user": (EVERYTHING,)} == new.rules


async def test_every_member_of_apaches_group_gets_the_users():
    old, members = with_shop(APACHE, PUB), [FakeServer(BEHIND_PROXY), FakeServer(APACHE)]
    assert ["User:shop-user"] == await users.unprepared_users(view_of(old, *members))
    await copy(old, *members)
    assert [old.rules] * 2 == [member.rules for member in members]


def test_writes_do_not_move_to_a_broker_that_would_refuse_the_proxy_of_grpc_clients():
    users.check_grpc_clients(view_of(FakeServer(OURS), FakeServer(APACHE)))
    for target in (OURS, BEHIND_PROXY):
        users.check_grpc_clients(view_of(FakeServer(f"{OURS} grpc"), FakeServer(target)))
    with pytest.raises(MigrationRefused, match="move these clients to Apache's proxy"):
        users.check_grpc_clients(view_of(FakeServer(f"{OURS} grpc"), FakeServer(APACHE)))


async def test_the_users_of_plain_acl_are_copied_and_may_still_send_traces():
    new = FakeServer(OURS)
    await copy(with_shop("plain"), new, plain_acls=FILES)
    resources = {rule.resource for rule in new.rules["shop-user"]}
    assert {"Topic:T", "Topic:RMQ_SYS_TRACE_TOPIC"} == resources


@pytest.mark.parametrize(
    ("servers", "expected"),
    [
        ((FakeServer(""), FakeServer("ours"), FakeServer("ours down")), ""),
        ((FakeServer("ours"), FakeServer(""), FakeServer("down")), ""),
        ((FakeServer("proxy"), FakeServer("ours")), ""),
        ((with_shop(APACHE, PUB), FakeServer(OURS)), "Copied the policies of shop-user"),
        ((with_shop(APACHE, PUB), FakeServer("ours")), "gets no users and accepts every client"),
        ((with_shop(OURS, PUB), FakeServer("")), "gets no users and accepts every client"),
        ((with_shop(OURS, PUB), with_shop(APACHE)), "Copied the policies of shop-user"),
        ((with_shop(OURS, PUB), with_shop(OURS)), "secrets of shop-user, so they were not"),
        ((with_shop("plain"), with_shop(OURS, PUB)), "not compared with the plain_acl.yml"),
    ],
)
async def test_common_setups_need_no_options(servers, expected):
    output = await copy(*servers)
    assert expected in output if expected else not output


@pytest.mark.parametrize(
    ("servers", "options", "expected"),
    [
        ((FakeServer(""), FakeServer(OURS)), {}, "accepts clients without keys"),
        ((FakeServer(""), FakeServer("ours users"), FakeServer(OURS)), {}, "--clients-sign"),
        ((FakeServer(f"{APACHE} whitelist"), FakeServer(OURS)), {}, "request codes 10, 310"),
        ((with_shop(BEHIND_PROXY), FakeServer("ours")), {}, "a cluster_name other than Old"),
        ((with_shop(BEHIND_PROXY), FakeServer("")), {}, "an authenticationMetadataProvider"),
        (
            (with_shop(BEHIND_PROXY, PUB), FakeServer(f"{OURS} renamed")),
            {"clients_sign": True},
            "--policies enforced",
        ),
        ((with_shop(OURS, PUB), FakeServer("users policies")), {}, "does not reveal its secret"),
        ((with_shop(OURS, PUB), with_shop("users authenticates")), {}, "would gain Sub"),
        ((with_shop(APACHE, PUB), with_shop(OURS, "Deny Pub Topic:T*", "Allow Sub *")), {}, "gain"),
        ((with_shop(APACHE), with_shop(OURS, password="another")), {}, "a different secret"),
        ((with_shop(OURS), with_shop(APACHE, password="another")), {}, "a different secret"),
        ((with_shop(APACHE), with_shop(OURS, user_type="Super")), {}, "super user only on new"),
        ((with_shop(APACHE), with_shop(OURS, user_status="disable")), {}, "disabled only on new"),
        ((with_shop(APACHE, password="a\nb"), FakeServer(OURS)), {}, "cannot be created on new"),
        ((with_shop(APACHE), FakeServer(f"{OURS} broken")), {}, r"policies \(no space\), so"),
        ((with_shop("plain"), FakeServer(OURS).add("root")), {}, "with --plain-acl"),
        (
            (with_shop("plain", password="another"), FakeServer(OURS)),
            {"plain_acls": FILES},
            "is refused by old",
        ),
        (
            (with_shop("plain"), FakeServer(OURS)),
            {"plain_acls": (plain_acl.from_text(f"{ACCOUNT}\nglobalWhiteRemoteAddresses: ['*']"),)},
            "globalWhiteRemoteAddresses",
        ),
        (
            (with_shop(OURS, PUB).add("late"), with_shop("plain")),
            {"plain_acls": FILES},
            "late is missing on new; add it to its plain_acl.yml",
        ),
    ],
)
async def test_a_step_that_would_change_rights_is_refused_and_changes_nothing(
    servers, options, expected
):
    before = deepcopy(servers)
    with pytest.raises(MigrationRefused, match=expected):
        await users.copy_users(view_of(*servers, **options), print)
    assert before == servers


async def test_the_operator_can_accept_the_difference_of_one_user():
    old, new = with_shop(APACHE, PUB).add("other"), with_shop(OURS, "Allow All *")
    with pytest.raises(MigrationRefused, match="--accept-user"):
        await copy(old, new, accepted=frozenset({"other"}))
    assert "other" not in new.users

    output = await copy(old, new, accepted=frozenset({"shop-user"}))

    assert "you accepted that user shop-user would gain" in output
    assert ({"shop-user", "other"}, (EVERYTHING,)) == (set(new.users), new.rules["shop-user"])

"""Tests for access control on a single broker."""

import json

import pytest
from structlog.testing import capture_logs

from dledger_py.access import users
from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys
from dledger_py.access.forwarding import BORN_HOST, forwarded_fields
from dledger_py.access.refusals import FAILURES_MAX, LOG_LINES_MAX
from dledger_py.access.settings import AccessSettings
from dledger_py.broker.state.feature_level import TWO_SECRETS
from dledger_py.broker.state.snapshot import encode_snapshot, restore_snapshot
from dledger_py.client.credentials import Credentials
from dledger_py.ledger.machine import AppliedPoint
from dledger_py.remoting.commands.access import (
    CreateAcl,
    CreateUser,
    DeleteAcl,
    DeleteUser,
    GetAcl,
    GetUser,
    ListAcls,
    ListUsers,
    UpdateUser,
    UserInfo,
)
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.queries import ViewMessage
from dledger_py.remoting.commands.quotas import SetQuota
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.schema import encode, request_variants
from tests.access.acls import acl
from tests.access.users import SECRET, connect, info, user
from tests.broker.harness import BrokerHarness, header
from tests.broker.transaction.transaction_harness import CheckBackHarness
from tests.broker.transaction.transaction_requests import (
    GROUP,
    position_of,
    prepared,
    stored,
    verdict,
)

SEND = SendMessage(producer_group="p", topic="orders", queue_id=1, default_topic="TBW102")
UPDATE = UpdateUser(username="shop")
GENERATED = "9" * 40


@pytest.fixture
def mode():
    return "enforcing"


@pytest.fixture
def broker(tmp_path, mode):
    """Create a broker whose default client has all permissions."""
    keys = ClusterKeys.create(tmp_path / "key")
    access = AccessSettings(mode=mode, key_file=str(tmp_path / "key"))
    broker = BrokerHarness(tmp_path / "data", access=access)
    broker.client.credentials = Credentials(SERVER_USER, keys.server_secrets[0])
    return broker


def send(broker, by):
    return broker.ask(SEND, b"x", by=by, code=310)


def raw(broker, by, code, fields, body=b"x"):
    """Send a raw request and return the response code."""
    assert None is broker.routes.respond(by, Frame(code=code, fields=fields, body=body))
    broker.end_iteration()
    return by.answers.pop().code


def test_reason_for_authentication_failure_appears_only_in_the_log(broker):
    user(broker, "Allow All *")
    disabled = user(broker, "Allow All *", name="left", user_status="disable")
    clients = [broker.connect(), connect(broker, "x"), connect(broker, "shop", "guess"), disabled]
    with capture_logs() as logs:
        answers = [send(broker, client) for client in clients]

    assert [16] == [code for code, _ in {(response.code, response.remark) for response in answers}]
    assert not any(client.authenticated for client in clients)
    assert ["no access key", "unknown access key", "wrong signature", "the user is disabled"] == [
        event["reason"] for event in logs
    ]


def test_user_without_policies_is_denied_almost_all_requests_and_changes_nothing(broker):
    shop, unsigned = user(broker), broker.connect()
    names = {"topic": "t", "consumerGroup": "g", "groupName": "g", "clientId": "c", "clientID": "c"}
    row = names | {"topicName": "t", "r": "0", "so": 0, "q": 0, "pt": 0}
    row |= {"action": "PARTIAL_ADD", "group": "g"}
    lists = ("subscriptionSet", "consumerDataSet", "acks", "topicConfigList", "groupConfigList")
    body = json.dumps(names | {list_name: [row] for list_name in lists}).encode()
    wire_names = {spelling.code: spelling.names.values() for spelling in request_variants()}
    before = broker.ledger.entries
    for code in {*RequestCode, *broker.routes.by_code, 12345}:
        fields = dict.fromkeys(wire_names.get(code, ()), "1")
        assert 16 == raw(broker, unsigned, code, fields, body), code
        if code not in (46, 106, 324, 325, 59002):
            assert 16 == raw(broker, shop, code, shop.credentials.signed(fields, body), body), code

    assert before == broker.ledger.entries
    assert [] == list(broker.context.client_table.consumer_groups())


@pytest.mark.parametrize(
    "change, body",
    [
        (DeleteUser(username="shop"), b""),
        (UpdateUser(username="shop"), info(password="another")),
        (UpdateUser(username="shop"), info(user_status="disable")),
        (DeleteAcl(subject="User:shop"), b""),
        (DeleteAcl(subject="User:shop", resource="Topic:ord*"), b""),
        (CreateAcl(subject="User:shop"), encode_body(acl("Allow Sub Topic:ord*"))),
    ],
)
def test_a_change_applies_to_the_next_request_of_an_open_connection(broker, change, body):
    shop = user(broker, "Allow Pub Topic:ord*")
    assert 0 == send(broker, shop).code
    assert 0 == broker.ask(change, body).code

    assert 16 == send(broker, shop).code
    assert None is broker.context.guard.publisher_secret(shop, "shop", "orders")
    assert 1 == len(stored(broker))


def test_a_retry_topic_belongs_to_its_group(broker):
    shop = user(broker, "Allow Sub Group:shop", "Allow All Topic:*")

    assert 0 == broker.beat("shop", "%RETRY%shop", by=shop).code
    assert "Sub on 'Group:bank'" in broker.beat("shop", "%RETRY%bank", by=shop).remark


async def test_a_log_position_gives_no_access_to_another_topic(broker):
    position = position_of(header(SendMessage, send(broker, broker.client)))
    shop = user(broker, "Allow All Topic:mine", "Allow All Group:shop")
    broker.beat("shop", "mine", by=shop)
    back = SendBack(offset=position, group="shop", delay_level=-1, origin_topic="mine")

    assert "Sub on 'Topic:orders'" in broker.ask(back, by=shop).remark
    with pytest.raises(Refused, match="Topic:orders"):
        await broker.ask_async(ViewMessage(offset=position, topic="mine"), by=shop)


async def test_only_publishers_of_the_topic_can_view_and_end_a_transaction(broker):
    asking, half = CheckBackHarness(broker), prepared(broker)
    other = user(broker, "Allow All Topic:mine", name="other")
    shop = user(broker, "Allow Pub Topic:orders")
    broker.produce(GROUP, by=other)
    assert 0 == await asking.after(10)
    assert 16 == broker.ask(verdict(half), by=other).code
    broker.produce(GROUP, by=shop, client_id="c2")
    await asking.after(31)

    assert (0, 1) == (len(other.told), len(shop.told))
    assert 0 == broker.ask(verdict(half), by=shop).code


def test_only_a_member_can_forward_a_client_address(broker):
    shop = user(broker, "Allow Pub * 192.0.2.7")
    fields = shop.credentials.signed(encode(SEND, 310), b"x")
    keys = broker.context.guard.keys

    def forwarded(client, keys):
        return forwarded_fields(fields, member="n1", client=f"{client}:1", keys=keys)

    with capture_logs() as logs:
        assert "address" not in send(broker, shop).remark
    assert logs[0]["reason"].endswith("from this address")
    assert 16 == raw(broker, shop, 310, forwarded("192.0.2.7", None))
    assert 16 == raw(broker, shop, 310, forwarded("192.0.2.8", keys))
    assert 16 == raw(broker, shop, 310, forwarded("192.0.2.8", keys) | {BORN_HOST: "192.0.2.7:1"})
    assert 0 == raw(broker, shop, 310, forwarded("192.0.2.7", keys))


def test_wrong_signatures_lock_a_short_secret_out_at_that_address_for_the_minute(broker):
    shop, elsewhere = user(broker, "Allow Pub *"), connect(broker, "shop")
    elsewhere.remote = ("10.0.0.10", 1)
    send(broker, shop)
    for guess in range(FAILURES_MAX):
        send(broker, connect(broker, "shop", str(guess)))
    late = connect(broker, "shop")

    assert [16, 0, 0] == [send(broker, connection).code for connection in (late, shop, elsewhere)]
    broker.ticks_ms += 60_000
    assert 0 == send(broker, late).code


def old_secret_sources(broker):
    reply = broker.ask(GetUser(username="shop", with_rotation=True))
    return decode_body(UserInfo, reply.body).old_secret_sources


def test_both_secrets_work_until_the_old_one_is_dropped(broker):
    old, new = user(broker, "Allow Pub *"), connect(broker, "shop", GENERATED)
    broker.ask(SetQuota(kind="user", name="shop", direction="send", messages_per_second=99))
    send(broker, old)
    for secret in ("abandoned", GENERATED, GENERATED):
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


def test_processes_with_a_dropped_secret_do_not_lock_out_the_new_one(broker):
    user(broker, "Allow Pub *")
    broker.ask(UPDATE, info(password=GENERATED))
    for _ in range(FAILURES_MAX):
        send(broker, connect(broker, "shop"))

    assert 0 == send(broker, connect(broker, "shop", GENERATED)).code


def test_a_second_secret_needs_the_feature_level_and_the_right_to_change_the_user(broker):
    user(broker, user_type="Super")
    manager, change = user(broker, "Allow All *", name="manager"), info(added_password=GENERATED)
    assert "super user" in broker.ask(UPDATE, change, by=manager).remark
    broker.context.state.feature_level.number = TWO_SECRETS - 1
    assert 0 != broker.ask(UPDATE, change).code
    assert 16 == send(broker, connect(broker, "shop", GENERATED)).code


def test_denied_requests_cannot_flood_the_log(broker):
    with capture_logs() as logs:
        for number in range(2 * LOG_LINES_MAX):
            send(broker, connect(broker, f"\n{number}" + "x" * 1000))

    assert LOG_LINES_MAX == len(logs)
    assert all(event["user"].isprintable() and len(event["user"]) < 200 for event in logs)


@pytest.mark.parametrize(
    "mode, events", [("disabled", []), ("permissive", ["access.would_refuse"])]
)
def test_broker_without_access_control_serves_everything_except_user_management(broker, events):
    unsigned = broker.connect()
    with capture_logs() as logs:
        assert 0 == send(broker, unsigned).code

    assert events == [event["event"] for event in logs if event["event"].startswith("access.")]
    assert {16} == {raw(broker, unsigned, code, {}) for code in range(3001, 3011)}


def test_member_that_is_catching_up_asks_denied_users_to_retry(broker):
    broker.ledger.current = False

    assert 14 == send(broker, connect(broker, "shop")).code


def test_only_a_super_user_can_create_or_change_super_users(broker):
    shop, root = user(broker, "Allow All *"), user(broker, name="root", user_type="Super")
    for request, body in (
        (CreateUser(username="new"), info(password="x", user_type="Super")),
        (UpdateUser(username="new"), info(password="y")),
        (DeleteUser(username="new"), b""),
        (UpdateUser(username="shop"), info(user_type="Super")),
    ):
        assert [16, 0] == [broker.ask(request, body, by=by).code for by in (shop, root)]


@pytest.mark.parametrize(
    "code, asked, body",
    [
        (1, CreateUser(username="shop"), info(password="x")),
        (1, CreateUser(username="no-room"), info(password="x" * 256)),
        (29, CreateUser(username="new"), info()),
        (29, CreateUser(username=SERVER_USER), info(password="x")),
        (29, CreateUser(username="new"), b'"open sesame"'),
        (3001, UpdateUser(username="new"), info(password="x")),
        (3001, CreateAcl(subject="User:new"), encode_body(acl("Allow Pub *"))),
        (0, CreateUser(username="shop"), info(password=SECRET)),
        (0, DeleteUser(username="new"), b""),
        (0, DeleteAcl(subject="User:shop", resource="Topic:t"), b""),
        (29, DeleteAcl(subject="User:shop", resource="misspelled"), b""),
    ],
)
def test_rejected_or_repeated_change_leaves_users_unchanged(broker, monkeypatch, code, asked, body):
    monkeypatch.setattr(users, "TABLE_BYTES_MAX", 600)
    user(broker, "Allow Pub *")
    before = list(broker.machine.users)
    answer = broker.ask(asked, body)

    assert (code, before) == (answer.code, list(broker.machine.users))
    assert SECRET not in (answer.remark or "")


def test_secrets_do_not_appear_in_responses_the_log_or_snapshots(broker):
    shop = user(broker, "Allow Pub Topic:orders 10.0.0.0/8")
    snapshot = encode_snapshot(broker.machine, AppliedPoint(index=1, term=1, position=1))
    broker.machine.replace_with(restore_snapshot(snapshot)[0])

    def ask(request):
        return json.loads(broker.ask(request).body)

    listed = [{"username": "shop", "userType": "Normal", "userStatus": "enable"}]
    assert listed == ask(ListUsers(filter="ho")) == [ask(GetUser(username="shop"))]
    assert [ask(GetAcl(subject="User:shop"))] == ask(ListAcls(resource_filter="orders"))
    assert [] == ask(ListAcls(resource_filter="Group")) == ask(ListUsers(filter="x"))
    assert SECRET.encode() not in snapshot + broker.ledger.data
    assert 0 == send(broker, shop).code

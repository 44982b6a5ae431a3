"""The proxy does not let one user access another user's resources."""

import pytest
from attrs import evolve

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.forwarding import forwarded_fields, proxied_fields, verified_client_address
from dledger_py.access.refusals import FAILURES_MAX, Refusals
from dledger_py.client.credentials import Credentials
from dledger_py.client.errors import ResponseError
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.statuses import OK
from dledger_py.remoting.commands.access import GetUserTable, UpdateUser, UserInfo
from dledger_py.remoting.commands.offsets import QueryConsumerOffset
from tests.broker.running_brokers import dial
from tests.polling import PATIENCE_S
from tests.proxy.consumers import queue
from tests.proxy.harness import message, open_site, publishing, signed, subscribing


@pytest.fixture
async def site(tmp_path, monkeypatch):
    monkeypatch.setattr("dledger_py.broker.transaction.check_back.SCAN_INTERVAL_S", 0.01)
    async with open_site(tmp_path, secured=True, transaction_timeout_ms=100) as site:
        for user, topic in (("shop", "orders"), ("payroll", "wages")):
            await site.create_topic(topic)
            on_topic = f"Allow Pub,Sub Topic:{topic} 127.0.0.1"
            await site.add_user(user, on_topic, f"Allow Sub Group:{user}")
        yield site


async def test_only_a_valid_user_signature_is_accepted(site):
    lax = await site.start_service(evolve(site.access, mode="disabled"))
    await lax.users.refresh()
    texts = set()
    for headers in (
        {},
        signed("", ""),
        signed("nobody", "secret of shop"),
        signed("shop", "secret of payroll"),
        signed("shop", "secret of payroll", at="20200101T000000Z"),
        signed("shop", "secret of shop", at="what a remoting request has signed"),
        signed("shop", "") | {"authorization": "MQv2-HMAC-SHA1 Credential=shop, Signature=ü"},
        signed(site.credentials.access_key, site.credentials.secret_key),
    ):
        for client in (site.client(), site.client(service=lax)):
            client.metadata |= headers
            stream = await client.telemetry(publishing())
            assert (pb.UNAUTHORIZED, False) == (stream.answers[0].status.code, stream.authenticated)
            texts.add(stream.answers[0].status.message)
    assert 1 == len(texts)

    site.service.users.refusals = Refusals(lambda: 0)
    connected, guesser = site.client(), site.client()
    # The Go client signs in this form.
    connected.metadata |= signed("shop//Rocketmq", "secret of shop")
    assert OK == (await connected.route()).status
    guesser.remote = ("127.0.0.1", 4712)
    for secret in ["guess"] * FAILURES_MAX + ["secret of shop"]:
        guesser.metadata |= signed("shop", secret)
        assert pb.UNAUTHORIZED == (await guesser.route()).status.code
    assert OK == (await connected.route()).status


async def test_user_cannot_access_another_users_resources_by_reusing_the_client_id(site):
    shop, payroll = site.client(user="shop"), site.client(user="payroll")
    await payroll.telemetry(subscribing("payroll", "wages"))
    answer = await payroll.send(
        message("wages", message_type=pb.TRANSACTION),
        message("wages", delivery_timestamp={"seconds": 2**32}),
    )
    half, delayed = answer.entries
    recall = rpc.RecallMessageRequest(topic={"name": "wages"}, recall_handle=delayed.recall_handle)
    for request in (
        recall,
        rpc.QueryRouteRequest(topic={"name": "wages"}),
        rpc.SendMessageRequest(messages=[message("wages")]),
        rpc.SendMessageRequest(messages=[message("%RETRY%payroll")]),
        rpc.EndTransactionRequest(topic={"name": "wages"}, transaction_id=half.transaction_id),
        rpc.HeartbeatRequest(group={"name": "payroll"}),
        rpc.NotifyClientTerminationRequest(group={"name": "payroll"}),
    ):
        assert pb.UNAUTHORIZED == (await shop.call(request)).status.code
    for settings in (publishing("wages"), subscribing("payroll"), subscribing("shop", "wages")):
        assert pb.UNAUTHORIZED == (await shop.telemetry(settings)).answers[0].status.code

    recall.topic.name = "orders"
    assert "a different topic ('wages')" in (await shop.call(recall)).status.message
    assert "cannot found" in (await shop.end(half.transaction_id, pb.ROLLBACK)).message
    await shop.telemetry(publishing("orders"))
    await shop.call(rpc.NotifyClientTerminationRequest())
    assert ["payroll"] == [session.caller.user for session in site.service.proxy.sessions]
    assert OK == await payroll.end(half.transaction_id, topic="wages")
    assert 1 == len(await site.stored("wages"))


async def test_brokers_authorise_with_the_clients_user_and_address(site, monkeypatch):
    monkeypatch.setattr("dledger_py.proxy.callers.Caller._require", lambda *_: None)
    assert OK == (await site.client(user="shop").send(message())).status
    for client in (site.client(user="payroll"), site.client(user="shop", host="127.0.0.9")):
        assert pb.UNAUTHORIZED == (await client.send(message())).status.code

    await site.ask(UpdateUser(username="shop"), UserInfo(user_type="Super"))
    leader = await site.group.wait_leader()
    async with dial(leader, credentials=Credentials("shop", "secret of shop")) as connection:
        with pytest.raises(ResponseError, match="only servers"):
            await connection.call(GetUserTable(), timeout_s=PATIENCE_S)


@pytest.mark.not_awkward("groups", "follower", reason="it asks one member which secret is in use")
async def test_both_secrets_work_during_a_rotation_and_the_old_one_is_seen_in_use(site):
    await site.ask(UpdateUser(username="shop"), UserInfo(added_password="new"))
    await site.service.users.refresh()
    old, new = site.client(user="shop"), site.client("new")
    new.metadata |= signed("shop", "new")
    for client in (old, new):
        assert OK == (await client.send(message())).status

    uses = (await site.broker()).guard.secret_uses
    assert {"127.0.0.1"} == uses.sources_of("shop", b"secret of shop")


async def test_a_stream_gets_no_check_back_after_its_secret_was_replaced(site):
    stolen = await site.client("thief", user="shop").telemetry(publishing("orders"))
    foreign = await site.client(user="payroll").telemetry(publishing("wages"))
    await site.ask(UpdateUser(username="shop"), UserInfo(password="new"))
    await site.service.users.refresh()
    owner = site.client()
    owner.metadata |= signed("shop", "new")
    stream = await owner.telemetry(publishing("orders"))
    await owner.send(*(message(message_type=pb.TRANSACTION) for _ in range(10)))
    await site.group.wait_until(lambda: len(stream.answers + stolen.answers + foreign.answers) > 12)
    assert 1 == len(stolen.answers) == len(foreign.answers)


def test_follower_keeps_a_forwarded_address_only_if_the_cluster_key_confirms_it():
    keys = ClusterKeys((b"k" * 32,))
    for signer, source in ((keys, "client"), (ClusterKeys((b"x" * 32,)), "peer"), (None, "peer")):
        fields = proxied_fields({}, client="client:1", keys=signer)
        fields = forwarded_fields(fields, member="n1", client="peer:2", keys=keys)
        assert source == verified_client_address(fields, keys)


async def test_only_a_consumer_subscribes_by_querying_an_offset_through_a_follower(tmp_path):
    async with open_site(tmp_path, 3, secured=True) as site:
        await site.create_topic()
        await site.create_group("shop")
        await site.add_user("viewer", "Allow Get,List *")
        await site.add_user("half", "Allow Get *", "Allow Get,Sub Topic:orders")
        await site.add_user("owner", "Allow Sub Topic:orders", "Allow Sub Group:shop")
        state, follower = (await site.broker()).state, (await site.group.wait_followers())[0]
        query = QueryConsumerOffset(consumer_group="shop", topic="orders", queue_id=0)
        grpc_query = rpc.GetOffsetRequest(group={"name": "shop"}, message_queue=queue())
        found = {}
        for name in ("viewer", "half", "owner"):
            status = (await site.client(name, user=name).call(grpc_query)).status.code
            after_proxy = state.subscribed_groups("orders")
            async with dial(follower, credentials=Credentials(name, f"secret of {name}")) as tool:
                await tool.call(query, timeout_s=PATIENCE_S)
            found[name] = status, after_proxy, state.subscribed_groups("orders")

    assert {
        "viewer": (pb.UNAUTHORIZED, [], []),
        "half": (pb.UNAUTHORIZED, [], []),
        "owner": (pb.OFFSET_NOT_FOUND, [], ["shop"]),
    } == found

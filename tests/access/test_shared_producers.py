"""Access control for producers that are connected to different members of a group."""

import pytest

from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys
from dledger_py.access.settings import AccessSettings
from dledger_py.client.credentials import Credentials
from dledger_py.client.errors import ResponseError
from dledger_py.remoting.commands.access import CreateAcl, CreateUser, UserInfo
from dledger_py.remoting.commands.heartbeats import (
    Heartbeat,
    HeartbeatData,
    ProducerData,
    encode_heartbeat,
)
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.shared_clients import GetSharedClients
from tests.access.acls import acl
from tests.broker.clients.consumer_requests import REPLY
from tests.broker.running_brokers import brokers, dial
from tests.broker.settings.stable_groups import STABLE

HEARTBEAT = encode_heartbeat(
    HeartbeatData(client_id="c1", producer_data_set=(ProducerData(group_name="pg"),))
)


async def test_no_member_delivers_a_reply_to_a_client_id_that_two_users_claim(tmp_path) -> None:
    server = Credentials(SERVER_USER, ClusterKeys.create(tmp_path / "key").server_secrets[0])
    access = AccessSettings(mode="enforcing", key_file=str(tmp_path / "key"))
    received = []

    def connect(member, user: str):
        def on_request(connection, frame) -> None:
            received.append(user)
            connection.respond_nowait(frame, 0)

        return dial(member, credentials=Credentials(user, f"secret-{user}"), on_request=on_request)

    def users_at(member) -> set[str]:
        return member.broker.context.guard._client_ids.users_of("c1")

    async with brokers(tmp_path, 3, access=access, stable_address=STABLE, drain_ms=0) as group:
        await group.start()
        leader, (first, second) = await group.wait_leader(), await group.wait_followers()
        await group.wait_upgraded()
        async with dial(leader, credentials=server) as admin:
            for user in ("alice", "eve"):
                password = encode_body(UserInfo(password=f"secret-{user}"))
                await admin.call(CreateUser(username=user), password)
                policy = encode_body(acl(f"Allow Pub Topic:{user}"))
                await admin.call(CreateAcl(subject=f"User:{user}"), policy)
            await group.wait_all_applied()

            async with connect(first, "alice") as alice, connect(second, "eve") as eve:
                await alice.call(Heartbeat(), HEARTBEAT)
                await group.wait_until(lambda: users_at(leader) and users_at(second))
                await admin.call(REPLY)
                await eve.call(Heartbeat(), HEARTBEAT)
                await group.wait_until(lambda: "eve" in users_at(leader) & users_at(first))
                for member in (leader, first, second):
                    async with dial(member, credentials=server) as replier:
                        with pytest.raises(ResponseError, match="different users"):
                            await replier.call(REPLY)
                with pytest.raises(ResponseError, match="no permission"):
                    await eve.call(GetSharedClients(after=0))

    assert ["alice"] == received

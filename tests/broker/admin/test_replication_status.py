"""Tests of the responses to `haStatus`, `getBrokerEpoch` and the cleanup commands."""

from attrs import evolve

from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.maintenance import (
    CleanExpiredConsumeQueues,
    CleanUnusedTopics,
    DeleteExpiredCommitLog,
    Epochs,
    GetEpochs,
    GetReplicationStatus,
    ReplicationStatus,
)
from tests.broker.running_brokers import brokers, dial, send
from tests.polling import wait_until


async def test_members_report_their_replication_progress_and_term_boundaries(tmp_path):
    async with brokers(tmp_path, 3, retention_hours=0) as group:
        await group.start()
        leader = await group.wait_leader()
        followers = [member for member in group.members.values() if member is not leader]
        await group.wait_initialised()
        log = leader.broker.context.ledger.log
        async with dial(leader) as client, dial(followers[0]) as follower_client:
            await send(client, "orders", b"hello")
            while True:  # Responses may be in flight, and a new leader appends entries of its own.
                end = log.end_position
                await group.wait_all_applied()
                body = (await client.call(GetReplicationStatus())).body
                status = decode_body(ReplicationStatus, body)
                epochs = decode_body(Epochs, (await client.call(GetEpochs())).body)
                body = (await follower_client.call(GetReplicationStatus())).body
                own = decode_body(ReplicationStatus, body)
                is_behind = any(follower.diff for follower in status.ha_connection_info)
                if status.in_sync_slave_nums == 2 and not is_behind and end == log.end_position:
                    break

        term = leader.broker.context.ledger.view.term
        addresses = {member.broker.context.config.advertised for member in followers}
        leader_address = leader.broker.context.config.advertised

    assert status.master
    assert status.master_commit_log_max_offset == end
    assert {follower.addr for follower in status.ha_connection_info} == addresses
    assert {follower.slave_ack_offset for follower in status.ha_connection_info} == {end}
    assert not own.master
    assert own.ha_client_runtime_info.master_addr == leader_address
    assert own.ha_client_runtime_info.max_offset == end
    assert own.ha_client_runtime_info.last_read_timestamp > 0
    assert (epochs.broker_id, epochs.max_offset) == (0, end)
    assert epochs.epoch_list[0].start_offset == 0
    assert epochs.epoch_list[-1].epoch == term
    assert epochs.epoch_list[-1].end_offset == end


async def test_a_cleanup_request_to_any_member_deletes_expired_messages(tmp_path, monkeypatch):
    monkeypatch.setattr("dledger_py.broker.retention.retention.CHECK_INTERVAL_S", 1e9)
    async with brokers(
        tmp_path, 2, retention_bytes=20_000, retention_hours=0, keep_unfinished=False
    ) as group:
        await group.start(ledger=evolve(group.config("n0").ledger, segment_size_bytes=10_000))
        leader = await group.wait_leader()
        (follower,) = (member for member in group.members.values() if member is not leader)
        async with dial(leader) as client:
            for _ in range(5):
                await send(client, "orders", bytes(10_000))
        kept = leader.broker.context.ledger.first_position
        async with dial(follower) as client:
            for request in (
                DeleteExpiredCommitLog(),
                CleanExpiredConsumeQueues(),
                CleanUnusedTopics(),
            ):
                assert (await client.call(request)).code == 0
        await wait_until(
            lambda: all(
                member.broker.context.queues.min_offset("orders", 0)
                for member in (leader, follower)
            )
        )

    assert kept == 0

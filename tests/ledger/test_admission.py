"""Tests for rejecting peers that do not belong to the group, and for what each side logs."""

import pytest
from structlog.testing import capture_logs

from tests.ledger.observations import logged_events
from tests.ledger.proposals import commands, commit_all
from tests.polling import wait_next_poll, wait_until


async def dialled(member, times):
    """Wait until this member's only link has dialled the given number of times."""
    while True:
        (link,) = member.ledger.parts.links.by_peer.values()
        if link.statistics().dials >= times:
            return
        await wait_next_poll()


@pytest.mark.parametrize(
    ("other", "reason"),
    [
        ({"cluster": "berlin"}, "'n1' belongs to cluster 'berlin', not to 'dledger'"),
        ({"group": "broker-b"}, "'n1' belongs to group 'broker-b', not to 'broker-a'"),
    ],
)
async def test_foreign_peer_is_rejected_and_both_sides_log_the_reason_once(
    open_group, other, reason
):
    async with open_group(2, redial_max_ms=50) as group:
        with capture_logs() as logs:
            await group.start("n0")
            await group.start("n1", **other)
            await dialled(group.members["n1"], times=4)

        (refused,) = logged_events(logs, "peer.refused", reason=reason)
        assert refused["remote"].startswith("('127.0.0.1', ")
        (dial_refused,) = logged_events(logs, "peer.dial_refused", peer="n0")
        assert {"reason": reason, "address": group.peers["n0"]}.items() <= dial_refused.items()
        assert not [event for event in logs if event["event"] == "peer.accepted"]
        assert "leader" not in {m.ledger.view.role for m in group.members.values()}


async def test_unknown_peer_is_rejected_and_the_group_keeps_working(open_group):
    async with open_group(3, redial_max_ms=50) as group:
        await group.start("n0", "n1")
        leader = await group.wait_leader()
        with capture_logs() as logs:
            await group.start("n2", cluster="berlin")
            # There are two directions, and both ends log each of them.
            await wait_until(lambda: len(logged_events(logs, "peer.dial_refused")) >= 4)
        await commit_all(leader, commands(5))

        assert leader is await group.wait_leader()
        assert [] == group.members["n2"].machine.commands

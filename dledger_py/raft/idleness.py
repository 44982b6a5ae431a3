"""Predicts which ticks will have no effect, so that an idle member need not wake up for them.

See also: `Raft._on_tick`, which this module must agree with, and
`dledger_py.ledger.consensus.ticker`.
"""

from dledger_py.raft.raft import Raft
from dledger_py.raft.roles import Follower, Leader


def idle_ticks(raft: Raft) -> int:
    """Return a number of ticks that will only advance the clock, unless another event occurs.

    The result is 0 with leases, whose safety depends on ticks that are on time. It is also 0 for
    the first tick, which may return the effects of the core's creation.
    """
    role, config = raft.role, raft.config
    if raft.transfer is not None or config.lease_ticks or not raft.now:
        return 0
    if type(role) is Follower:
        return max(0, raft.timer.timeout - raft.timer.elapsed - 1)
    if type(role) is not Leader or role.match[raft.node] < raft.log.last_index:
        return 0
    due_tick = raft.configuration.agreed(role.last_contact_tick) + config.election_timeout_ticks + 1
    for progress in role.followers.values():
        if progress.next <= raft.log.last_index or progress.commit_sent < raft.commit:
            return 0
        due_tick = min(due_tick, progress.sent_at + config.heartbeat_ticks)
    return max(0, due_tick - raft.now - 1)

"""The `--wait` option of the membership commands, which waits for members to catch up."""

from collections.abc import Sequence
from typing import Final

import trio

from dledger_py.admin import Admin
from dledger_py.admin.records import MemberState, RaftState, raft_states
from dledger_py.admin.requests.membership import permanent_learners
from dledger_py.runtime.progress import ProgressReporter

POLL_INTERVAL_S: Final = 0.25


async def wait_caught_up(
    admin: Admin,
    progress: ProgressReporter,
    timeout_s: float,
    *,
    cluster: str | None = None,
    member: tuple[str, str] | None = None,
    voting: bool = False,
) -> bool:
    """Wait until members have caught up with their leader.

    *member* is a (broker group, node) pair, or None to wait for all members.

    A member has caught up once it has applied everything that was committed at the previous poll.
    The current commit index is not used, because members might never reach it under load. If
    *voting* is true, the members must also be voters, unless they are not meant to vote.
    Return False if *timeout_s* expires first.
    """
    previous_commits: dict[str, int] = {}
    lag_max = 0
    with trio.move_on_after(timeout_s):
        while True:
            members = await admin.cluster_list(cluster=cluster)
            states = raft_states(members)
            selected_states = [
                state for state in states if member in (None, (state.broker_name, state.node))
            ]
            current_commits = _commit_indexes(states)
            target_indexes, previous_commits = current_commits | previous_commits, current_commits
            lag = sum(
                max(0, target_indexes.get(state.broker_name, 0) - (state.applied_index or 0))
                for state in selected_states
            )
            if lag and not lag_max:
                progress.begin("catching up", lag, "entries")
            if lag_max := max(lag_max, lag):
                progress.update(lag_max - lag, lag_max)
            have_leaders = all(state.broker_name in current_commits for state in selected_states)
            are_voters = not voting or all(
                _has_final_role(state, members) for state in selected_states
            )
            are_usable = all(
                _has_usable_data(m) for m in members if member in (None, (m.broker_name, m.node))
            )
            if selected_states and have_leaders and are_voters and are_usable and not lag:
                return True
            await trio.sleep(POLL_INTERVAL_S)
    return False


def _has_final_role(state: RaftState, members: Sequence[MemberState]) -> bool:
    """Check whether a member is a voter, a standby member or a permanent learner."""
    return state.membership in ("voter", "standby") or any(
        state.node in permanent_learners(leader.runtime)
        for leader in members
        if (leader.broker_name, leader.role) == (state.broker_name, "leader")
    )


def _has_usable_data(member: MemberState) -> bool:
    """Check what indexes do not show: whether a standby member could take over."""
    if member.membership != "standby":
        return not member.is_outdated
    lag = member.standby_lag
    return member.site_state == "standby" and lag is not None and not lag.missing_chunks


def _commit_indexes(states: Sequence[RaftState]) -> dict[str, int]:
    leaders = sorted(
        (state for state in states if state.role == "leader"), key=lambda s: s.term or 0
    )
    return {
        leader.broker_name: leader.committed_index for leader in leaders if leader.committed_index
    }

"""What all membership changes have in common: waiting their turn, and keeping a majority."""

from collections.abc import Callable, Sequence
from typing import Final

from dledger_py.ledger.consensus.driver import Driver
from dledger_py.ledger.errors import ChangeRefused
from dledger_py.ledger.membership.member_info import encode
from dledger_py.ledger.membership.members import Members
from dledger_py.raft.raft import Raft
from dledger_py.raft.types import Change, Describe, NodeId, Remove
from dledger_py.retries import Retries

CHANGE_WAIT_S: Final = 5.0
"""How long a membership change waits for the previous one. This is enough for a few elections."""

CHANGE_RETRY_DELAY_S: Final = 0.05
"""The delay between two attempts at a membership change."""


async def commit_change(driver: Driver, plan: Callable[[], Change]) -> None:
    """Make a membership change, waiting up to `CHANGE_WAIT_S` if another one is in progress.

    `plan` is called for each attempt, so it sees the configuration to which its change applies.
    """
    retries = Retries(
        ChangeRefused,
        when=lambda refusal: refusal.passing,
        for_s=CHANGE_WAIT_S,
        pause_s=CHANGE_RETRY_DELAY_S,
    )
    await retries.run(lambda: driver.change_members(plan()))


def plan_removal(members: Members, name: str) -> Callable[[], Change]:
    """Return a plan for `commit_change` that removes only the member that has this name now.

    A removal can wait for longer than its caller, who may then repeat it and add the name again.
    """
    added_at = members.added_at.get(name)

    def plan() -> Change:
        if name in members.names and members.added_at[name] != added_at:
            raise ChangeRefused(f"{name} was added after its removal was requested")
        return Remove(node=NodeId(name))

    return plan


async def record_sole_member(driver: Driver, members: Members) -> None:
    """Record the metadata of a group's only member, which must precede that of any other.

    Once the log contains any directory id, a member without a recorded id cannot vote.
    """
    if members.is_unrecorded_sole_member:
        details = ((NodeId(members.config.node), encode(members.own)),)
        await commit_change(driver, lambda: Describe(details=details))


def recently_active_members(core: Raft) -> tuple[str, ...]:
    """Return the members that have recently acknowledged an append from this leader.

    The time of last contact is not reliable, because a new leader resets that time for every member
    to avoid stepping down during the first election timeout.
    """
    return tuple(
        follower.peer
        for follower in core.statistics().peers
        if follower.match and follower.ticks_since_contact < core.config.election_timeout_ticks
    )


def quorum_loss_reason(core: Raft, removed: str, added: Sequence[str] = ()) -> str | None:
    """Return the reason why the group would lose its quorum without `removed`, or None."""
    voters = core.configuration.voters
    if removed not in voters or not core.statistics().peers:
        return None
    remaining = [voter for voter in dict.fromkeys((*voters, *added)) if voter != removed]
    reachable = (core.node, *recently_active_members(core))
    unreachable = [voter for voter in remaining if voter not in reachable]
    if not remaining or 2 * len(unreachable) < len(remaining):
        return None  # The core refuses to remove the last voter.
    return (
        f"removing {removed} would leave the group with no majority, because "
        f"{', '.join(unreachable)} cannot be reached"
    )

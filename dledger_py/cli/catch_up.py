"""`--wait` of the commands for members: follows members until they have their leader's log."""

from collections.abc import Sequence
from typing import Final

import trio

from dledger_py.admin import Admin
from dledger_py.admin.records import RaftState, raft_states
from dledger_py.runtime.progress import ProgressReporter

LOOK_S: Final = 0.25


async def wait_caught_up(
    admin: Admin,
    progress: ProgressReporter,
    timeout_s: float,
    *,
    cluster: str | None = None,
    member: tuple[str, str] | None = None,
    voting: bool = False,
) -> bool:
    """Wait until all members, or one (group, node), have applied what their leader had committed at
    the look before: under load the newest entry is always on its way. With `voting` they must have
    a vote, too. False after `timeout_s`."""
    committed: dict[str, int] = {}
    most = 0
    with trio.move_on_after(timeout_s):
        while True:
            states = raft_states(await admin.cluster_list(cluster=cluster))
            wanted = [each for each in states if member in (None, (each.broker_name, each.node))]
            newest = _committed(states)
            goals, committed = newest | committed, newest
            missing = sum(
                max(0, goals.get(each.broker_name, 0) - (each.applied_index or 0))
                for each in wanted
            )
            if missing and not most:
                progress.begin("catching up", missing, "entries")
            if most := max(most, missing):
                progress.update(most - missing, most)
            led = all(each.broker_name in newest for each in wanted)
            votes = not voting or all(each.membership == "voter" for each in wanted)
            if wanted and led and votes and not missing:
                return True
            await trio.sleep(LOOK_S)
    return False


def _committed(states: Sequence[RaftState]) -> dict[str, int]:
    leaders = sorted((each for each in states if each.role == "leader"), key=lambda s: s.term or 0)
    return {each.broker_name: each.committed_index for each in leaders if each.committed_index}

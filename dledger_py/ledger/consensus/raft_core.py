"""Creates a member's Raft core from its settings, its log and its hard state."""

from dledger_py.actors import FailStop
from dledger_py.ledger.config import LedgerConfig
from dledger_py.ledger.machine import LOSS_COMMAND, AppliedPoint
from dledger_py.raft import types as raft
from dledger_py.raft.config import SLACK_TICKS, RaftConfig
from dledger_py.raft.log_view import LogView
from dledger_py.raft.membership import decode
from dledger_py.raft.raft import Raft
from dledger_py.runtime.host import Host
from dledger_py.storage import RecoveryResult

UNKNOWN_MEMBER = "unknown"
"""Stands for the group until a joining member that knows no other member receives the log."""


def start_core(
    config: LedgerConfig,
    recovered: RecoveryResult,
    hard_state: raft.HardState,
    host: Host,
    loss_risk: raft.LossRisk,
) -> Raft:
    """Create the Raft core from the recovered data directory.

    **Raises** FailStop if the log and the hard state are inconsistent.
    """
    log = recovered.log
    try:
        view = LogView(
            first_index=log.first_index,
            last_index=log.last_index,
            terms=log.terms,
            previous_term=log.start.term,
            configurations=[
                (index, decode(payload)) for index, payload in recovered.configurations
            ],
        )
        return Raft(
            config=raft_config(config),
            log=view,
            hard_state=hard_state,
            random=host.random.randrange,
            loss_risk=loss_risk,
        )
    except ValueError as error:
        message = f"the log and the hard state of {config.node} are inconsistent: {error}"
        raise FailStop(message) from error


def initial_hard_state(
    recovered: RecoveryResult, snapshot_end: AppliedPoint | None
) -> raft.HardState:
    """Return the saved term, vote and commit index.

    If the state machine was restored from a snapshot, `snapshot_end` identifies the snapshot's last
    entry. A snapshot includes only committed entries, so the commit index is raised to that entry
    if necessary.
    """
    saved_state = recovered.hard_state
    vote = None if saved_state.vote is None else raft.NodeId(saved_state.vote)
    commit = max(saved_state.commit, snapshot_end.index if snapshot_end is not None else 0)
    return raft.HardState(term=saved_state.term, vote=vote, commit=commit)


def raft_config(config: LedgerConfig) -> RaftConfig:
    """Convert the ledger's settings to the core's, which use ticks instead of milliseconds."""
    election_timeout_ticks = -(-config.election_timeout_ms // config.tick_ms)
    names = (config.others or (UNKNOWN_MEMBER,)) if config.join else config.peers
    return RaftConfig(
        node=raft.NodeId(config.node),
        members=tuple(raft.NodeId(name) for name in sorted(names)),
        joining=config.join,
        election_timeout_ticks=election_timeout_ticks,
        heartbeat_ticks=config.heartbeat_ms // config.tick_ms,
        lease_ticks=election_timeout_ticks // 2 - SLACK_TICKS if config.lease_reads else 0,
        append_bytes_max=config.append_max_bytes,
        window_bytes=config.window_max_bytes,
        uncommitted_bytes_max=config.uncommitted_max_bytes,
        tail_bytes_max=config.tail_max_bytes,
        loss_command=LOSS_COMMAND,
    )

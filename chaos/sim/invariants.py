"""The invariants that must hold after every event. Each check names its invariant.

The checker keeps its own records of the effects that it sees: the entries that each member writes
to its disk, every committed entry, and every vote and acknowledgement. The checker uses the
simulated disks to determine what is durable. From the core, it reads only the role, the term, the
commit index and the match indexes.

- I1: There is at most one leader per term.
- I2: A member votes at most once per term.
- I3: The terms in a member's messages never decrease.
- I4: The commit index never decreases.
- I5: The commit index is within the log.
- I6: No committed entry is truncated.
- I7: Committed entries are the same on all members.
- I8: A leader has all committed entries.
- I9: If two logs have the same term at an index, they are identical up to that index.
- I10: A leader never truncates its log.
- I11: A message is sent only after the state that it reports is durable.
- I12: A leader advances the commit index only to entries of its own term.
- I13: Match indexes are correct and durable.
- I14: Entries are applied in order, exactly once.
- I15: The membership changes one step at a time, and majorities are based on the latest
  configuration in the log.
- I16: No entry that is still needed is trimmed.
- I17: The number of messages is bounded.
- I18: Reads are not stale.
- I19 to I22: The cluster makes progress once it is healed (checked in world.py).
- I23: Leadership transfers complete (also checked in world.py).
"""

from collections.abc import Mapping
from zlib import crc32

from chaos.sim.disk import LogCopy
from chaos.sim.node import Node
from dledger_py.raft.membership import Configuration, decode
from dledger_py.raft.roles import Leader
from dledger_py.raft.types import (
    AddLearner,
    AppendAccepted,
    AppendEntries,
    Change,
    Entry,
    Index,
    Kind,
    MakeVoter,
    NodeId,
    Persist,
    Remove,
    Replace,
    RequestVote,
    RequestVoteNow,
    Reset,
    Send,
    Switch,
    Term,
    TooFarBehind,
    VoteGranted,
)

STEP_SENDS_MAX = 200
"""The maximum number of messages that one event may trigger.

This allows a full window of 64 messages for each of two followers, plus a margin.
"""

PENDING_EVENTS_MAX = 6_000
"""The maximum number of pending messages and other events. A correct run stays far below this
limit, and a message storm far exceeds it.
"""


SENDS_PER_SECOND_MAX = 7_500
"""The maximum number of messages that the cluster may send per follower per simulated second.

A correct run approaches this limit only when every follower fetches two thousand entries one at a
time and out of order. Each entry then takes three to four messages, so the traffic is proportional
to the number of missing entries. In a message storm, by contrast, each message causes further
messages.
"""


TOO_FAR_BEHIND_MAX = 200
"""The maximum number of `TooFarBehind` messages per follower per simulated second.

The limit allows one message per heartbeat (40 if clocks run fast) and a few more for reads. A
leader would exceed the limit if it sent this message after every response.
"""


class Violation(Exception):
    """An invariant was violated."""


class Checker:
    """Records what has happened in the simulation, and checks each new step against it."""

    def __init__(self, nodes: Mapping[NodeId, Node]) -> None:
        self._nodes = nodes
        self.committed: list[Entry] = []
        self.committed_in: list[Term] = []
        self.states: list[int] = [0]
        self._second = 0
        self._sent = 0
        self._sends_max = SENDS_PER_SECOND_MAX * max(1, len(nodes) - 1)
        self._notices: dict[tuple[NodeId, NodeId], int] = {}
        self._leaders: dict[Term, tuple[NodeId, int]] = {}
        self._votes: dict[tuple[NodeId, Term], NodeId] = {}
        self._sent_terms: dict[NodeId, Term] = dict.fromkeys(nodes, 0)
        self._entries: dict[tuple[Index, Term], tuple[Term, bytes | memoryview]] = {}

    def check_start(self, node: Node) -> None:
        """Check a member that has restarted from its disk."""
        sent_term = self._sent_terms[node.name]
        self._require(node.core.term >= sent_term, "I3", node, f"had already sent term {sent_term}")
        vote = self._votes.get((node.name, node.core.term), node.core.vote)
        self._require(node.core.vote == vote, "I2", node, f"forgot its vote for {vote}")
        for entry, expected in zip(node.log[: node.commit], self.committed, strict=False):
            self._require(entry.term == expected.term, "I7", node, "starts with {}", entry)
        self._require(
            node.commit <= len(self.committed),
            "I5",
            node,
            "starts with a commit index that is too high",
        )
        state = node.disk.state
        is_covered = state.index >= node.disk.first_index - 1
        self._require(
            is_covered, "I16", node, f"has a gap between {state} and the start of its log"
        )
        self._require(state.state == self.states[state.index], "I14", node, f"starts with {state}")

    def check_trim(self, node: Node, first_index: Index) -> None:
        """Check a member that trims the entries before `first_index`."""
        committed = first_index - 1 <= min(node.commit, node.disk.last_index)
        self._require(committed, "I16", node, f"trims the entries before {first_index}")
        self._require(first_index - 1 <= node.applied, "I16", node, "trims unapplied entries")

    def check_install(self, node: Node, copy: LogCopy) -> None:
        """Check a member whose log is being replaced with a copy from another member."""
        up_to = copy.state.index
        terms = [*copy.trimmed_terms, *(entry.term for entry in copy.entries)]
        expected = [entry.term for entry in self.committed[:up_to]]
        self._require(
            terms[:up_to] == expected, "I16", node, f"receives an incorrect copy up to {up_to}"
        )
        for entry in self.committed[copy.last_index :]:
            is_present = node.disk.has(entry.index, entry.term)
            self._require(not is_present, "I16", node, "loses {}, which is committed", entry)

    def check_persist(self, node: Node, persist: Persist) -> None:
        """Check a write request. Call this before updating the record of the member's log."""
        if persist.first is None:
            self._require(not persist.entries, "form", node, "writes entries without an index")
            return
        log = node.log
        first = persist.first
        self._require(1 <= first <= len(log) + 1, "form", node, f"write at {first}")
        if first <= len(log):
            self._require(first > node.commit, "I6", node, f"truncates at {first}")
            self._require(type(node.core.role) is not Leader, "I10", node, f"truncates at {first}")
        prev_term = log[first - 2].term if first > 1 else 0
        for offset, entry in enumerate(persist.entries):
            self._require(entry.index == first + offset, "form", node, f"gap at {entry.index}")
            expected = self._entries.setdefault(
                (entry.index, entry.term), (prev_term, entry.payload)
            )
            is_same = expected == (prev_term, entry.payload)
            self._require(
                is_same, "I9", node, "{} differs from the same entry on other members", entry
            )
            prev_term = entry.term
            if entry.kind == Kind.CONFIG and type(node.core.role) is Leader:
                self._check_configuration(node, entry)

    def check_send(self, node: Node, send: Send) -> None:
        """Check a message that a member sends."""
        message = send.message
        disk = node.disk
        term = message.term
        self._require(
            disk.term >= term, "I11", node, "{}: only term {} is durable", message, disk.term
        )
        self._require(term >= self._sent_terms[node.name], "I3", node, "{}", message)
        self._sent_terms[node.name] = term
        if type(message) is AppendAccepted:
            match = message.match
            is_durable = match <= len(node.log) and (
                match == 0 or disk.has(match, node.log[match - 1].term)
            )
            self._require(
                is_durable, "I11", node, "{}: the durable log ends at {}", message, disk.last_index
            )
        elif type(message) in (VoteGranted, RequestVote, RequestVoteNow):
            vote = send.to if type(message) is VoteGranted else node.name
            expected = self._votes.setdefault((node.name, term), vote)
            self._require(
                expected == vote, "I2", node, "votes for {} and {} in {}", expected, vote, term
            )
            is_durable = disk.term > term or disk.vote == vote
            self._require(
                is_durable, "I11", node, "{}: the durable vote is for {}", message, disk.vote
            )
        elif type(message) in (AppendEntries, TooFarBehind):
            # Within one step, a leader may send a message and then learn that it has been removed.
            was_leader = self._leaders.get(term) == (node.name, node.incarnation)
            is_leaving = was_leader and node.name not in node.configurations[-1][1].voters
            is_leader = type(node.core.role) is Leader
            self._require(is_leader or is_leaving, "I1", node, "{}", message)
            if type(message) is TooFarBehind:
                notices = self._notices.get((node.name, send.to), 0) + 1
                self._notices[node.name, send.to] = notices
                self._require(
                    notices <= TOO_FAR_BEHIND_MAX, "I17", node, "sends {} too often", message
                )

    def check_sends(self, now_us: int, sends: int) -> None:
        """Count the messages that were just sent, and check the message rate."""
        second = now_us // 1_000_000
        if second != self._second:
            self._second = second
            self._sent = 0
            self._notices.clear()
        self._sent += sends
        if self._sent > self._sends_max:
            raise Violation(f"I17: {self._sent} messages were sent in one second")

    def check_step(self, node: Node, sends: int) -> None:
        """Check a member after it has handled an event and the effects have been recorded."""
        core = node.core
        log = node.log
        if core.log.last_index != len(log) or sends > STEP_SENDS_MAX:
            self._require(sends <= STEP_SENDS_MAX, "I17", node, f"{sends} messages in one step")
            self._require(
                False, "form", node, f"reports {core.log.last_index} entries but wrote {len(log)}"
            )
        if core.commit != node.commit:
            self._check_commit(node)
        if core.log.configuration_index != node.configurations[-1][0]:
            self._require(False, "I15", node, f"the log contains {node.configurations}")
        role = core.role
        if type(role) is Leader:
            if role is not node.led:
                self._check_leader(node)
                node.led = role
            self._check_matches(node, role)

    def check_apply(self, node: Node, index: Index) -> None:
        """Check a member that has applied the next entry, which is at `index`.

        The member's state is a hash of all entries that it has applied.
        """
        entry = node.log[index - 1]
        self._require(node.disk.has(index, entry.term), "I14", node, "{} is not durable", entry)
        self._require(index <= node.commit, "I14", node, "{} is not committed", entry)
        self._require(node.state == self.states[index], "I14", node, "states differ at {}", index)

    def check_transferred(self, node: Node, leader: NodeId) -> None:
        """Check a member's report that leadership has been transferred."""
        expected = self._leaders.get(node.core.term)
        is_transferred = expected is not None and expected[0] == leader
        self._require(
            is_transferred, "I23", node, f"reports {leader} as the leader, but it is {expected}"
        )

    def check_changed(self, node: Node, change: Change, index: Index) -> None:
        """Check a member's report that a membership change is complete."""
        self._require(index <= node.core.commit, "I15", node, f"{change} is not committed")
        after = decode(node.log[index - 1].payload)
        match change:
            case AddLearner(node=name):
                is_done = name in after.learners
            case MakeVoter(node=name):
                is_done = name in after.voters
            case Remove(node=name):
                is_done = name not in after.members
            case Replace(old=old, new=new):
                is_done = new in after.voters and old not in after.members
            case Reset(node=name):
                is_done = name in after.learners
            case Switch(voters=voters):
                is_done = after.voters == voters and node.name in after.learners
        self._require(is_done and not after.is_joint, "I15", node, f"{change} led to {after}")

    def check_pending_events(self, pending: int) -> None:
        """Check the number of pending events."""
        if pending > PENDING_EVENTS_MAX:
            raise Violation(f"I17: too many pending events ({pending})")

    def _check_commit(self, node: Node) -> None:
        core = node.core
        commit = core.commit
        log = node.log
        self._require(commit > node.commit, "I4", node, f"commit was {node.commit}")
        self._require(commit <= len(log), "I5", node, f"the log ends at {len(log)}")
        for index in range(node.commit + 1, commit + 1):
            entry = log[index - 1]
            if index <= len(self.committed):
                expected = self.committed[index - 1]
                is_same = expected.term == entry.term and expected.payload == entry.payload
                self._require(is_same, "I7", node, "{}, others committed {}", entry, expected)
            else:
                self.committed.append(entry)
                self.committed_in.append(core.term)
                self.states.append(apply(self.states[-1], entry))
        node.commit = commit
        if type(core.role) is Leader:
            term = log[commit - 1].term
            self._require(
                term == core.term,
                "I12",
                node,
                f"committed entry {commit} from an earlier term ({term})",
            )
            nodes = self._nodes.values()
            holders = [member.name for member in nodes if member.disk.has(commit, term)]
            has_quorum = is_quorum(node.configurations[-1][1], holders)
            self._require(has_quorum, "I11", node, f"{commit} is durable only on {holders}")

    def _check_leader(self, node: Node) -> None:
        core = node.core
        identity = (node.name, node.incarnation)
        expected = self._leaders.setdefault(core.term, identity)
        self._require(
            expected == identity,
            "I1",
            node,
            f"{expected} was already the leader of term {core.term}",
        )
        votes = [
            name
            for name in self._nodes
            if name == node.name or self._votes.get((name, core.term)) == node.name
        ]
        has_quorum = is_quorum(node.configurations[-1][1], votes)
        self._require(has_quorum, "I15", node, f"was elected with the votes of only {votes}")
        log = node.log
        for index, entry in enumerate(self.committed, 1):
            if self.committed_in[index - 1] < core.term:
                has_entry = index <= len(log) and log[index - 1].term == entry.term
                self._require(has_entry, "I8", node, "is missing the committed entry {}", entry)

    def _check_configuration(self, node: Node, entry: Entry) -> None:
        """Check a leader's new configuration entry. Call this before recording the entry."""
        core = node.core
        index, before = node.configurations[-1]
        after = decode(entry.payload)
        self._require(index <= core.commit, "I15", node, f"{before} at {index} is uncommitted")
        own_term_committed = core.commit > 0 and node.log[core.commit - 1].term == core.term
        self._require(
            own_term_committed,
            "I15",
            node,
            f"appends {after} before committing an entry in its own term",
        )
        if before.is_joint:
            is_allowed = (after.voters, after.voters_old) == (before.voters, ())
        elif after.is_joint:
            newcomers = [name for name in after.voters if name not in before.voters]
            were_learners = all(name in before.learners for name in newcomers)
            is_allowed = after.voters_old == before.voters and were_learners
        else:
            is_allowed = after.voters == before.voters
        self._require(is_allowed, "I15", node, f"{before} must not become {after}")

    def _check_matches(self, node: Node, role: Leader) -> None:
        matches = node.matches
        for name, match in role.match.items():
            if match != matches.get(name):
                matches[name] = match
                disk = self._nodes[name].disk
                if disk.term == node.core.term and match > 0:
                    is_correct = match <= len(node.log) and disk.has(
                        match, node.log[match - 1].term
                    )
                    self._require(
                        is_correct, "I13", node, f"has a wrong match index {match} for {name}"
                    )

    def _require(
        self, condition: bool, invariant: str, node: Node, detail: str, *format_args: object
    ) -> None:
        """Raise Violation unless `condition` is true.

        `detail` is formatted with `format_args` only on failure, because almost all checks
        pass.
        """
        if not condition:
            detail = detail.format(*format_args) if format_args else detail
            core = node.core
            raise Violation(
                f"{invariant}: {node.name} ({core.role.name}, term {core.term},"
                f" commit {core.commit}, log {core.log.last_index}): {detail}"
            )


def is_quorum(configuration: Configuration, names: list[NodeId]) -> bool:
    """Check whether `names` form a majority. In a joint configuration, check both voter sets.

    This function is independent of the core, so it also verifies the core's quorum calculation.
    """
    groups = [configuration.voters, configuration.voters_old]
    return all(2 * sum(voter in names for voter in group) > len(group) for group in groups if group)


def apply(state: int, entry: Entry) -> int:
    """Apply an entry to the state machine, which is a running checksum of all applied entries."""
    return crc32(entry.payload, state ^ entry.term)

"""The invariants of the broker simulation, which are checked from outside the brokers.

- W1: There is at most one leader per term.
- W2: A member votes at most once per term, even across restarts.
- W3: A member's term never decreases.
- W4: Committed bytes are the same on all members and never change.
- W5: A leader has all committed entries.
- W6: Members have the same state at the same index.
- W7: A follower acknowledges an entry only after it is on disk.
- W8: Consume queues are the same on all members, and so are the messages of lite topics.
- W9: The cluster makes progress once it is healed (checked in `settling`).
- W10: An applied entry is on the disks of a majority.
- W11: No message expires during a run, unless the log has a size limit.
- W12: The leader's time is close to the true time.

`pop_clients` checks W13, and `lite_checks` checks W14 to W16.
`archive_checks`, `archive_run` and `archive_churn` list W18 to W25, `server_logs` checks W26,
`settling` checks W27, `lease_clients` checks W28 to W31, and `site_checks` lists W32 to W35 and
W39 to W43. `backlogs` checks W51.

With asynchronous flush, W5, W7 and W10 do not apply, and W4 permits the loss of the half second
before a power failure. After a restore or a rescue, the new group's log replaces the old one.
So does a promoted site's log, and whatever the old site still commits is lost.

Votes and terms are read from the network traffic, as the other members see them. Logs are compared
byte for byte, using the simulated files. `chaos.checkers` checks what clients observe.
"""

from collections.abc import Callable
from zlib import crc32

import trio
from attrs import define, field

from chaos.sim.nodes.event_log import Violation
from chaos.sim.nodes.host import EPOCH_NS
from chaos.sim.nodes.lite_checks import check_lite_state, lite_index_checksum
from chaos.sim.nodes.members import PEER_PORT, Member
from chaos.sim.nodes.network import SimSocket
from dledger_py.broker.clock.group_clock import SKEW_MAX_MS
from dledger_py.broker.state.snapshot import capture
from dledger_py.ledger.ledger import Ledger
from dledger_py.ledger.machine import AppliedPoint, RoleView
from dledger_py.ledger.peers.peer_frames import (
    CHANNEL_RAFT,
    FrameReader,
    Hello,
    decode_array,
    decode_hello,
    decode_message,
)
from dledger_py.ledger.peers.proof_exchange import CHALLENGE_TAG, PROOF_TAG
from dledger_py.raft.types import (
    AppendAccepted,
    AppendEntries,
    Message,
    RequestVote,
    RequestVoteNow,
    VoteAfterCrash,
    VoteGranted,
)
from dledger_py.storage import Corrupt, Log
from dledger_py.terms import epoch_of

ASYNC_LOSS_S = 0.55
"""The promised half second, and the time that the simulated disk needs."""
LATE_ACKNOWLEDGEMENT_S = 10.0
"""How long the network may hold up an acknowledgement from a member that has lost power."""


@define(eq=False)
class _PeerStream:
    """The state for decoding the traffic on one outgoing peer connection."""

    reader: FrameReader = field(factory=FrameReader)
    hello: Hello | None = None
    term: int = 0


@define(kw_only=True)
class _Fork:
    """Where a promoted site's log leaves the old site's, and when the old site wrote beyond it."""

    position: int
    since_s: float
    until_s: float


@define(eq=False)
class Checks:
    """Records what has happened in one run, and checks the invariants."""

    members: dict[str, Member]
    is_async: bool = False
    on_loss: Callable[[float, float, bytes], None] = lambda _since_s, _until_s, _kept: None
    """Called with the period whose writes were lost, and what a promoted site has stored since."""
    losses: list[tuple[float, float]] = field(factory=list)
    """The periods whose writes were lost."""
    power_failures_s: list[float] = field(factory=list)
    disks_are_reliable: bool = True
    """False once a fault may have kept a member from syncing its writes in time."""
    committed: bytearray = field(factory=bytearray)
    """The contents of the log, up to the last entry that any member has applied."""
    elections: int = 0
    highest_term: int = 0
    states_compared: int = 0
    frames: int = 0
    strangers: set[str] = field(factory=set)
    """The addresses of the machines that run a broker of another group in place of a member."""
    lost_since_s: dict[int, float] = field(factory=dict)
    """For each epoch, when the first entry that its promotion has lost was applied."""
    _is_replaced: bool = False
    """Whether the group was restored or rescued, and has not yet applied an entry of its own."""
    _committed_term: int = 0
    _fork: _Fork | None = None
    _abandoned: bytearray = field(factory=bytearray)
    """The log that the latest promotion has replaced. Promoting the old site brings it back."""
    _abandoned_epoch: int = -1
    _abandoned_positions: dict[str, int] = field(factory=dict)
    """The `_furthest_positions` in that log."""
    _outdated_positions: dict[Member, int] = field(factory=dict)
    """How far each member has applied a log that a promotion has replaced."""
    _applied_s: list[tuple[int, float]] = field(factory=list)
    """Each length that `committed` has reached, and the time."""
    _leaders: dict[int, str] = field(factory=dict)
    _votes: dict[tuple[str, int], str] = field(factory=dict)
    _terms: dict[str, tuple[int, int]] = field(factory=dict)
    """Each member's newest incarnation, and the highest term that earlier incarnations sent."""
    _highest_sent_terms: dict[str, int] = field(factory=dict)
    _streams: dict[int, _PeerStream] = field(factory=dict)
    _checked_positions: dict[Member, int] = field(factory=dict)
    _furthest_positions: dict[str, int] = field(factory=dict)
    """How far each member has ever had `committed`, even if it has replaced its log since."""
    _emptied: dict[str, None] = field(factory=dict)
    _durable: dict[str, tuple[int, int]] = field(factory=dict)
    """The index and term of the last entry that each member has acknowledged since it started."""
    _states: dict[tuple[int, int], tuple[str, int]] = field(factory=dict)
    _lite_indexes: dict[tuple[int, int], tuple[str, int]] = field(factory=dict)
    _corruptions: list[tuple[str, int, int, int]] = field(factory=list)
    """For each corrupted byte: the member, the log position, the original value and the new value.
    """

    # ---- the wire

    def record_frame(self, sock: SimSocket, content: bytes) -> None:
        """Check the bytes that one member sends to another.

        **Raises** Violation if a message violates an invariant.
        """
        if sock.peer_address[1] != PEER_PORT or sock.machine in self.strangers:
            return
        stream = self._streams.setdefault(sock.number, _PeerStream())
        if stream.hello is not None and stream.hello.channel != CHANNEL_RAFT:
            return
        for header, body in stream.reader.feed(memoryview(content)):
            if stream.hello is None:
                if decode_array(header)[0] not in (CHALLENGE_TAG, PROOF_TAG):
                    stream.hello = decode_hello(header, body)
            else:
                self.frames += 1
                self._check_message(stream, stream.hello, decode_message(header, body))

    def _check_message(self, stream: _PeerStream, hello: Hello, message: Message) -> None:
        name, term = hello.sender, message.term
        incarnation, before = self._terms.get(name, (hello.incarnation, 0))
        if incarnation != hello.incarnation:
            before = self._highest_sent_terms[name]
            self._terms[name] = hello.incarnation, before
        else:
            self._terms.setdefault(name, (incarnation, before))
        if term < max(before, stream.term):
            raise Violation(f"W3: {name} sent term {term} after term {max(before, stream.term)}")
        stream.term = term
        self._highest_sent_terms[name] = max(self._highest_sent_terms.get(name, 0), term)
        if isinstance(message, VoteGranted | VoteAfterCrash):
            self._check_vote(name, term, hello.receiver)
        elif isinstance(message, RequestVote | RequestVoteNow):
            self._check_vote(name, term, name)
        elif isinstance(message, AppendEntries):
            self._check_leader(name, term)
        elif isinstance(message, AppendAccepted) and message.match and not self.is_async:
            self._check_durable(self.members[name], message.match)

    def _check_vote(self, name: str, term: int, candidate: str) -> None:
        expected = self._votes.setdefault((name, term), candidate)
        if expected != candidate:
            raise Violation(f"W2: {name} voted for {expected} and {candidate} in term {term}")

    def _check_leader(self, name: str, term: int) -> None:
        expected = self._leaders.setdefault(term, name)
        if expected != name:
            raise Violation(f"W1: both {expected} and {name} are leaders in term {term}")

    def _check_durable(self, member: Member, match: int) -> None:
        """Check that the entry at index `match` would survive a power cut."""
        assert member.broker is not None
        log = member.broker.context.ledger.log
        entry = match, log.term_at(match)
        if self._durable.get(member.name) == entry:
            return  # Most acknowledgements are heartbeat responses that repeat the same entry.
        self._durable[member.name] = entry
        position, raw = _entry(log, match)
        if raw and not member.machine.disk.survives(str(member.config.data_dir), raw):
            raise Violation(f"W7: {member.name} acknowledged entry {match} before it was durable")
        if raw and self.committed[position : position + len(raw)] == raw:
            self._record_position(self._furthest_positions, member, position + len(raw))

    def _record_position(self, positions: dict[str, int], member: Member, position: int) -> None:
        positions[member.name] = max(positions.get(member.name, 0), position)

    # ---- roles and logs

    def corrupted(self, name: str, position: int, original: int, corrupt: int) -> None:
        """Record that a byte in a member's log was corrupted without the member's knowledge."""
        self._corruptions.append((name, position, original, corrupt))

    def _original_bytes(self, member: Member, first: int, size: int) -> bytearray:
        """Return part of a member's log as it was written, undoing any later corruption."""
        assert member.broker is not None
        content = member.broker.context.ledger.log.read_bytes(first, size)
        for name, position, original, corrupt in reversed(self._corruptions):
            at = position - first
            if name == member.name and 0 <= at < size and content[at] == corrupt:
                content[at] = original
        return content

    def role_changed(self, member: Member, view: RoleView) -> None:
        if view.role != "leader":
            return
        self._check_leader(member.name, view.term)
        if not view.ready:
            self.elections += 1
            if view.term > self.highest_term:
                self.highest_term = view.term
                if not (self.is_async or self._is_replaced or self._starts_epoch(view.term)):
                    self._check_complete(member, view)

    def _check_complete(self, member: Member, view: RoleView) -> None:
        assert member.broker is not None
        log = member.broker.context.ledger.log
        end = len(self.committed)
        if log.end_position < end:
            raise Violation(
                f"W5: {member.name} is the leader in term {view.term} with a log of "
                f"{log.end_position} bytes, but {end} are committed"
            )
        first = max(self._checked_positions.get(member, 0), log.first_position)
        if self._original_bytes(member, first, end - first) != self.committed[first:]:
            raise Violation(
                f"W5: {member.name} is the leader in term {view.term} but is missing committed "
                "entries"
            )

    def started(self, member: Member) -> None:
        """Record that a member has started, so that its whole log is checked again."""
        self._checked_positions[member] = 0
        self._durable.pop(member.name, None)
        self._outdated_positions.pop(member, None)

    def emptied(self, name: str) -> None:
        """Record that a member was wiped. Forget the terms that it sent, but not its votes."""
        self._terms.pop(name, None)
        self._highest_sent_terms.pop(name, None)
        self._furthest_positions.pop(name, None)
        self._abandoned_positions.pop(name, None)
        self._emptied[name] = None

    def group_replaced(self) -> None:
        """Record that a restore or a rescue has created a new group, whose terms may be lower."""
        self._is_replaced, self._committed_term, self.highest_term = True, 0, 0
        for table in (self._leaders, self._votes, self._terms, self._highest_sent_terms):
            table.clear()
        self._states.clear()
        self._lite_indexes.clear()
        self._corruptions.clear()
        self._abandoned_epoch = -1

    def check_applied(self, member: Member) -> None:
        """Check the entries that a member has just applied.

        **Raises** Violation if they violate an invariant.
        """
        broker = member.broker
        assert broker is not None
        checked_position = max(
            self._checked_positions[member], broker.context.ledger.first_position
        )
        position = broker.context.ledger.committed_position
        if position <= checked_position or position == self._outdated_positions.get(member):
            return
        content = self._original_bytes(member, checked_position, position - checked_position)
        expected = self.committed[checked_position : checked_position + len(content)]
        term = broker.context.ledger.parts.applier.applied_term
        differs = expected != content[: len(expected)]
        if (differs and epoch_of(term) < epoch_of(self.highest_term) and not self._is_replaced) or (
            expected != content and epoch_of(term) < epoch_of(self._committed_term)
        ):
            self._outdated_positions[member] = position
            if epoch_of(term) == self._abandoned_epoch and checked_position <= len(self._abandoned):
                self._abandoned[checked_position:position] = content
                self._record_position(self._abandoned_positions, member, position)
            if self._fork is not None and broker.context.ledger.view.role == "leader":
                self._fork.until_s = trio.current_time()
            return
        if self._starts_epoch(term):
            expected = self._start_epoch(broker.context.ledger, checked_position, content)
        elif differs:
            if not (self.is_async or self._is_replaced):
                raise Violation(
                    f"W4: {member.name} differs from other members in the committed bytes after "
                    f"position {checked_position}"
                )
            if term <= self._committed_term:
                return  # The member still has entries that the group has lost.
            same = _common_length(expected, content)
            self._lose_from(checked_position + same)
            expected = expected[:same]
        if len(expected) < len(content):
            if not self.is_async:
                self._check_majority(broker.context.ledger)
            self._check_time(member)
            self._is_replaced, self._committed_term = False, term
            self._applied_s.append((position, trio.current_time()))
        self.committed += content[len(expected) :]
        self._checked_positions[member] = position
        self._record_position(self._furthest_positions, member, position)

    def _starts_epoch(self, term: int) -> bool:
        return epoch_of(term) > epoch_of(self._committed_term) and not self._is_replaced

    def _start_epoch(self, ledger: Ledger, first: int, content: bytearray) -> bytearray:
        """Accept a promoted site's log, which has `content` at `first`. Return the known part."""
        fork, replaced = ledger.members.fork, (self.committed, self._furthest_positions)
        revives = fork is not None and epoch_of(fork.term) == self._abandoned_epoch
        log, positions = (self._abandoned, self._abandoned_positions) if revives else replaced
        known = log[first : first + len(content)]
        known = known[: _common_length(known, content)]
        end, voters = first + len(known), ledger.members.voters
        holders = [name for name in voters if positions.get(name, 0) > end]
        if 2 * len(holders) > len(voters) and not self.is_async:
            raise Violation(f"W32: the promotion lost entries that {holders} had")
        log, positions = log[:end], {name: min(at, end) for name, at in positions.items()}
        shared = _common_length(log[: len(self.committed)], self.committed) if revives else end
        now_s = trio.current_time()
        since_s = next((at_s for at, at_s in self._applied_s if at > shared), now_s)
        self.end_fork()
        self._abandoned, self._abandoned_positions = self.committed[:], self._furthest_positions
        self._abandoned_epoch, self._furthest_positions = epoch_of(self._committed_term), {}
        self._truncate(shared, since_s)
        self.committed, self._furthest_positions = log, positions
        self._fork = _Fork(position=end, since_s=since_s, until_s=now_s)
        self.lost_since_s[epoch_of(ledger.parts.applier.applied_term)] = since_s
        return known

    def end_fork(self) -> None:
        """Record what the latest promotion has lost, once the old site has stopped writing."""
        if (fork := self._fork) is not None:
            self._fork = None
            self.losses.append((fork.since_s, fork.until_s))
            self.on_loss(fork.since_s, fork.until_s, bytes(self.committed[fork.position :]))

    def _lose_from(self, position: int) -> None:
        """Accept that the committed entries from this position onwards are lost."""
        since_s = next(at_s for end, at_s in self._applied_s if end > position)
        is_explained = any(
            since_s - LATE_ACKNOWLEDGEMENT_S <= at_s <= since_s + ASYNC_LOSS_S
            for at_s in self.power_failures_s
        )
        if self.disks_are_reliable and not (is_explained or self._is_replaced):
            raise Violation(f"W4: the entries applied since {since_s:.3f} s were lost")
        self._truncate(position, since_s)
        self.losses.append((since_s, trio.current_time()))
        self.on_loss(since_s, trio.current_time(), b"")

    def _truncate(self, position: int, since_s: float) -> None:
        del self.committed[position:]
        self._applied_s = [(end, at_s) for end, at_s in self._applied_s if end <= position]
        self._applied_s.append((position, since_s))
        for member, checked in self._checked_positions.items():
            self._checked_positions[member] = min(checked, position)
        for name, furthest in self._furthest_positions.items():
            self._furthest_positions[name] = min(furthest, position)

    def _check_majority(self, ledger: Ledger) -> None:
        """Check that an entry is durable on a majority before any member applies it."""
        index = ledger.applied_index
        _position, raw = _entry(ledger.log, index)
        if ledger.members.changing or not raw:
            return
        holders = [
            name
            for name in ledger.members.voters
            if name in self._emptied  # A wiped member may have had the entry.
            or self.members[name].machine.disk.survives(
                str(self.members[name].config.data_dir), raw
            )
        ]
        if 2 * len(holders) <= len(ledger.members.voters):
            raise Violation(
                f"W10: {ledger.config.node} applied entry {index} before it was durable on a "
                f"majority (durable on {holders or 'no member'})"
            )

    def _check_time(self, member: Member) -> None:
        """Check that wrong clocks on a minority of members do not affect entry timestamps."""
        assert member.broker is not None
        context = member.broker.context
        for topic, queue_id in context.state.queues.all():
            expired = context.state.queues.gaps(topic, queue_id).count(
                context.state.deletions.first_offset(topic, queue_id),
                context.state.queues.min_offset(topic, queue_id),
            )
            if expired and not member.config.retention_bytes:
                raise Violation(f"W11: {expired} messages of {topic} expired on {member.name}")
        if not member.leads:
            return
        error_ms = context.now_ms() - EPOCH_NS // 1_000_000 - trio.current_time() * 1000
        # If the members' clocks disagree at startup, the members resume from the saved group time.
        behind_max_ms = 0 if context.clock.agreed else trio.current_time() * 1000
        if not -behind_max_ms - SKEW_MAX_MS <= error_ms <= SKEW_MAX_MS:
            raise Violation(
                f"W12: the time on the leader {member.name} is off by {error_ms:.0f} ms"
            )

    # ---- states

    def compare_queues(self, members: list[Member]) -> None:
        """Check that all members' consume queues match each other and the replicated state."""
        queues: dict[tuple[str, int], tuple[str, bytes]] = {}
        for member in members:
            broker = member.broker
            assert broker is not None
            for topic in broker.context.state.topics.names():
                for queue_id in broker.context.state.queues.queue_ids(topic):
                    first = broker.context.state.queues.min_offset(topic, queue_id)
                    end = broker.context.state.queues.next_offset(topic, queue_id)
                    gaps = broker.context.state.queues.gaps(topic, queue_id)
                    units = b"".join(
                        broker.context.queues.range(topic, queue_id, start, stop - start).data
                        for start, stop in gaps.remove_from([(first, end)])
                    )
                    name, expected = queues.setdefault((topic, queue_id), (member.name, units))
                    if expected != units or len(units) != gaps.count(first, end) * 20:
                        raise Violation(
                            f"W8: queue {queue_id} of {topic} differs between {member.name} and "
                            f"{name}: {len(units)} and {len(expected)} bytes for offsets {first} "
                            f"to {end}"
                        )

    def compare_state(self, member: Member) -> None:
        """Check that this member's state equals that of other members at the same applied index."""
        broker = member.broker
        if not member.alive or broker is None or broker.context.ledger.statistics() is None:
            return
        applier = broker.context.ledger.parts.applier
        index = applier.applied_index
        if not index:
            return
        check_lite_state(broker.context.state)
        at = AppliedPoint(index=index, term=applier.applied_term, position=applier.applied_position)
        state = 0
        for chunk in capture(broker.context.state, at).chunks():
            state = crc32(chunk, state)
        name, expected = self._states.setdefault((index, at.term), (member.name, state))
        if expected != state:
            raise Violation(f"W6: the states of {member.name} and {name} differ at entry {index}")
        checksum = lite_index_checksum(broker.context)
        other, expected = self._lite_indexes.setdefault((index, at.term), (member.name, checksum))
        if expected != checksum:
            raise Violation(
                f"W8: the lite topics of {member.name} and {other} differ at entry {index}"
            )
        if name != member.name:
            self.states_compared += 1


def _common_length(expected: bytearray, content: bytearray) -> int:
    return next((at for at, byte in enumerate(expected) if byte != content[at]), len(expected))


def _entry(log: Log, index: int) -> tuple[int, bytes]:
    """Return an entry's position and bytes, or no bytes if a fault has corrupted the log there."""
    try:
        entry = log.read(index, 1)[0]
    except Corrupt:
        return 0, b""
    return entry.position, bytes(entry.raw)

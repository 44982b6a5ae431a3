"""Passes events to the Raft core and performs its effects, synchronously on the event loop.

By the time `post` returns, the core has processed the event and all effects have been started. New
entries have been encoded and submitted to the log writer, messages have been passed to the sockets,
and committed entries have been applied. A proposal therefore reaches the disk and the followers
without a task switch. `docs/decisions/synchronous-driver.md` explains why the driver does not use a
mailbox.

Invariants:
- Events are processed one at a time. If an effect posts an event (for example, when a completion
  callback makes another proposal), that event is queued and processed in the same iteration.
- Messages are sent immediately. The writes of all queued events are then submitted together.
- The new entries from an event are encoded before they are sent in any message.
- A completion callback is never called from within the `propose` or `read_barrier` call that
  registered it.
- An exception in the core, an effect, the state machine or a callback stops the process. The
  iteration is aborted, the current call returns normally, and the driver's task raises FailStop.
  Later events are ignored.

See also: `dledger_py.raft` for the events and effects, `log_writer` and `outbox` for disk and
network I/O, `pending_proposals` for completion callbacks, and `site_gate` for standby sites.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, Never

import structlog
import trio
from attrs import define, field

from dledger_py.actors import ActorDown, Inbox, Ref
from dledger_py.ledger import errors
from dledger_py.ledger.config import LedgerConfig
from dledger_py.ledger.consensus.applier import Applier
from dledger_py.ledger.consensus.outbox import Outbox
from dledger_py.ledger.consensus.pending_proposals import PendingProposals, Waiter
from dledger_py.ledger.consensus.site_gate import SiteGate
from dledger_py.ledger.consensus.ticker import RaftTicker
from dledger_py.ledger.errors import as_fail_stop
from dledger_py.ledger.hooks import Hooks
from dledger_py.ledger.machine import Applied, RoleName, RoleView
from dledger_py.ledger.membership.members import Members
from dledger_py.ledger.peers.links import Links
from dledger_py.ledger.peers.peer_acceptor import GroupAcceptor
from dledger_py.ledger.peers.peer_frames import Hello, decode_message, encode_hello
from dledger_py.ledger.peers.peer_listener import PeerListener
from dledger_py.ledger.persistence.log_tail import LogTail
from dledger_py.ledger.persistence.log_writer import LogWriter, Trim, Write
from dledger_py.raft import types as raft
from dledger_py.raft.idleness import idle_ticks
from dledger_py.raft.membership import encode
from dledger_py.raft.raft import Raft
from dledger_py.raft.types import Persist
from dledger_py.storage import Log
from dledger_py.storage.formats import KIND_NOOP, EntryLike
from dledger_py.terms import first_term_of

log = structlog.get_logger()

_ROLE_NAMES: dict[raft.RoleName, RoleName] = {
    raft.RoleName.FOLLOWER: "follower",
    raft.RoleName.PRE_CANDIDATE: "candidate",
    raft.RoleName.CANDIDATE: "candidate",
    raft.RoleName.LEADER: "leader",
}


STEP_DOWN_TIMEOUT_S = 2.0
"""How long to wait for another member to become the leader. This usually takes milliseconds."""

_TICK = raft.Tick()

_VOTE_REQUESTS = frozenset((raft.PreVote, raft.RequestVote, raft.RequestVoteNow))

POSTPONED_ENTRIES_MAX: Final = 8
POSTPONED_TICKS_MAX: Final = 3
POSTPONED_APPEND_BYTES_MAX: Final = 16 << 10


class Driver:
    """Owns the Raft core and performs its effects.

    Events are processed in the caller's task. `run` only waits for shutdown or reports a failure.
    """

    _writer: LogWriter
    _applier: Applier
    _links: Links
    _acceptor: GroupAcceptor | PeerListener
    _entry_reader: Ref[raft.ReadEntries]
    _ticker: RaftTicker
    _outbox: Outbox
    site_gate: SiteGate

    def __init__(
        self,
        *,
        config: LedgerConfig,
        core: Raft,
        hard_state: raft.HardState,
        log: Log,
        tail: LogTail,
        pending_proposals: PendingProposals,
        members: Members,
        incarnation: int,
        hooks: Hooks,
    ) -> None:
        """Create a driver. `incarnation` distinguishes this run of the member from earlier runs."""
        self._config = config
        self._core = core
        self._node = config.node
        self._saved_term_and_vote = (hard_state.term, hard_state.vote)
        self._log = log
        self._tail = tail
        self._pending_proposals = pending_proposals
        pending_proposals.guard = self.guard
        self._members = members
        self._incarnation = incarnation
        self._unknown_directory = ("", 0)
        self._configuration = core.configuration
        self._user_electable = True
        self._electable = True
        self._on_role = hooks.role_changed
        self._on_members = hooks.members_changed
        self._standby_guard = hooks.standby_guard
        # A received append is queued with the encoding of its entries.
        self._events: deque[tuple[raft.Event, bytes]] = deque()
        self._processing = False
        self._failure: Exception | None = None
        self._stopped = trio.Event()
        self._stepped_down = trio.Event()
        self._committed = 0
        self.postponement = Postponement(hooks.is_state_awaited)
        self._written_at_tick = 0
        self._tail_first = 0
        self.view = RoleView(role="follower", term=hard_state.term, leader=None, ready=False)
        # The term and commit index of the first append that was received since startup.
        self._first_append: tuple[int, int] | None = None
        self._joining = True
        self._fallen_behind = trio.Event()
        self.joined = trio.Event()
        """An event that is set when this member has caught up after startup (see `current`)."""

    def connect(
        self,
        *,
        writer: LogWriter,
        applier: Applier,
        links: Links,
        acceptor: GroupAcceptor | PeerListener,
        entry_reader: Ref[raft.ReadEntries],
        ticker: RaftTicker,
    ) -> None:
        """Set the components that the driver uses. Call this before posting any event."""
        self._writer = writer
        self._applier = applier
        self._links = links
        self._acceptor = acceptor
        self._entry_reader = entry_reader
        self._ticker = ticker
        self._outbox = Outbox(links, self._log, self._tail)
        self.site_gate = SiteGate(
            self._core,
            self._members,
            applier,
            self._standby_guard,
            self._learn_term,
            self._needs_copy,
        )
        # The argument type is Any because each handler accepts a different type of effect.
        self._effect_handlers: dict[type[raft.Effect], Callable[[Any], None]] = {
            raft.Send: self._outbox.send,
            raft.Commit: self._commit,
            raft.Proposed: self._proposed,
            raft.Complete: self._complete,
            raft.RoleChanged: self._role_changed,
            raft.ReadEntries: self._read,
            raft.FellBehind: self._fell_behind,
        }
        self._update_standbys()

    async def run(self, inbox: Inbox[Never]) -> None:
        """Wait until the ledger is stopped.

        **Raises** FailStop if processing an event fails.
        """
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._stop_when_closed, inbox)
                inbox.ready()
                await self._stopped.wait()
                nursery.cancel_scope.cancel()
        finally:
            # A cancellation must not hide the failure, which decides how the ledger reopens.
            if self._failure is not None:
                message = f"the Raft driver failed: {self._failure!r}"
                raise as_fail_stop(self._failure, message) from self._failure

    async def _stop_when_closed(self, inbox: Inbox[Never]) -> None:
        await inbox.wait_closed()
        self._stopped.set()

    @property
    def current(self) -> bool:
        """Whether this member has caught up after startup.

        The member must have applied every entry that was already committed when it first heard from
        a leader. A new leader knows the true commit index only after it has committed an entry from
        its own term. This member must therefore also have applied an entry from the leader's term.
        """
        if self.view.role == "leader":
            return self.view.ready
        if self._first_append is None:
            return False
        term, commit = self._first_append
        return self._applier.applied_term >= term and self._applier.applied_index >= commit

    def _check_joined(self) -> None:
        if self.current:
            self._joining = False
            self.joined.set()

    # ---- events

    def post(self, event: raft.Event) -> None:
        """Process one event. This method never raises an exception."""
        self._events.append((event, b""))
        if not self._processing:
            self._process_events()

    def entries_read(self, event: raft.EntriesRead, data: bytes) -> None:
        """Process entries that were read from disk. `data` is their encoding."""
        self._outbox.encoded = event.entries, data
        self.post(event)

    def propose_all(self, proposals: Sequence[tuple[bytes, Callable[[Any], None]]]) -> None:
        """Propose each payload, and register the callback for its outcome."""
        pending, admitted = self._pending_proposals, []
        for payload, complete in proposals:
            if self._failure is not None:
                pending.refuse(complete, errors.NotLeader(None))
            elif (ticket := pending.admit(len(payload), complete, payload)) is not None:
                admitted.append(raft.Propose(ticket=ticket, payload=payload))
        if admitted:
            self._post_for_caller(raft.ProposeAll(proposals=tuple(admitted)))

    def read_barrier(self, complete: Callable[[Any], None]) -> None:
        if self._failure is not None:
            self._pending_proposals.refuse(complete, errors.NotLeader(None))
            return
        if self._config.lease_reads:
            self._ticker.check()
        ticket = self._pending_proposals.admit_barrier(complete)
        self._post_for_caller(raft.ReadBarrier(ticket=ticket))

    async def transfer_leadership(self, to: str) -> None:
        """Transfer leadership to the member `to`, and wait for it to become the leader.

        **Raises** LedgerError if the transfer is rejected or fails.
        """
        ticket, waiter = self._admit_waiter()
        self._post_for_caller(raft.TransferLeadership(ticket=ticket, to=raft.NodeId(to)))
        await waiter.wait()

    async def change_members(self, change: raft.Change) -> None:
        """Change the membership, and wait until the change is committed.

        **Raises** LedgerError if the change is rejected or its outcome is unknown.
        """
        ticket, waiter = self._admit_waiter()
        self._post_for_caller(raft.ChangeMembers(ticket=ticket, change=change))
        await waiter.wait()

    def _admit_waiter(self) -> tuple[int, Waiter]:
        if self._failure is not None:
            raise errors.NotLeader(None)
        waiter = Waiter()
        return self._pending_proposals.admit_barrier(waiter.complete), waiter

    @property
    def committed_configuration(self) -> tuple[int, bytes]:
        """The index and the encoding of the latest committed configuration."""
        index, configuration = self._core.log.committed_configuration(self._core.commit)
        return index, encode(configuration)

    def hello_to(self, peer: str) -> bytes:
        """Return the encoded hello, which is the first frame of a connection to `peer`."""
        return encode_hello(self.hello(peer))

    def hello(self, peer: str) -> Hello:
        """Return the hello that identifies this member to `peer`."""
        committed, term = self.committed_configuration, self._applier.applied_term
        if promotion := self._core.log.uncommitted_promotion(self._core.commit):
            index, configuration = promotion
            committed, term = (index, encode(configuration)), self._core.log.term_at(index)
        return self._members.hello_to(peer, self._incarnation, committed, term)

    def trim_before(self, index: int) -> None:
        """Delete the log files that contain only entries before `index`.

        These entries must have been applied and must be covered by a snapshot.
        """
        self._writer.trim(Trim(index, self.committed_configuration, self._trimmed))

    def _trimmed(self, first_index: int) -> None:
        self.post(raft.Trimmed(first_index=first_index))

    @property
    def alone(self) -> bool:
        """Whether all other members have been silent for at least an election timeout."""
        return self._core.timer.is_alone(self._core.now)

    def set_electable(self, electable: bool) -> None:
        """Set whether the application allows this member to be the leader."""
        self._user_electable = electable
        self._update_electability()

    def _update_electability(self) -> None:
        electable = self._user_electable and self._members.has_vote
        if electable != self._electable:
            self._electable = electable
            self.post(raft.ElectableChanged(electable=electable))

    def _post_for_caller(self, event: raft.Event) -> None:
        self._events.append((event, b""))
        if not self._processing:
            self._pending_proposals.deferring = True
            try:
                self._process_events()
            finally:
                self._pending_proposals.deferring = False

    def receive(self, sender: raft.NodeId, frames: Sequence[tuple[bytes, bytes]]) -> None:
        """Process frames that were received from `sender`.

        **Raises** PeerFrameError if a frame is malformed. The frames before it are still processed.
        """
        try:
            for header, body in frames:
                message = decode_message(header, body)
                if message.term >= self.site_gate.term_min:
                    if (screened := self.site_gate.screen(sender, message, body)) is None:
                        continue
                    message, body = screened
                if type(message) is raft.AppendEntries:
                    if self._first_append is None and message.term >= self._core.term:
                        self._first_append = (message.term, message.commit)
                    self.postponement.review(
                        sender == self.view.leader, len(body), message.commit - self._applier.target
                    )
                elif type(message) in _VOTE_REQUESTS and not self._members.has_vote:
                    continue
                self._events.append((raft.Received(sender=sender, message=message), body))
        finally:
            if not self._processing:
                self._process_events()
            if self._joining:
                self._check_joined()

    def receiving(self, sender: raft.NodeId) -> None:
        self.post(raft.Receiving(sender=sender))

    def _learn_term(self, term: int) -> None:
        self._events.append((raft.TermLearned(term=term), b""))

    def _needs_copy(self) -> None:
        self._fallen_behind.set()

    async def wait_fallen_behind(self) -> None:
        """Wait until a leader shows that this new, standby or fenced member needs a copy."""
        self._fallen_behind = trio.Event()
        self._core.fell_behind_term = 0  # Otherwise the core reports it only once per term.
        await self._fallen_behind.wait()

    def found(self, hello: Hello) -> None:
        """Record the metadata of a peer that has just connected, and connect back to that peer."""
        self._members.record_hello(hello)
        if (term := first_term_of(self._members.reported_epoch)) > self._core.term:
            self.post(raft.TermLearned(term=term))
        self._links.set_members(self._members.others())
        if hello.address:
            self._links.add_non_member(hello.sender, hello.address)
        link = self._links.by_peer.get(hello.sender)
        if link is not None:
            link.dial_now()
        self._update_electability()
        self._on_members()

    def on_unknown_directory(self, hello: Hello) -> None:
        """Handle a peer whose data directory id differs from the id in the local log.

        The local configuration may be out of date. If no leader is known, close the incoming
        connections. The other members then reconnect and send the latest configuration in their
        hellos. This happens only once for each unknown id.
        """
        unknown_peer = (hello.sender, hello.directory_id)
        if self._core.leader is None and unknown_peer != self._unknown_directory:
            self._unknown_directory = unknown_peer
            for member in self._members.others():
                self._acceptor.close_connection(self._config.group, member)

    def lost(self, peer: str) -> None:
        """Handle a broken connection to or from `peer`."""
        if self._links.remove_non_member(peer):  # Only its next hello can restore the link.
            self._acceptor.close_connection(self._config.group, peer)
        self.post(raft.PeerUnreachable(peer=raft.NodeId(peer)))

    def tick(self) -> None:
        if not self._core.now % POSTPONED_TICKS_MAX:
            self.postponement.end()
        self.post(_TICK)

    def idle_ticks(self) -> int:
        """Return the number of ticks that may be deferred. A busy log would end every sleep."""
        is_busy = self._core.now - self._written_at_tick <= POSTPONED_TICKS_MAX
        return 0 if is_busy or self.postponement.is_active else idle_ticks(self._core)

    def clock_stalled(self) -> None:
        """Notify the core that a tick is late."""
        self.post(raft.ClockStalled())

    def persisted(self, write: int) -> None:
        self._events.append((raft.Persisted(write=write), b""))
        if not self._processing:
            self._process_events()

    def apply_postponed(self) -> None:
        self.postponement.end()
        self.end_slice()

    def end_slice(self) -> None:
        """Run the end-of-iteration work after the applier has applied a slice of its backlog."""
        if not self._processing:
            self._process_events()

    def guard(self, run_callbacks: Callable[[], None]) -> None:
        """Run completion callbacks outside an iteration, and treat any exception as fatal."""
        try:
            run_callbacks()
        except Exception as error:
            self.fail(error)

    def fail(self, error: Exception) -> None:
        """Stop processing events. The driver's task then reports `error` to the supervisor."""
        if self._failure is None:
            self._failure = error
            self._events.clear()
            self._stopped.set()

    def _process_events(self) -> None:
        events = self._events
        if self._failure is not None:
            events.clear()
            return
        core = self._core
        self._processing = True
        try:
            if self._ticker.deferred:
                events.extendleft([(_TICK, b"")] * self._ticker.take_deferred())
            while True:
                writes = []
                while events:
                    event, body = events.popleft()
                    for effect in core.step(event):
                        if type(effect) is Persist:
                            writes.append(self._prepare_write(effect, body))
                        else:
                            self._effect_handlers[effect.__class__](effect)
                # The messages have been sent, so the followers write in parallel with this member.
                # This order also keeps the writer thread from competing for the GIL during sends.
                if writes:
                    if core.configuration is not self._configuration:
                        self._use_configuration()
                    self._writer.submit(writes)
                    # Entries are applied last, so that a follower acknowledges new entries before
                    # it spends time applying older ones.
                    if events:
                        continue
                if self._committed > self._applier.target and not self.postponement.is_active:
                    self._applier.advance(self._committed)
                    if core.log.tail_first > self._tail_first:
                        self._trim_tail()
                if self._pending_proposals.changed:
                    self._pending_proposals.end_iteration()
                if not events:
                    break
            if self._ticker.deferred:
                self._ticker.wake_unless_idle()
        except Exception as error:
            self.fail(error)
        finally:
            self._processing = False

    def _trim_tail(self) -> None:
        """Drop the cached entries that neither the core nor the applier needs."""
        self._tail_first = min(self._core.log.tail_first, self._applier.applied_index + 1)
        self._tail.trim_before(self._tail_first)

    def _use_configuration(self) -> None:
        """Update the members and their connections after the configuration has changed."""
        self._configuration = self._core.configuration
        index = self._core.log.configuration_index
        for added_member in self._members.use(self._configuration, index):
            self._acceptor.close_connection(self._config.group, added_member)
        self._links.set_members(self._members.others())
        self._update_electability()
        self._update_standbys()
        self.site_gate.members_changed()
        self._on_members()

    def _update_standbys(self) -> None:
        if self._members.standbys != self._core.standbys:
            self._events.append((raft.StandbysChanged(standbys=self._members.standbys), b""))

    async def step_down(self) -> None:
        """Step down as leader, and wait up to `STEP_DOWN_TIMEOUT_S` for the role to change."""
        stepped_down = self._stepped_down = trio.Event()
        self.post(raft.ElectableChanged(electable=False))
        if self.view.role == "leader":
            with trio.move_on_after(STEP_DOWN_TIMEOUT_S):
                await stepped_down.wait()

    # ---- effects

    def _prepare_write(self, effect: Persist, body: bytes) -> Write:
        """Add the effect's entries to the log. `body` contains them if they are from the leader."""
        hard_state = truncation = batch = None
        has_configuration = False
        self._written_at_tick = self._core.now
        if entries := effect.entries:
            if entries[0].index <= self._log.last_index:
                truncation = self._log.truncate(entries[0].index)
                self._tail.truncate(entries[0].index)
                self._tail_first = 0
            if body:  # The leader's entries are written exactly as they were received.
                batch = self._log.accept_verified(entries, body)
            else:
                batch = self._log.encode(entries)
                self._outbox.encoded = entries, batch.data
            self._tail.extend(entries, batch)
            has_configuration = self._core.log.configuration_index >= entries[0].index
        if (effect.term, effect.vote) != self._saved_term_and_vote:
            self._saved_term_and_vote = (effect.term, effect.vote)
            hard_state = (effect.term, effect.vote, self._applier.target)
        return Write(effect.write, hard_state, truncation, batch, has_configuration)

    def _commit(self, effect: raft.Commit) -> None:
        self._committed = effect.up_to

    def _proposed(self, effect: raft.Proposed) -> None:
        self._pending_proposals.proposed(effect.ticket, effect.index, effect.term)

    def _complete(self, effect: raft.Complete) -> None:
        _pass_outcome(self._pending_proposals, effect, self._applier.applied_index)

    def _role_changed(self, effect: raft.RoleChanged) -> None:
        self.postponement.end()
        role = _ROLE_NAMES[effect.role]
        still_leader = role == "leader" == self.view.role and effect.term == self.view.term
        ready = still_leader and self.view.ready
        self._update_view(RoleView(role=role, term=effect.term, leader=effect.leader, ready=ready))

    def _read(self, effect: raft.ReadEntries) -> None:
        try:
            self._entry_reader.tell_nowait(effect)
        except trio.WouldBlock, ActorDown:
            # The reader is stopping, or its mailbox is full, so report an empty result. The core
            # retries the read at a later heartbeat.
            self.post(raft.EntriesRead(peer=effect.peer, first=effect.first, entries=()))

    def _fell_behind(self, effect: raft.FellBehind) -> None:
        error = _report_fell_behind(self._node, self._log.last_index, effect)
        members = self._members
        keeps_running = self._core.is_fenced or (members.is_standby and not effect.diverged)
        if members.is_newcomer or (keeps_running and members.is_recorded):
            self._needs_copy()
        else:
            self.fail(error)

    # ---- callbacks from the applier

    def applied(self, entry: EntryLike, applied: Applied | None) -> None:
        """Complete the proposal for an entry that has been applied.

        A new leader becomes ready when the no-op entry of its term is applied.
        """
        if self._joining:
            self._check_joined()
        pending, term = self._pending_proposals, entry.term
        if applied is not None:
            if applied.effects:
                pending.changed = True
            pending.applied(entry.index, term, applied.reply)
            return
        pending.changed = True  # The applied index has changed.
        pending.applied(entry.index, term, None)
        view = self.view
        if entry.kind == KIND_NOOP and view.role == "leader" and view.term == term:
            self._update_view(RoleView(role="leader", term=term, leader=self._node, ready=True))

    def _update_view(self, view: RoleView) -> None:
        previous_view = self.view
        if view == previous_view:
            return
        self.view = view
        if previous_view.role == "leader" != view.role:
            self._stepped_down.set()
        if view.ready:
            self.joined.set()
        log.info(
            "raft.role_changed",
            node=self._node,
            role=view.role,
            term=view.term,
            leader=view.leader,
            ready=view.ready,
        )
        self._on_role(view)
        self._on_members()


def _pass_outcome(pending: PendingProposals, effect: raft.Complete, applied_index: int) -> None:
    """Pass the outcome of a request to its caller, as one of the ledger's results or errors."""
    match effect.outcome:
        case raft.ReadReady(index=index):
            pending.confirmed(effect.ticket, index, applied_index)
        case raft.NotLeader(leader=leader):
            pending.lost(effect.ticket, errors.NotLeader(leader))
        case raft.Busy():
            pending.lost(
                effect.ticket,
                errors.Busy("too many proposals are waiting to be committed; try again later"),
            )
        case raft.Transferring(to=to):
            pending.lost(effect.ticket, errors.NotLeader(to))
        case raft.Transferred():
            pending.confirmed(effect.ticket, 0, applied_index)
        case raft.TransferFailed(reason=reason):
            pending.lost(effect.ticket, errors.TransferFailed(reason))
        case raft.MembersChanged(index=index):
            pending.confirmed(effect.ticket, index, applied_index)
        case raft.ChangeRefused(reason=reason, passing=passing):
            refusal = errors.ChangeRefused(reason, passing=passing)
            pending.lost(effect.ticket, refusal)
        case raft.Lost(index=index, term=term):
            message = (
                f"leadership was lost after entry {index} was appended in term {term}; the "
                "entry may or may not be committed"
            )
            pending.lost(effect.ticket, errors.Indefinite(message))


def _report_fell_behind(node: str, last_index: int, effect: raft.FellBehind) -> errors.FellBehind:
    """Log that a member needs a copy of the log, and return the error with which it may stop."""
    index = effect.first_index
    if effect.diverged:
        log.warning("raft.diverged", node=node, leader=effect.leader, index=index)
        reason = f"the other members have lost entry {index}, which {node} has committed"
        return errors.FellBehind(f"{reason}, so {node} must copy their log")
    log.warning(
        "raft.fell_behind",
        node=node,
        leader=effect.leader,
        last_index=last_index,
        leader_first_index=index,
    )
    return errors.FellBehind(
        f"the log of {node} ends at entry {last_index}, but the leader's log starts at entry "
        f"{index}, so {node} must copy the log from another member"
    )


@define(eq=False)
class Postponement:
    """Whether a follower is holding back committed entries.

    While a follower receives small appends and no request waits for its state, it applies the
    entries in groups, which halves their cost. The driver also ends a group after
    `POSTPONED_TICKS_MAX` ticks, when the role changes, and before the state is read.
    """

    _is_state_awaited: Callable[[], bool]
    is_active: bool = field(default=False, init=False)

    def review(self, is_from_leader: bool, append_bytes: int, unapplied_entries: int) -> None:
        """Start, continue or end the postponement, because an append has arrived."""
        self.is_active = (
            is_from_leader
            and 0 < append_bytes <= POSTPONED_APPEND_BYTES_MAX
            and unapplied_entries < POSTPONED_ENTRIES_MAX
            and not self._is_state_awaited()
        )

    def end(self) -> None:
        self.is_active = False

"""The replicated log as the rest of the program uses it.

    ledger = Ledger(config, machine, perform=dispatch)
    ledger.propose(payload, complete)       # never blocks; `complete` is called once, later
    reply = await ledger.commit(payload)    # the same, awaited
    await ledger.read_barrier()             # the machine shows all that was acknowledged before

Run a `Ledger` under a supervisor without restarts (its machine cannot apply a log twice), or with
`open_ledger`. It opens the data directory, applies what is committed behind the newest snapshot,
and runs the tasks in `assembly`. What endangers a guarantee ends in FailStop; failed connections
are retried.

See also: what callers are told, and when (`pending_proposals`), consensus (`dledger_py.raft`).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager
from typing import Any, Never

import structlog
import trio
from attrs import evolve, frozen

from dledger_py.actors import FailStop, Inbox, RestartsExhausted, Supervisor, TreeNode
from dledger_py.ledger.assembly import Parts, assemble, essential
from dledger_py.ledger.config import LedgerConfig, split_address
from dledger_py.ledger.details import Details, encode
from dledger_py.ledger.errors import (
    ChangeRefused,
    FellBehind,
    LedgerError,
    MemberRejected,
    NotLeader,
    Reopen,
    TooLarge,
)
from dledger_py.ledger.fetch_client import dial_channel
from dledger_py.ledger.frame_stream import FrameStream
from dledger_py.ledger.log_opener import LogOpener
from dledger_py.ledger.log_writer import WriterStatistics
from dledger_py.ledger.machine import Applied, Committed, Machine, RoleView
from dledger_py.ledger.members import Members
from dledger_py.ledger.peer_acceptor import PeerAcceptor
from dledger_py.ledger.peer_frames import Hello
from dledger_py.ledger.peer_link import LinkStatistics
from dledger_py.ledger.peer_listener import RequestServer, open_listener
from dledger_py.ledger.pending_proposals import PendingProposals, Waiter
from dledger_py.ledger.snapshotter import restore_machine
from dledger_py.raft import types as raft
from dledger_py.raft.statistics import RaftStatistics
from dledger_py.runtime.histogram import Distribution, Histogram
from dledger_py.runtime.host import Host, RealHost, Socket
from dledger_py.storage import (
    FileSystem,
    Log,
    LogStatistics,
    RealFiles,
    Recovered,
    forget_summaries,
    note_refusal,
    want_installation,
)

log = structlog.get_logger()

CHANGE_WAIT_S = 5.0
"""How long a change of members waits for another one to end: the time of a few elections."""

CHANGE_PAUSE_S = 0.05
"""Pause between two attempts."""

SILENT_HEARTBEATS = 3
"""A member counts as silent after this many heartbeats without an answer. Fewer could be a stall of
this process or its machine."""


@frozen(kw_only=True)
class LedgerStatistics:
    """A snapshot for metrics and operators."""

    view: RoleView
    applied_index: int
    applied_position: int
    committed_index: int
    snapshot_index: int
    """Of the newest snapshot; 0 if there is none."""
    proposals_waiting: int
    proposals_waiting_bytes: int
    tail_entries: int
    tail_bytes: int
    loop_stalls: int
    loop_delays_s: Distribution = Histogram().statistics()
    snapshots_taken: int = 0
    raft: RaftStatistics
    log: LogStatistics
    writer: WriterStatistics
    links: tuple[LinkStatistics, ...]


class Ledger:
    """One member of one replicated log, and the machine it drives."""

    def __init__(
        self,
        config: LedgerConfig,
        machine: Machine,
        *,
        perform: Callable[[Committed, Applied], None] | None = None,
        files: FileSystem | None = None,
        listener: Socket | None = None,
        host: Host | None = None,
        reception: PeerAcceptor | None = None,
    ) -> None:
        """`perform` gets each command that had effects, on every member, in log order, before its
        proposer is answered. `listener` is a listening socket to use instead of opening one; the
        ledger closes it. With a `reception`, the acceptor that members of several groups share, the
        ledger has no listener. Tests and simulations pass other `files` and another `host`.
        **Raises** ValueError if the acceptor knows the group already."""
        self.config = config
        self._machine = machine
        self._perform = perform
        self._files = files or RealFiles()
        self._listener = listener
        self._host = host or RealHost()
        self._peer_acceptor = reception
        if reception is not None:
            reception.expect(config.group)
        self._role_callbacks: list[Callable[[RoleView], None]] = []
        self._channels: dict[str, RequestServer] = {}
        self._pending_proposals = PendingProposals(config.uncommitted_max_bytes)
        self._parts: Parts | None = None
        self._ran = False
        self._opened = trio.Event()

    # ---- writing and reading

    def propose(self, payload: bytes, settle: Callable[[Any], None]) -> None:
        """Append `payload` to the group's log. Event loop only; never blocks.

        `settle` is called once, after this call has returned, with the machine's reply, or with
        `NotLeader`, `Busy` or `TooLarge` (definite: it did not happen), or with `Indefinite`.
        **Durability**: with a reply, the entry is committed; under flush "sync" it is on the disks
        of a majority.
        """
        size, largest = len(payload), self.config.payload_max_bytes
        if size > largest:
            self._pending_proposals.refuse(settle, TooLarge(size, largest))
        elif self._parts is None:
            self._pending_proposals.refuse(settle, NotLeader(None))
        else:
            self._parts.driver.propose(payload, settle)

    async def commit(self, payload: bytes) -> Any:
        """Propose, and wait for the reply. **Raises** the LedgerError that `propose` completes
        with.

        Cancelling it only ends the wait: the entry may still be committed.
        """
        waiter = Waiter()
        self.propose(payload, waiter.complete)
        return await waiter.wait()

    def read_barrier_nowait(self, settle: Callable[[LedgerError | None], None]) -> None:
        """Call `settle` once the machine here shows every write acknowledged before this call.

        `settle` gets None, or `NotLeader`: only a leader can tell. It is called after this call has
        returned.
        """
        if self._parts is None:
            self._pending_proposals.refuse(settle, NotLeader(None))
            return
        self._parts.driver.read_barrier(settle)

    async def read_barrier(self) -> None:
        """Wait until the machine here shows every write acknowledged before this call. **Raises**
        NotLeader."""
        waiter = Waiter()
        self.read_barrier_nowait(waiter.complete)
        await waiter.wait()

    async def transfer_leadership(self, to: str) -> None:
        """Hand leadership to another member, and wait until it leads.

        Proposals are refused meanwhile, for at most an election timeout. **Raises** NotLeader if
        another member leads, TransferFailed if `to` did not take over; then this member may still
        lead.
        """
        if self._parts is None:
            raise NotLeader(None)
        await self._parts.driver.transfer_leadership(to)

    def best_successor(self, among: Collection[str] | None = None) -> str | None:
        """The member that could lead soonest: this leader has heard from it lately, and its log is
        the closest. None if this member does not lead, or hears from no voter. `among` restricts
        the choice to these members."""
        statistics = self.statistics()
        if statistics is None:
            return None
        heard = [name for name in self._heard_lately() if among is None or name in among]
        alive = [
            p for p in statistics.raft.peers if p.peer in heard and p.peer in self.members.voters
        ]
        return max(alive, key=lambda peer: peer.match).peer if alive else None

    async def add_member(self, name: str, address: str, *, stays_learner: bool = False) -> None:
        """Add a new member, with an empty data directory, to the group, and wait until that is
        committed.

        It gets the log as a learner, and becomes a voter once it has caught up, unless it is to
        stay a learner. `address` is where it listens for its peers. **Raises** NotLeader,
        ChangeRefused, Indefinite (look at `members`), ValueError for an invalid address.
        """
        split_address(address, of=name)
        details = Details(address=address, stays_learner=stays_learner)
        me = raft.NodeId(self.config.node)
        if self.members.is_alone_and_unknown:
            # Once any directory id is in the log, a member without one has no vote: this one comes
            # first.
            await self._change(raft.Describe(details=((me, encode(self.members.own)),)))
        await self._change(raft.AddLearner(node=raft.NodeId(name), details=encode(details)))

    async def remove_member(self, name: str, *, only_silent: bool = False) -> None:
        """Remove a member from the group, and wait until that is committed.

        A leader that removes itself hands over leadership first. With `only_silent` the change is
        refused if the member follows or leads. **Raises** as `add_member`, and ChangeRefused if the
        rest would have no majority that can be reached, or if the member is not silent.
        """
        if self._parts is None:
            raise NotLeader(None)
        # In ticks, not by the clock: a stall of this process is no silence of the member.
        config, ticker, writer = self.config, self._parts.ticker, self._parts.writer
        silent_ticks = SILENT_HEARTBEATS * config.heartbeat_ms // config.tick_ms
        refused_at = ticker.ticks
        deadline = ticker.ticks + config.election_timeout_ms // config.tick_ms + 2
        while True:
            if writer.ended:
                raise NotLeader(None)
            if reason := self._needs(name) or (self._hears(name) if only_silent else None):
                refused_at = ticker.ticks
                if refused_at >= deadline:  # a dead member would be silent by now
                    raise ChangeRefused(reason)
            elif not only_silent or ticker.ticks - refused_at >= silent_ticks:
                break
            await trio.sleep(CHANGE_PAUSE_S)  # a new leader has not heard from all members yet
        await self._change(raft.Remove(node=raft.NodeId(name)))

    async def _change(self, change: raft.Change) -> None:
        """Make one change at a time: wait up to `CHANGE_WAIT_S` for the one under way."""
        deadline = trio.current_time() + CHANGE_WAIT_S
        while True:
            if self._parts is None:
                raise NotLeader(None)
            try:
                await self._parts.driver.change_members(change)
                return
            except ChangeRefused as error:
                if not error.passing or trio.current_time() >= deadline:
                    raise
            await trio.sleep(CHANGE_PAUSE_S)

    def _needs(self, name: str) -> str | None:
        """Why the group could not go on without this member; None if it can."""
        statistics = self.statistics()
        if statistics is None or not statistics.raft.peers:
            return None
        rest = [each for each in self.members.voters if each != name]
        alive = [each for each in rest if each == self.config.node or each in self._heard_lately()]
        if 2 * len(alive) > len(rest) or name not in self.members.voters:
            return None
        gone = ", ".join(each for each in rest if each not in alive)
        return f"without {name} there would be no majority: {gone} cannot be reached"

    def _hears(self, name: str) -> str | None:
        """Why this member still has its data directory; None if it may have lost it."""
        leads = name == self.config.node
        if not leads and name not in self._heard_lately():
            return None
        does = "leads" if leads else "follows"
        return f"{name} {does}, so its data folder is there (replaceMember --force replaces it)"

    def _heard_lately(self) -> tuple[str, ...]:
        """The members that have told this leader lately that they follow it. A new leader counts
        all members as heard from, so that it leads for an election timeout at least; that is not
        enough here."""
        statistics = self.statistics()
        if statistics is None:
            return ()
        timeout_ticks = self.config.election_timeout_ms // self.config.tick_ms
        peers = statistics.raft.peers
        return tuple(
            each.peer for each in peers if each.match and each.ticks_since_contact < timeout_ticks
        )

    def trim(self, index: int) -> None:
        """The machine needs no entry up to `index` any more: trim them. Event loop only.

        Call it when an entry is applied, on every member, so that all trim the same. Each member
        removes whole files, once a snapshot of what is being applied at the moment is on its disk.
        """
        snapshotter = self.parts.snapshotter
        assert snapshotter is not None, "a machine without snapshots needs all entries"
        snapshotter.trim(index)

    def furthest_behind(self) -> tuple[str, int]:
        """The follower with the shortest log, and its last entry; this member itself if it follows
        or is alone."""
        core = self.parts.core.statistics()
        matches = [(peer.match, peer.peer) for peer in core.peers]
        index, name = min(matches, default=(core.last_index, core.node))
        return name, index

    # ---- further channels between members

    def serve_channel(
        self, channel: str, serve: Callable[[Hello, FrameStream], Awaitable[None]]
    ) -> None:
        """Have `serve` handle each connection that another member opens to this channel of the
        peer port. It may raise FrameError or OSError to close the connection."""
        self._channels[channel] = RequestServer(serve)

    async def dial_channel(self, peer: str, channel: str) -> FrameStream:
        """Connect to a channel of another member. The caller closes the stream. **Raises**
        FetchFailed."""
        hello = evolve(self.parts.driver.hello(peer), channel=channel)
        addresses = [split_address(address, of=peer) for address in self.members.addresses_of(peer)]
        return await dial_channel(hello, addresses, self._host, self.parts.links.credentials)

    def is_connected_to(self, peer: str) -> bool:
        """Whether the Raft connection to this member is open."""
        link = self.parts.links.get(peer)
        return link is not None and link.statistics().connected

    # ---- what others watch

    @property
    def view(self) -> RoleView:
        """This member's role."""
        if self._parts is None:
            return RoleView(role="follower", term=0, leader=None, ready=False)
        return self._parts.driver.view

    @property
    def members(self) -> Members:
        """The members of the group, as far as this member knows. Once the ledger is open."""
        return self.parts.members

    @property
    def has_pending_proposals(self) -> bool:
        """Whether a proposal of this member has no outcome yet."""
        return bool(self._pending_proposals.waiting)

    @property
    def current(self) -> bool:
        """Whether the machine here can be read.

        False from the start until this member has applied what its leader said was committed when
        it first spoke, or leads and is ready: until then its state may be older than anything a
        caller has seen. It stays true afterwards, though a follower may lag by a moment.
        """
        return self._parts is not None and self._parts.driver.current

    @property
    def alone(self) -> bool:
        """Whether no other member was heard from for an election timeout: this member is cut off or
        the others are down, and no leader is to be expected."""
        return self._parts is not None and self._parts.driver.alone

    def set_electable(self, electable: bool) -> None:
        """Allow or forbid this member to lead. One that must not lead steps down and does not stand
        for election; it goes on voting and replicating.

        For reasons that only its user knows, such as a disk that is nearly full.
        """
        if self._parts is not None:
            self._parts.driver.set_electable(electable)

    async def wait_current(self) -> None:
        """Wait until `current` is true. This never ends while the group has no majority."""
        await self._opened.wait()
        await self.parts.driver.joined.wait()

    def on_role_change(self, callback: Callable[[RoleView], None]) -> None:
        """Have `callback` called with every new view. It must not block, and may propose."""
        self._role_callbacks.append(callback)

    def after_turn(self, callback: Callable[[], None]) -> None:
        """Have `callback` called once after each event-loop iteration with answers or effects."""
        self._pending_proposals.on_iteration_end(callback)

    async def wait_replayed(self) -> None:
        """Wait until everything known as committed when the data directory was opened is
        applied."""
        await self._opened.wait()
        await self.parts.applier.replayed.wait()

    @property
    def log(self) -> Log:
        """The log, for reading bodies by position: `ledger.log.read_bytes(…)`. Once it is open."""
        return self.parts.log

    @property
    def first_position(self) -> int:
        """The log position of the first byte kept."""
        return self._parts.log.first_position if self._parts is not None else 0

    @property
    def committed_position(self) -> int:
        """The log position behind the last entry applied here."""
        return self._parts.applier.applied_position if self._parts is not None else 0

    @property
    def applied_index(self) -> int:
        return self._parts.applier.applied_index if self._parts is not None else 0

    @property
    def peer_address(self) -> tuple[str, int]:
        """Where this member listens for its peers. Once it is open."""
        host, port = self.parts.listener.getsockname()[:2]
        return host, port

    @property
    def parts(self) -> Parts:
        """What a running ledger is made of. For tests and metrics, not for users."""
        assert self._parts is not None, "the ledger is not open yet"
        return self._parts

    def statistics(self) -> LedgerStatistics | None:
        """A snapshot; None while the data directory is being opened."""
        parts = self._parts
        if parts is None:
            return None
        return LedgerStatistics(
            view=parts.driver.view,
            applied_index=parts.applier.applied_index,
            applied_position=parts.applier.applied_position,
            committed_index=parts.applier.target,
            snapshot_index=parts.snapshots.newest_index if parts.snapshots is not None else 0,
            proposals_waiting=self._pending_proposals.waiting,
            proposals_waiting_bytes=self._pending_proposals.waiting_bytes,
            tail_entries=len(parts.tail),
            tail_bytes=parts.tail.size_bytes,
            loop_stalls=parts.ticker.stalls,
            loop_delays_s=parts.ticker.delays_s.statistics(),
            snapshots_taken=parts.snapshotter.taken if parts.snapshotter is not None else 0,
            raft=parts.core.statistics(),
            log=parts.log.statistics(),
            writer=parts.writer.statistics(),
            links=tuple(link.statistics() for link in parts.links.all()),
        )

    def tree(self) -> TreeNode:
        """The ledger's tasks and their state."""
        return self.parts.supervisor.tree()

    # ---- running

    async def run(self, inbox: Inbox[Never]) -> None:
        """Open the data directory, then take part until a stop is requested. **Raises**
        FailStop."""
        config = self.config
        assert not self._ran, "a machine that has applied a log cannot apply it again"
        self._ran = True
        recovered = await self._open(inbox)
        if recovered is None:
            return
        listener = self._listener
        try:
            if self._peer_acceptor is None:
                listener = listener or self._listen()
            else:
                listener = self._peer_acceptor.listener
            memory = await restore_machine(
                config, self._files, self._machine, recovered.log, self._host
            )
            self._parts = parts = assemble(
                config,
                self._machine,
                recovered,
                listener,
                memory,
                perform=self._perform,
                pending_proposals=self._pending_proposals,
                on_role=self._tell_role,
                peer_acceptor=self._peer_acceptor,
                channels=self._channels,
                host=self._host,
            )
            self._opened.set()
            await parts.supervisor.run(inbox)
        except RestartsExhausted as error:
            raise FailStop(f"{self.config.node} cannot reach its peers: {error}") from error
        except FellBehind:
            # Raft has ended, and the data directory is still locked by this ledger.
            await self._host.run_in_thread(want_installation, self._files, config.data_dir)
            raise
        except MemberRejected as error:
            if error.lasting:
                message = str(error)
                await self._host.run_in_thread(note_refusal, self._files, config.data_dir, message)
            raise
        except Reopen:
            await self._host.run_in_thread(forget_summaries, self._files, config.data_dir)
            raise
        finally:
            self._pending_proposals.abandon()
            if listener is not None and self._peer_acceptor is None:
                listener.close()
            if self._parts is None or self._parts.writer.ended:
                # Otherwise the disk hangs, and closing would hang too.
                with trio.CancelScope(shield=True):
                    await self._host.run_in_thread(recovered.close)

    async def _open(self, inbox: Inbox[Never]) -> Recovered | None:
        """The open data directory; None if a stop was requested before that."""
        recovered: Recovered | None = None
        opening = LogOpener(
            config=self.config, files=self._files, host=self._host, on_delay=self._refuse_peers
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_cancel_when_closed, inbox, nursery.cancel_scope)
            recovered = await opening.open()
            nursery.cancel_scope.cancel()
        return recovered

    def _refuse_peers(self) -> None:
        """Let the other groups' peers connect meanwhile; this group's peers dial again."""
        if self._peer_acceptor is not None:
            self._peer_acceptor.open(self.config.group, _not_yet)

    def _listen(self) -> Socket:
        config = self.config
        address = config.listen or config.peers[config.node]
        try:
            return open_listener(*split_address(address, of=config.node), self._host)
        except OSError as error:
            raise FailStop(
                f"{config.node} cannot listen for its peers at {address}: {error}"
            ) from error

    def _tell_role(self, view: RoleView) -> None:
        for callback in self._role_callbacks:
            callback(view)


async def _cancel_when_closed(inbox: Inbox[Never], scope: trio.CancelScope) -> None:
    await inbox.wait_closed()
    scope.cancel()


def _not_yet(hello: Hello) -> str:
    return f"{hello.sender!r} comes too early: the log is being opened"


@asynccontextmanager
async def open_ledger(
    config: LedgerConfig,
    machine: Machine,
    *,
    perform: Callable[[Committed, Applied], None] | None = None,
    files: FileSystem | None = None,
    listener: Socket | None = None,
) -> AsyncIterator[Ledger]:
    """Run a ledger for the time of an `async with` block, which begins once its tasks are up.

    **Raises** FailStop, inside an exception group if the block was running.
    """
    ledger = Ledger(config, machine, perform=perform, files=files, listener=listener)
    supervisor = Supervisor(f"around {config.node}", (essential("ledger", ledger),))
    async with trio.open_nursery() as nursery:
        await nursery.start(supervisor.serve)
        yield ledger
        nursery.cancel_scope.cancel()

"""The `Ledger` class, which is the public interface of the replicated log.

    ledger = Ledger(config, machine, perform=dispatch)
    ledger.propose(payload, on_complete=callback)  # Returns immediately.
    reply = await ledger.commit(payload)           # Proposes and waits for the reply.
    await ledger.read_barrier()                    # Waits until reads are up to date.

Run a `Ledger` with `open_ledger` or under a supervisor. The supervisor must not restart the ledger,
because a state machine cannot apply the same log twice. The ledger opens the data directory,
replays the committed entries after the latest snapshot, and runs the tasks in `assembly`. It
retries failed connections, and raises FailStop for any error that could violate a guarantee.

The members that are marked `:meta private:` are the broker's hooks. They are not part of the public
API, and the reference omits them.

See also: `pending_proposals` for when callbacks are called, and `dledger_py.raft` for the consensus
algorithm.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import asynccontextmanager
from operator import itemgetter
from typing import Any, Never

import structlog
import trio
from attrs import evolve

from dledger_py.actors import FailStop, Inbox, RestartsExhausted, Supervisor, TreeNode
from dledger_py.ledger.assembly import Parts, assemble, essential
from dledger_py.ledger.config import LedgerConfig, split_address
from dledger_py.ledger.consensus.pending_proposals import PendingProposals, Waiter
from dledger_py.ledger.errors import (
    ChangeRefused,
    FellBehind,
    LedgerError,
    MemberRejected,
    NotLeader,
    Reopen,
    TooLarge,
)
from dledger_py.ledger.hooks import Hooks
from dledger_py.ledger.machine import Applied, Committed, Machine, RoleView, SnapshottingMachine
from dledger_py.ledger.membership.arrivals import needs_admission
from dledger_py.ledger.membership.member_changes import (
    CHANGE_RETRY_DELAY_S,
    commit_change,
    plan_removal,
    quorum_loss_reason,
    recently_active_members,
    record_sole_member,
)
from dledger_py.ledger.membership.member_info import Details
from dledger_py.ledger.membership.members import Members
from dledger_py.ledger.membership.move_control import MoveControl
from dledger_py.ledger.membership.moves import addition, replacement
from dledger_py.ledger.membership.site_control import SiteControl
from dledger_py.ledger.membership.sites import StandbyGuard, check_site
from dledger_py.ledger.membership.updater import MembershipGuard
from dledger_py.ledger.peers.frame_stream import FrameStream
from dledger_py.ledger.peers.member_proof import MemberKeys, MemberProof
from dledger_py.ledger.peers.peer_acceptor import PeerAcceptor
from dledger_py.ledger.peers.peer_frames import Hello
from dledger_py.ledger.peers.peer_listener import RequestServer, open_listener
from dledger_py.ledger.persistence.log_opener import LogOpener
from dledger_py.ledger.persistence.losses import LossTracker
from dledger_py.ledger.persistence.snapshotter import restore_machine
from dledger_py.ledger.repair.fetch_client import dial_channel
from dledger_py.ledger.statistics import LedgerStatistics as LedgerStatistics
from dledger_py.ledger.statistics import collect_statistics
from dledger_py.runtime.host import Host, RealHost, Socket
from dledger_py.storage import (
    DirectoryInUse,
    FileSystem,
    Log,
    RealFiles,
    RecoveryResult,
    mark_for_replacement,
    remove_all_summaries,
    write_refusal_file,
)
from dledger_py.terms import state_version

log = structlog.get_logger()

_PAYLOAD = itemgetter(0)

MISSED_HEARTBEATS_MAX = 3
"""The number of missed heartbeats after which a member is considered unresponsive.

A shorter silence could be caused by a stall of this process or its machine.
"""


class Ledger:
    """One member of a replicated log, which applies the committed commands to a state machine.

    `open_ledger` creates and runs a ledger. A ledger can be run only once, and it must be used only
    from the Trio event loop that runs it.

    :meta private-constructor:
    """

    def __init__(
        self,
        config: LedgerConfig,
        machine: Machine,
        *,
        perform: Callable[[Committed, Applied], None] | None = None,
        files: FileSystem | None = None,
        listener: Socket | None = None,
        host: Host | None = None,
        peer_acceptor: PeerAcceptor | None = None,
    ) -> None:
        """Create a ledger for the member that `config` describes, without starting it.

        `peer_acceptor` lets ledgers of several groups share one peer port. If it is given, the
        ledger has no listener of its own. `host` replaces the operating system in simulations. The
        other arguments are the same as for `open_ledger`.

        **Raises** ValueError if another ledger of the same group is waiting to register with the
        acceptor.
        """
        self.config = config
        self._machine = machine
        self._hooks = Hooks(perform=perform)
        self._files = files or RealFiles()
        self._listener = listener
        self._host = host or RealHost()
        self._peer_acceptor = peer_acceptor
        self._proof = MemberProof(config, self._files, self._host)
        if peer_acceptor is not None:
            peer_acceptor.expect(config.group, self._proof)
        self._guard: MembershipGuard | None = None
        self._pending_proposals = PendingProposals(config.uncommitted_max_bytes)
        self._losses = LossTracker(config, self._files, self._host)
        self._parts: Parts | None = None
        self._has_run = False
        self._opened = trio.Event()

    # ---- writing and reading

    def propose(self, payload: bytes, on_complete: Callable[[Any], None]) -> None:
        """Propose appending `payload` to the log, without blocking.

        The callback `on_complete` is called exactly once, and never before this method has
        returned. Its argument is one of the following:

        - The state machine's reply, if the command was committed and applied.
        - A `NotLeader`, `Busy` or `TooLarge` exception, if the command was definitely not
          committed.
        - An `Indefinite` exception, if the command may or may not be committed.

        The callback runs on the event loop and must not block. If it raises an exception, the
        ledger stops with FailStop.

        **Durability**: a reply means that the entry is committed. With `flush="sync"`, a majority
        of the voters have also synced it to disk.
        """
        size, size_max = len(payload), self.config.payload_max_bytes
        if size > size_max:
            self._pending_proposals.refuse(on_complete, TooLarge(size, size_max))
        elif self._parts is None:
            self._pending_proposals.refuse(on_complete, NotLeader(None))
        else:
            self._parts.driver.propose_all(((payload, on_complete),))

    def propose_all(self, proposals: Sequence[tuple[bytes, Callable[[Any], None]]]) -> None:
        """Propose several payloads in order, so that they share one append and one sync.

        Each item is a payload and its callback, which work as in `propose`. The payloads become
        separate entries, so some may be committed while others fail.
        """
        size_max = self.config.payload_max_bytes
        if (
            self._parts is not None
            and max(map(len, map(_PAYLOAD, proposals)), default=0) <= size_max
        ):
            self._parts.driver.propose_all(proposals)
        else:
            for payload, on_complete in proposals:
                self.propose(payload, on_complete=on_complete)

    async def commit(self, payload: bytes) -> Any:
        """Propose `payload`, wait until it has been applied, and return the state machine's reply.

        Cancelling the call only stops the wait. The entry may still be committed.

        **Raises** `NotLeader`, `Busy` or `TooLarge` if the command was definitely not committed,
        and `Indefinite` if the outcome is unknown.
        """
        waiter = Waiter()
        self.propose(payload, on_complete=waiter.complete)
        return await waiter.wait()

    def read_barrier_nowait(self, on_complete: Callable[[LedgerError | None], None]) -> None:
        """Start a read barrier (see `read_barrier`) without blocking.

        The callback `on_complete` is called exactly once, and never before this method has
        returned. It receives None once the state machine is up to date, or a `NotLeader` exception
        if this member is not the leader.
        """
        if self._parts is None:
            self._pending_proposals.refuse(on_complete, NotLeader(None))
            return
        self._parts.driver.read_barrier(on_complete)

    async def read_barrier(self) -> None:
        """Wait until the local state reflects all writes that were acknowledged before this call.

        A read of the state machine after this call is linearizable.

        **Raises** `NotLeader` if this member is not the leader or loses its leadership.
        """
        waiter = Waiter()
        self.read_barrier_nowait(on_complete=waiter.complete)
        await waiter.wait()

    async def transfer_leadership(self, to: str) -> None:
        """Transfer leadership to the voter `to`, and wait for it to become the leader.

        The leader rejects proposals during the transfer, which lasts at most one election timeout.

        **Raises** `NotLeader` if this member is not the leader, and `TransferFailed` if `to` did
        not take over. After a failed transfer, this member may still be the leader.
        """
        if self._parts is None:
            raise NotLeader(None)
        await self._parts.driver.transfer_leadership(to)

    def best_successor(self, among: Collection[str] | None = None) -> str | None:
        """Return the voter that could take over as leader most quickly.

        The result is the voter with the most complete log among those that have responded recently.
        If `among` is given, only the members in it are considered. A member that is being replaced
        comes last. Return None if this member is not the leader or if no voter qualifies.
        """
        statistics = self.statistics()
        if statistics is None:
            return None
        active, replaced = recently_active_members(self.parts.core), self.members.moves.values()
        responsive_members = [name for name in active if among is None or name in among]
        candidates = [
            peer
            for peer in statistics.raft.peers
            if peer.peer in responsive_members and peer.peer in self.members.voters
        ]
        best = max(candidates, key=lambda p: (p.peer not in replaced, p.match), default=None)
        return best.peer if best is not None else None

    async def add_member(
        self,
        name: str,
        address: str,
        *,
        stays_learner: bool = False,
        site: str | None = None,
    ) -> None:
        """Add a new member to the group, and wait until the change is committed.

        The new member must have an empty data directory and listen for its peers at `address`
        (`host:port`). It joins as a learner and becomes a voter once it has caught up,
        unless `stays_learner` is true or its `site` is not that of the voters. A standby member
        counts in a promotion only once it and a majority of its site have caught up.

        **Raises** `NotLeader` if this member is not the leader, `ChangeRefused` if the change is
        not allowed, and ValueError if the address or the site is invalid. If the outcome is
        unknown, it raises `Indefinite`. Check `members` to see whether the member was added.
        """
        split_address(address, owner=name)
        site = self.members.active_site if site is None else site
        check_site(site, [member.site for member in self.members.views()])
        details = Details(address=address, stays_learner=stays_learner, site=site)
        details = evolve(details, arriving=needs_admission(self.members, details))
        await record_sole_member(self.parts.driver, self.members)
        await commit_change(self.parts.driver, lambda: addition(self.members, name, details))

    async def remove_member(self, name: str, *, only_silent: bool = False) -> None:
        """Remove a member from the group, and wait until the change is committed.

        A leader that removes itself hands over leadership once the change is committed. If
        `only_silent` is true, the member is removed only if it has stopped responding.

        **Raises** `NotLeader` if this member is not the leader, and `Indefinite` if the outcome is
        unknown. The method raises `ChangeRefused` if the change is not allowed, if a majority of
        the remaining voters is not reachable, if another member has taken the name during the
        call, or if `only_silent` is true and the member is still active.
        """
        if self._parts is None:
            raise NotLeader(None)
        removal = plan_removal(self.members, name)
        await self._check_dispensable(name, only_silent=only_silent)
        await commit_change(self.parts.driver, removal)

    async def replace_member(self, name: str, address: str, *, only_silent: bool = False) -> None:
        """Let a member rejoin as a learner with a new data directory, at the peer `address`.

        Once this returns, any leader completes the replacement (see `membership.moves`).

        **Raises** ValueError if the address is invalid, `ChangeRefused` if the member is part of a
        move, and otherwise the same errors as `remove_member`.
        """
        split_address(address, owner=name)
        if self._parts is None:
            raise NotLeader(None)
        await self._check_dispensable(name, only_silent=only_silent)
        await commit_change(self.parts.driver, lambda: replacement(self.members, name, address))

    async def _check_dispensable(self, name: str, *, only_silent: bool) -> None:
        """**Raises** ChangeRefused unless the group can do without this member's vote and data."""
        # Measure time in ticks, so that a stall of this process does not make a peer look
        # unresponsive.
        config, ticker, writer = self.config, self.parts.ticker, self.parts.writer
        silent_ticks = MISSED_HEARTBEATS_MAX * config.heartbeat_ms // config.tick_ms
        refused_at = ticker.ticks
        deadline = ticker.ticks + config.election_timeout_ms // config.tick_ms + 2
        while True:
            if writer.ended:
                raise NotLeader(None)
            if reason := quorum_loss_reason(self.parts.core, name) or (
                self._still_active_reason(name) if only_silent else None
            ):
                refused_at = ticker.ticks
                if refused_at >= deadline:  # A dead member would have timed out by now.
                    raise ChangeRefused(reason)
            elif not only_silent or ticker.ticks - refused_at >= silent_ticks:
                break
            # A new leader may not have heard from all members.
            await trio.sleep(CHANGE_RETRY_DELAY_S)
        if self._guard is not None and (objection := await self._guard.removal_objection(name)):
            raise ChangeRefused(objection)

    def apply_in_groups(self, *, unless: Callable[[], bool]) -> None:
        """Let a follower stay a few entries behind while appends arrive, which saves CPU time.

        `unless` returns whether anybody is waiting for a change of this member's state. It is
        called for every append, so it must be fast. Call this method before running the ledger.

        :meta private:
        """
        self._hooks.is_state_awaited = unless

    def apply_postponed(self) -> None:
        """Apply the entries that `apply_in_groups` has held back. Call this before any read.

        :meta private:
        """
        if self._parts is not None and self._parts.driver.postponement.is_active:
            self._parts.driver.apply_postponed()

    def guard_membership(self, guard: MembershipGuard) -> None:
        """Consult `guard` before adding or removing a voter. Call this before the ledger runs.

        :meta private:
        """
        self._guard = guard

    def guard_standby(self, guard: StandbyGuard) -> None:
        """Consult `guard` while this is a standby member. Call this before the ledger runs.

        :meta private:
        """
        self._hooks.standby_guard = guard

    def _still_active_reason(self, name: str) -> str | None:
        """Return the reason not to remove `name` if it is still active, and None otherwise."""
        is_leader = name == self.config.node
        if not is_leader and name not in recently_active_members(self.parts.core):
            return None
        role = "the leader" if is_leader else "an active follower"
        return (
            f"{name} is {role} and still has its data directory; to replace the member anyway, "
            "use replaceMember --force"
        )

    def trim(self, index: int) -> None:
        """Allow the entries up to and including `index` to be deleted.

        The state machine must support snapshots and must not need these entries any more. Call this
        method while applying a command, so that all members trim the same entries. Before deleting
        anything, each member saves a snapshot that includes the command. Only whole log files are
        deleted.
        """
        snapshotter = self.parts.snapshotter
        assert snapshotter is not None, "cannot trim: the state machine does not support snapshots"
        snapshotter.trim(index)

    def track_losses(self) -> None:
        """Report to the state machine when acknowledged entries may have been lost.

        This can happen only with `flush="async"`. A state machine that has the attribute
        `accepts_loss_command` then receives `dledger_py.ledger.machine.LOSS_COMMAND`. Tracking
        stays enabled after a restart.

        :meta private:
        """
        self._losses.enabled.set()

    def furthest_behind(self) -> tuple[str, int]:
        """Return the name and the last replicated index of the follower that is furthest behind.

        If this member is not the leader or has no followers, return its own name and last index.

        :meta private:
        """
        core = self.parts.core.statistics()
        matches = [(peer.match, peer.peer) for peer in core.peers]
        index, name = min(matches, default=(core.last_index, core.node))
        return name, index

    # ---- the proof of membership

    def use_keys(self, keys: MemberKeys) -> None:
        """Prove a shared secret on every peer connection. Call this before running the ledger.

        :meta private:
        """
        assert not self._has_run, "the keys must be set before the ledger runs"
        self._proof.keys = keys

    @property
    def requires_proof(self) -> bool:
        """Whether this member refuses the peers that do not prove one of its secrets.

        :meta private:
        """
        return self._proof.is_required

    # ---- application-defined channels

    def serve_channel(
        self, channel: str, serve: Callable[[Hello, FrameStream], Awaitable[None]]
    ) -> None:
        """Register `serve` as the handler for an application-defined channel on the peer port.

        Whenever another member connects with `dial_channel`, the handler is called with that
        member's hello and the stream. The handler may raise PeerFrameError or OSError to close the
        connection.

        :meta private:
        """
        self._hooks.channels[channel] = RequestServer(serve)

    async def dial_channel(self, peer: str, channel: str) -> FrameStream:
        """Connect to a channel that the member `peer` has registered with `serve_channel`.

        The caller must close the returned stream.

        **Raises** FetchFailed if the member cannot be reached.

        :meta private:
        """
        hello = evolve(self.parts.driver.hello(peer), channel=channel)
        addresses = [
            split_address(address, owner=peer) for address in self.members.addresses_of(peer)
        ]
        credentials = self.parts.links.credentials
        return await dial_channel(hello, addresses, self._host, credentials, self._proof)

    def is_connected_to(self, peer: str) -> bool:
        """Check whether this member's outgoing Raft connection to `peer` is open.

        :meta private:
        """
        link = self.parts.links.by_peer.get(peer)
        return link is not None and link.statistics().connected

    # ---- state and notifications

    @property
    def view(self) -> RoleView:
        """This member's current role and term, and the current leader if known."""
        if self._parts is None:
            return RoleView(role="follower", term=0, leader=None, ready=False)
        return self._parts.driver.view

    @property
    def members(self) -> Members:
        """The members of the group according to the local log. The ledger must be open."""
        return self.parts.members

    @property
    def sites(self) -> SiteControl:
        """The operations of a group that has a standby site. The ledger must be open.

        :meta private:
        """
        return self.parts.sites

    @property
    def moves(self) -> MoveControl:
        """The operations that move a member or choose a leader. The ledger must be open.

        :meta private:
        """
        return self.parts.moves

    @property
    def has_pending_proposals(self) -> bool:
        """Whether any proposal that was made on this member is still waiting for its outcome.

        :meta private:
        """
        return bool(self._pending_proposals.waiting)

    @property
    def pending_payloads(self) -> list[bytes]:
        """The payloads of this member's proposals that are still waiting for their outcome.

        :meta private:
        """
        return self._pending_proposals.payloads

    @property
    def current(self) -> bool:
        """Whether the local state machine has caught up after startup and can be read.

        A follower is current once it has applied everything that was committed when it first heard
        from a leader. A leader is current once it is ready. Before a member is current, reads may
        return data that is older than what callers have already seen. Even a current follower may
        lag slightly behind the leader.
        """
        return self._parts is not None and self._parts.driver.current

    @property
    def alone(self) -> bool:
        """Whether all other members have been silent for at least an election timeout.

        If so, either this member is isolated or the other members are down. In both cases, a leader
        is unlikely to be elected soon.
        """
        return self._parts is not None and self._parts.driver.alone

    def set_electable(self, electable: bool) -> None:
        """Set whether this member may be the leader.

        An unelectable member steps down and does not stand for election, but it continues to vote
        and to replicate entries. Use this method for conditions that only the application knows
        about, such as a nearly full disk. The call has no effect before the ledger is open.
        """
        if self._parts is not None:
            self._parts.driver.set_electable(electable)

    async def wait_current(self) -> None:
        """Wait until `current` is true. This requires the group to have a quorum."""
        await self._opened.wait()
        await self.parts.driver.joined.wait()

    def on_role_change(self, callback: Callable[[RoleView], None]) -> None:
        """Register `callback` to be called with the new `RoleView` whenever `view` changes.

        The callback must not block. It may make proposals.
        """
        self._hooks.role_callbacks.append(callback)

    def on_members_change(self, callback: Callable[[], None]) -> None:
        """Register `callback` to be called whenever `members` or `view` may have changed."""
        self._hooks.member_callbacks.append(callback)

    def after_turn(self, callback: Callable[[], None]) -> None:
        """Register `callback` to run at the end of an event-loop iteration.

        The callback runs only if the iteration has completed a request or performed an effect. A
        server can use it to flush all of its responses together.

        :meta private:
        """
        self._pending_proposals.on_iteration_end(callback)

    async def wait_replayed(self) -> None:
        """Wait until all entries that were known to be committed at startup have been applied."""
        await self._opened.wait()
        await self.parts.applier.replayed.wait()

    @property
    def log(self) -> Log:
        """The local log. The ledger must be open.

        Use `ledger.log.read_bytes(...)` to read a payload by its position.
        """
        return self.parts.log

    @property
    def first_position(self) -> int:
        """The log position of the first retained byte, or 0 before the ledger opens."""
        return self._parts.log.first_position if self._parts is not None else 0

    @property
    def committed_position(self) -> int:
        """The log position after the last applied entry, or 0 before the ledger opens."""
        return self._parts.applier.applied_position if self._parts is not None else 0

    @property
    def applied_index(self) -> int:
        r"""The index of the last applied entry, or 0 before the ledger opens."""
        return self._parts.applier.applied_index if self._parts is not None else 0

    @property
    def state_version(self) -> int:
        """A number that grows with `applied_index`, and also when a promotion lowers that index.

        :meta private:
        """
        return state_version(self.parts.applier.applied_term, self.applied_index)

    @property
    def frozen_until(self) -> float:
        """The Trio time at which the event loop last resumed after a freeze (see `ticker`).

        :meta private:
        """
        return self.parts.ticker.frozen_until

    @property
    def peer_address(self) -> tuple[str, int]:
        """The host and port on which this member listens for its peers. The ledger must be open."""
        host, port = self.parts.listener.getsockname()[:2]
        return host, port

    @property
    def parts(self) -> Parts:
        """The internal components of the running ledger, exposed only for tests and metrics.

        :meta private:
        """
        assert self._parts is not None, "the ledger is not open yet"
        return self._parts

    def statistics(self) -> LedgerStatistics | None:
        """Return the current statistics, or None if the data directory is not open yet."""
        return collect_statistics(self._parts, self._pending_proposals) if self._parts else None

    def tree(self) -> TreeNode:
        """Return the supervision tree, which shows the ledger's tasks and their states.

        :meta private:
        """
        if self._parts is None:  # It has no tasks while it opens the log, which can take minutes.
            return Supervisor(f"ledger of {self.config.node}", ()).tree()
        return self._parts.supervisor.tree()

    # ---- running

    async def run(self, inbox: Inbox[Never]) -> None:
        """Open the data directory, and participate in the group until `inbox` is closed.

        This method is meant to be called by a supervisor, and only once. Most applications use
        `open_ledger` instead.

        **Raises** FailStop if the ledger cannot start or cannot continue safely, for example after
        a failed disk write.

        :meta private:
        """
        config = self.config
        assert not self._has_run, (
            "a ledger can be run only once; create a new ledger with a new state machine"
        )
        self._has_run = True
        recovered = await self._open(inbox)
        if recovered is None:
            return
        listener = self._listener
        try:
            if self._peer_acceptor is None:
                listener = listener or self._listen()
            else:
                listener = self._peer_acceptor.listener
            await self._losses.open()
            restored = await restore_machine(
                config, self._files, self._machine, recovered.log, self._host
            )
            self._parts = parts = assemble(
                config,
                self._machine,
                recovered,
                listener,
                restored,
                hooks=self._hooks,
                pending_proposals=self._pending_proposals,
                peer_acceptor=self._peer_acceptor,
                guard=self._guard,
                losses=self._losses,
                proof=self._proof,
                files=self._files,
                host=self._host,
            )
            self._opened.set()
            await parts.supervisor.run(inbox)
        except RestartsExhausted as error:
            raise FailStop(f"{self.config.node} cannot reach its peers: {error}") from error
        except FellBehind:
            # Raft has stopped, but this ledger still holds the lock on the data directory.
            await self._write_before_stopping(mark_for_replacement)
            raise
        except MemberRejected as error:
            if error.permanent:
                await self._write_before_stopping(write_refusal_file, str(error))
            raise
        except Reopen:
            await self._write_before_stopping(remove_all_summaries)
            raise
        finally:
            self._pending_proposals.abandon()
            if listener is not None and self._peer_acceptor is None:
                listener.close()
            if self._parts is None or self._parts.writer.ended:
                # If the writer has not finished, the disk is hung, so closing the files would also
                # hang.
                with trio.CancelScope(shield=True):
                    if self._parts is None or self._parts.writer.is_synced:
                        await self._losses.close()
                    await self._host.run_in_thread(recovered.close)
                    await self._install_background_copy()

    async def _install_background_copy(self) -> None:
        if self._parts is not None and (installer := self._parts.background_copy.complete):
            try:
                await installer.install()
            except (OSError, DirectoryInUse) as error:
                raise FailStop(f"cannot write to {self.config.data_dir}: {error}") from error

    async def _write_before_stopping(self, write: Callable[..., object], *args: str) -> None:
        """Prepare the data directory for the next start. **Raises** FailStop if that fails."""
        try:
            # Another broker group of this process may be stopping too, which cancels this ledger.
            with trio.CancelScope(shield=True):
                await self._host.run_in_thread(write, self._files, self.config.data_dir, *args)
        except OSError as error:
            raise FailStop(f"cannot write to {self.config.data_dir}: {error}") from error

    async def _open(self, inbox: Inbox[Never]) -> RecoveryResult | None:
        """Open the data directory. Return None if the ledger is stopped in the meantime."""
        recovered: RecoveryResult | None = None
        opener = LogOpener(
            config=self.config,
            files=self._files,
            host=self._host,
            proof=self._proof,
            has_snapshots=isinstance(self._machine, SnapshottingMachine),
            on_delay=self._refuse_peers,
        )
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(inbox.cancel_when_closed, nursery.cancel_scope)
                recovered = await opener.open()
                nursery.cancel_scope.cancel()
        except BaseException:
            if recovered is not None:  # The nursery has raised a cancellation at its exit.
                await opener.close(recovered)
            raise
        return recovered

    def _refuse_peers(self) -> None:
        """Reject this group's peers, so that a shared acceptor can start serving other groups."""
        if self._peer_acceptor is not None:
            self._peer_acceptor.open(self.config.group, _reject_while_opening)

    def _listen(self) -> Socket:
        config = self.config
        address = config.listen or config.peers[config.node]
        try:
            return open_listener(*split_address(address, owner=config.node), self._host)
        except OSError as error:
            raise FailStop(
                f"{config.node} cannot listen for its peers at {address}: {error}"
            ) from error


def _reject_while_opening(hello: Hello) -> str:
    return f"{hello.sender!r} connected while this member is still opening its log"


@asynccontextmanager
async def open_ledger(
    config: LedgerConfig,
    machine: Machine,
    *,
    perform: Callable[[Committed, Applied], None] | None = None,
    files: FileSystem | None = None,
    listener: Socket | None = None,
) -> AsyncIterator[Ledger]:
    """Create a `Ledger` and run it for the duration of an `async with` block.

    The block starts as soon as the ledger's tasks are running, so there may not be a leader yet.
    Leaving the block stops the ledger.

    - `config` describes the member and its group.
    - `machine` is the state machine, which must not have applied any command yet.
    - `perform` is called for each applied command that has effects. It is called on every member,
      in log order, before the proposer receives the reply.
    - `files` replaces the file system in tests and simulations.
    - `listener` is an existing listening socket to use for peer connections. The ledger closes the
      socket at shutdown.

    **Raises** FailStop if the ledger fails. If the block has already been entered, the error is
    wrapped in an exception group.
    """
    ledger = Ledger(config, machine, perform=perform, files=files, listener=listener)
    supervisor = Supervisor(f"around {config.node}", (essential("ledger", ledger),))
    async with trio.open_nursery() as nursery:
        await nursery.start(supervisor.serve)
        yield ledger
        nursery.cancel_scope.cancel()

"""Copies another member's log while a new, standby or fenced member keeps running with its old one.

A voter that has fallen behind stops, and copies the log when it reopens. A standby member must stay
ready for a promotion instead, because the other site may fail during a copy that takes hours. It
stops only when the copy is complete, and needs no other member to install it.

A new member keeps running too, so that it can report its progress. It copies from the members that
have connected to it, because those in its settings may be dead or may have left the group.

A fenced member also keeps running, because it has acknowledged no entry of the promoted site, whose
leader may need its vote. That leader may even be unable to commit until this member has its copy.

A superseded member copies the log only once an operator has let it rejoin. Until the copy is
complete, its old log can still be exported or promoted.

See also: `log_installer` for the copy and the conditions under which it may replace the log.
"""

from typing import Final

import trio
from attrs import define, evolve, field

from dledger_py.actors import SupervisedTask
from dledger_py.ledger.consensus.driver import Driver
from dledger_py.ledger.errors import Reopen
from dledger_py.ledger.membership.members import Members
from dledger_py.ledger.membership.sites import StandbyGuard
from dledger_py.ledger.peers.member_proof import MemberProof
from dledger_py.ledger.repair.fetch_client import FetchSources
from dledger_py.ledger.repair.log_installer import LogInstaller
from dledger_py.raft.membership import encode
from dledger_py.raft.raft import Raft
from dledger_py.runtime.host import Host
from dledger_py.storage import FileSystem
from dledger_py.storage.incoming import abandon_incoming
from dledger_py.storage.rejoin_mark import is_marked_for_rejoin, mark_for_rejoin
from dledger_py.terms import epoch_of

CHECK_INTERVAL_S: Final = 0.5
"""How often a copy checks that it is still needed."""


@define(eq=False)
class BackgroundCopy(SupervisedTask):
    """Copies the log whenever the driver reports that this member has fallen behind."""

    _core: Raft
    _driver: Driver
    _members: Members
    _files: FileSystem
    _host: Host
    _guard: StandbyGuard | None
    _proof: MemberProof
    complete: LogInstaller | None = field(default=None, init=False)
    """The copy to install once the ledger has closed the data directory."""
    _installer: LogInstaller | None = field(default=None, init=False)
    _marking: trio.Lock = field(factory=trio.Lock, init=False)
    _given_up_term: int | None = field(default=None, init=False)
    """The last term of the log that an operator has given up."""

    @property
    def is_running(self) -> bool:
        return self._installer is not None

    @property
    def is_rejoining(self) -> bool:
        """Whether this member is superseded, and may replace its log."""
        core = self._core
        is_given_up = self._given_up_term == core.log.last_term
        return is_given_up and self._driver.site_gate.is_superseded_by(core.term)

    @property
    def copied_bytes(self) -> int:
        """The size of the copy that is in progress, or 0."""
        return self._installer.copied_bytes if self._installer is not None else 0

    async def rejoin(self) -> None:
        """Give up this superseded member's log. The copy starts at the next heartbeat.

        **Durability**: the decision is on disk on return. **Raises** OSError if I/O fails.
        """
        directory, term = self._members.config.data_dir, self._core.log.last_term
        async with self._marking:
            await self._host.run_in_thread(mark_for_rejoin, self._files, directory, term)
        self._given_up_term = term

    async def work(self) -> None:
        directory, term = self._members.config.data_dir, self._core.log.last_term
        if self._core.is_fenced and await self._host.run_in_thread(
            is_marked_for_rejoin, self._files, directory, term
        ):
            self._given_up_term = term
        while self.complete is None:
            await self._driver.wait_fallen_behind()
            if self._driver.site_gate.is_superseded_by(self._core.term) and not self.is_rejoining:
                continue
            installer = self._installer = self._new_installer()
            try:
                await self._copy(installer)
            finally:
                self._installer = None
                if self.complete is None:
                    installer.close()
        await trio.sleep_forever()

    async def _copy(self, installer: LogInstaller) -> None:
        core, started_at = self._core, self._progress()
        guard = self._guard if self._members.is_recorded else None

        async def cancel_when_obsolete() -> None:
            while self._progress() == started_at:  # Polling keeps events off the hot path.
                installer.leader = core.leader or installer.leader
                installer.others = self._sources()
                await trio.sleep(CHECK_INTERVAL_S)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_when_obsolete)
            if guard is not None:  # This may take hours, which would outdate the copy.
                await guard.prefetch()
            if await installer.copy(waits_for_all=True):
                if guard is not None:
                    await guard.prefetch()
                if self._progress() == started_at:
                    self.complete = installer
                    self._driver.fail(Reopen(f"{core.node} has copied the log and installs it"))
            nursery.cancel_scope.cancel()
        if self.complete is None:
            installer.close()
            directory = self._members.config.data_dir
            await self._host.run_in_thread(abandon_incoming, self._files, directory)
            await trio.sleep(CHECK_INTERVAL_S)

    def _progress(self) -> tuple[int, int, int]:
        """Return a value that changes if replication resumes or a promotion starts."""
        core = self._core
        return epoch_of(core.term), core.log.last_term, core.log.last_index

    def _new_installer(self) -> LogInstaller:
        core = self._core
        return LogInstaller(
            config=self._members.config,
            files=self._files,
            host=self._host,
            others=self._sources(),
            local_log=core.log,
            fence_epoch=epoch_of(core.term) if core.is_fenced else 0,
            leader=core.leader if core.is_fenced else None,
        )

    def _sources(self) -> FetchSources:
        members, core = self._members, self._core
        term = 0 if core.is_fenced else core.log.last_term  # The installer checks `fence_epoch`.
        sources = FetchSources.of(
            self._proof, members.own.directory_id, encode(core.configuration), term
        )
        addresses = sources.addresses
        if members.is_newcomer:
            addresses = {name: members.addresses_of(name) for name in members.known_peers}
        leader = core.leader or self._driver.site_gate.superseding_leader
        if leader in members.known_peers:  # It may have joined or moved after the local log ends.
            addresses = addresses | {leader: members.addresses_of(leader)}
        first = core.leader if core.is_fenced or members.is_newcomer else None
        ordered = sorted(addresses.items(), key=lambda item: item[0] != first)
        return evolve(sources, addresses=dict(ordered))

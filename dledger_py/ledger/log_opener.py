"""Opens a data directory: recovers the log and, where needed, repairs it or replaces it by a copy.

See also: what recovery accepts (`dledger_py.storage`), how damage is repaired (`log_repairer`), how
a member that fell behind gets a copy (`log_installer`).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import structlog
from attrs import define

from dledger_py.actors import FailStop
from dledger_py.ledger.config import LedgerConfig
from dledger_py.ledger.errors import MemberRejected
from dledger_py.ledger.fetch_client import FetchSources
from dledger_py.ledger.log_installer import LogInstaller
from dledger_py.ledger.log_repairer import LogRepairer, NeedsCopy
from dledger_py.raft.log_view import LogView
from dledger_py.runtime.host import Host
from dledger_py.storage import (
    Corrupt,
    DirectoryInUse,
    FileSystem,
    Identity,
    Recovered,
    WrongIdentity,
    installation_wanted,
    recover,
    refusal_note,
    want_installation,
)

log = structlog.get_logger()


@define(eq=False, kw_only=True)
class LogOpener:
    """Opens one member's data directory."""

    config: LedgerConfig
    files: FileSystem
    host: Host
    on_delay: Callable[[], None]
    """Called when other members have to be asked, which may take long."""

    async def open(self) -> Recovered:
        """The data directory, locked and complete.

        Takes as long as the other members need to send what is corrupt here. If it is cancelled,
        the next start goes on with it. **Raises** FailStop.
        """
        node, directory = self.config.node, self.config.data_dir
        try:
            refusal = await self.host.run_in_thread(refusal_note, self.files, directory)
            if refusal is not None:
                raise MemberRejected(refusal, lasting=False)
            recovered = await self._recover()
        except (Corrupt, WrongIdentity, DirectoryInUse, OSError) as error:
            raise FailStop(f"the data folder of {node} cannot be opened: {error}") from error
        if recovered.torn_tail is not None:
            log.warning("log.torn_tail_truncated", report=recovered.torn_tail)
        log.info(
            "log.opened",
            node=node,
            last_index=recovered.log.last_index,
            end_position=recovered.log.end_position,
            term=recovered.hard_state.term,
            commit=recovered.hard_state.commit,
            checked_bytes=recovered.checked_bytes,
            created=recovered.created,
        )
        return recovered

    async def _recover(self) -> Recovered:
        config = self.config
        identity = Identity(cluster=config.cluster, group=config.group, member=config.node)
        recovering = partial(
            recover,
            self.files,
            config.data_dir,
            identity,
            config.segment_size_bytes,
            check_all=not config.scrub_max_bytes_per_s,
            random_bits=self.host.random.getrandbits,
        )
        try:
            recovered = await self._recover_whole(recovering, identity)
        except NeedsCopy as needed:
            await self.host.run_in_thread(want_installation, self.files, config.data_dir)
            await self._installing(identity, needed.others, needed.end_position).run()
            return await self.host.run_in_thread(recovering)
        if await self.host.run_in_thread(installation_wanted, self.files, config.data_dir):
            await self._install(recovered, identity)
            recovered = await self.host.run_in_thread(recovering)
        return recovered

    async def _recover_whole(
        self, recovering: Callable[[], Recovered], identity: Identity
    ) -> Recovered:
        try:
            return await self.host.run_in_thread(recovering)
        except Corrupt as error:
            damage = error
        self.on_delay()
        repairing = LogRepairer(
            config=self.config, identity=identity, files=self.files, host=self.host
        )
        await repairing.run(damage)
        return await self.host.run_in_thread(recovering)

    async def _install(self, recovered: Recovered, identity: Identity) -> None:
        of = recovered.log
        view = LogView(
            first_index=of.first_index,
            last_index=of.last_index,
            terms=of.terms,
            previous_term=of.start.term,
        )
        newest = recovered.configurations[-1][1] if recovered.configurations else None
        others = FetchSources.of(self.config, recovered.directory_id.number, newest)
        await self.host.run_in_thread(recovered.close)
        self.on_delay()
        await self._installing(identity, others, view).run()

    def _installing(
        self, identity: Identity, others: FetchSources, of: LogView | int
    ) -> LogInstaller:
        return LogInstaller(
            config=self.config,
            identity=identity,
            files=self.files,
            host=self.host,
            others=others,
            of=of,
        )

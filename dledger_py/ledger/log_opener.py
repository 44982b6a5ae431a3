"""Opens a data directory and recovers the log, repairing or replacing the log if necessary.

See also: `dledger_py.storage` for recovery, `log_repairer` for repairing corruption, and
`log_installer` for copying the log from another member.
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
    RecoveryResult,
    WrongIdentity,
    is_marked_for_replacement,
    mark_for_replacement,
    read_refusal_file,
    recover,
)

log = structlog.get_logger()


@define(eq=False, kw_only=True)
class LogOpener:
    """Opens one member's data directory."""

    config: LedgerConfig
    files: FileSystem
    host: Host
    on_delay: Callable[[], None]
    """A callback that runs before a potentially slow fetch from other members."""

    async def open(self) -> RecoveryResult:
        """Lock and recover the data directory, and return the result.

        If the log is corrupt, this method waits until other members have sent the missing data. If
        the call is cancelled, the repair continues at the next startup.

        **Raises** FailStop if the directory cannot be opened or repaired.
        """
        node, directory = self.config.node, self.config.data_dir
        try:
            refusal = await self.host.run_in_thread(read_refusal_file, self.files, directory)
            if refusal is not None:
                raise MemberRejected(refusal, permanent=False)
            recovered = await self._recover()
        except (Corrupt, WrongIdentity, DirectoryInUse, OSError) as error:
            raise FailStop(f"cannot open the data directory of {node}: {error}") from error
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

    async def _recover(self) -> RecoveryResult:
        config = self.config
        identity = Identity(cluster=config.cluster, group=config.group, member=config.node)
        run_recovery = partial(
            recover,
            self.files,
            config.data_dir,
            identity,
            config.segment_size_bytes,
            check_all=not config.scrub_max_bytes_per_s,
            random_bits=self.host.random.getrandbits,
        )
        try:
            recovered = await self._recover_or_repair(run_recovery, identity)
        except NeedsCopy as needs_copy:
            await self.host.run_in_thread(mark_for_replacement, self.files, config.data_dir)
            await self._new_installer(identity, needs_copy.others, needs_copy.end_position).run()
            return await self.host.run_in_thread(run_recovery)
        if await self.host.run_in_thread(is_marked_for_replacement, self.files, config.data_dir):
            await self._install(recovered, identity)
            recovered = await self.host.run_in_thread(run_recovery)
        return recovered

    async def _recover_or_repair(
        self, run_recovery: Callable[[], RecoveryResult], identity: Identity
    ) -> RecoveryResult:
        try:
            return await self.host.run_in_thread(run_recovery)
        except Corrupt as error:
            damage = error
        self.on_delay()
        repairer = LogRepairer(
            config=self.config, identity=identity, files=self.files, host=self.host
        )
        await repairer.run(damage)
        return await self.host.run_in_thread(run_recovery)

    async def _install(self, recovered: RecoveryResult, identity: Identity) -> None:
        local_log = recovered.log
        view = LogView(
            first_index=local_log.first_index,
            last_index=local_log.last_index,
            terms=local_log.terms,
            previous_term=local_log.start.term,
        )
        latest_configuration = recovered.configurations[-1][1] if recovered.configurations else None
        others = FetchSources.of(self.config, recovered.directory_id.number, latest_configuration)
        await self.host.run_in_thread(recovered.close)
        self.on_delay()
        await self._new_installer(identity, others, view).run()

    def _new_installer(
        self, identity: Identity, others: FetchSources, local_log: LogView | int
    ) -> LogInstaller:
        return LogInstaller(
            config=self.config,
            identity=identity,
            files=self.files,
            host=self.host,
            others=others,
            local_log=local_log,
        )

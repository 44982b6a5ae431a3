"""Opens a data directory and recovers the log, repairing or replacing the log if necessary.

See also: `dledger_py.storage` for recovery, `log_repairer` and `snapshot_repairer` for repairing
corruption, and `log_installer` for copying the log from another member.
"""

from collections.abc import Callable
from functools import partial

import structlog
import trio
from attrs import define

from dledger_py.actors import FailStop
from dledger_py.ledger.config import LedgerConfig, identity_of
from dledger_py.ledger.errors import MemberRejected, Reopen
from dledger_py.ledger.peers.member_proof import MemberProof
from dledger_py.ledger.repair.fetch_client import FetchSources
from dledger_py.ledger.repair.log_installer import DamagedLog, LogInstaller
from dledger_py.ledger.repair.log_repairer import LogRepairer, NeedsCopy
from dledger_py.ledger.repair.snapshot_repairer import SnapshotRepairer
from dledger_py.raft.log_view import LogView
from dledger_py.runtime.host import Host
from dledger_py.storage import (
    Corrupt,
    DirectoryInUse,
    FileSystem,
    RecoveryResult,
    WrongIdentity,
    is_marked_for_replacement,
    read_refusal_file,
    recover,
    remove_all_summaries,
)

log = structlog.get_logger()

OPENINGS_MAX = 3
"""A directory is opened again after a copy has been installed, or has proved unnecessary."""

REPAIRS_MAX = 2
"""Damage to the entries can hide damage to another file, which needs a second repair."""


@define(eq=False, kw_only=True)
class LogOpener:
    """Opens one member's data directory."""

    config: LedgerConfig
    files: FileSystem
    host: Host
    proof: MemberProof
    has_snapshots: bool
    """Whether the state machine supports snapshots."""
    on_delay: Callable[[], None]
    """A callback that runs before a potentially slow fetch from other members."""

    async def open(self) -> RecoveryResult:
        """Lock and recover the data directory, and return the result.

        If a file is damaged, this method waits until other members have sent the missing data. If
        the call is cancelled, the directory is unlocked, and the repair continues at the next
        startup.

        **Raises** FailStop if the directory cannot be opened or repaired.
        """
        node, directory = self.config.node, self.config.data_dir
        try:
            refusal = await self.host.run_in_thread(read_refusal_file, self.files, directory)
            if refusal is not None:
                raise MemberRejected(refusal, permanent=False)
            await self.proof.open()
            recovered = await self._recover()
        except (Corrupt, WrongIdentity, DirectoryInUse, OSError) as error:
            reason = str(error).replace("-m MEMBER", f"-m {node}")
            raise FailStop(f"cannot open the data directory of {node}: {reason}") from error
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

    async def close(self, recovered: RecoveryResult) -> None:
        """Close and unlock the directory even if cancelled, so that this process can reopen it."""
        with trio.CancelScope(shield=True):
            await self.host.run_in_thread(recovered.close)

    async def _recover(self) -> RecoveryResult:
        for _ in range(OPENINGS_MAX):
            try:
                recovered = await self._recover_or_repair()
                await self._require_proof_in_new_group(recovered)
                if await self._is_marked(recovered):
                    await self._install(recovered)
                    continue
                if self.has_snapshots:
                    await self._repair_snapshots(recovered)
                return recovered
            except NeedsCopy as needs_copy:
                # No mark is needed. After a crash, the same damage leads here again.
                await self._new_installer(needs_copy.others, needs_copy.damaged_log).run()
        raise FailStop(
            f"the data directory of {self.config.node} is still damaged after it has been replaced "
            "with a copy; check the disk"
        )

    async def _recover_or_repair(self) -> RecoveryResult:
        config = self.config
        run_recovery = partial(
            recover,
            self.files,
            config.data_dir,
            identity_of(config),
            config.segment_size_bytes,
            check_all=not config.scrub_max_bytes_per_s,
            random_bits=self.host.random.getrandbits,
        )
        repairer = LogRepairer(config=config, files=self.files, host=self.host, proof=self.proof)
        for _ in range(REPAIRS_MAX):
            try:
                return await self.host.run_in_thread(run_recovery)
            except Corrupt as error:
                damage = error
            self.on_delay()
            await repairer.run(damage)
        return await self.host.run_in_thread(run_recovery)

    async def _require_proof_in_new_group(self, recovered: RecoveryResult) -> None:
        """Decide this before any peer is contacted. On failure, close the directory."""
        try:
            await self.proof.require_in_new_group(_latest_configuration(recovered))
        except BaseException:
            await self.close(recovered)
            raise

    async def _is_marked(self, recovered: RecoveryResult) -> bool:
        """Check whether the log must be replaced. On failure, close the directory."""
        try:
            return await self.host.run_in_thread(
                is_marked_for_replacement, self.files, self.config.data_dir
            )
        except BaseException:
            await self.close(recovered)
            raise

    async def _repair_snapshots(self, recovered: RecoveryResult) -> None:
        """Ensure that the log continues an intact snapshot. On failure, close the directory."""
        repairer = SnapshotRepairer(
            config=self.config,
            files=self.files,
            host=self.host,
            local_log=recovered.log,
        )
        try:
            if (damage := await repairer.repair_locally()) is not None:
                others = self._others(recovered, recovered.log.last_term)
                if not others.names:
                    raise damage
                self.on_delay()
                await repairer.fetch(others)
        except BaseException as error:
            if isinstance(error, Reopen):
                with trio.CancelScope(shield=True):
                    directory = self.config.data_dir
                    await self.host.run_in_thread(remove_all_summaries, self.files, directory)
            await self.close(recovered)
            raise

    async def _install(self, recovered: RecoveryResult) -> None:
        local_log = recovered.log
        view = LogView(
            first_index=local_log.first_index,
            last_index=local_log.last_index,
            terms=local_log.terms,
            previous_term=local_log.start.term,
        )
        others = self._others(recovered, recovered.hard_state.term)
        await self.close(recovered)
        self.on_delay()
        await self._new_installer(others, view).run()

    def _others(self, recovered: RecoveryResult, term: int) -> FetchSources:
        configuration = _latest_configuration(recovered)
        return FetchSources.of(self.proof, recovered.directory_id.number, configuration, term)

    def _new_installer(self, others: FetchSources, local_log: LogView | DamagedLog) -> LogInstaller:
        return LogInstaller(
            config=self.config,
            files=self.files,
            host=self.host,
            others=others,
            local_log=local_log,
        )


def _latest_configuration(recovered: RecoveryResult) -> bytes | None:
    return recovered.configurations[-1][1] if recovered.configurations else None

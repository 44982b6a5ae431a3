"""Decides which secrets a member proves to its peers, and whether they must prove one too.

A member that enforces the proof talks only to peers that have one of its secrets. The exception is
a rolling upgrade, because releases before 0.12 cannot prove anything. A data directory of such a
release therefore admits unproven peers until the application reports that the group is upgraded.
The empty file `proof-required` records that the exception does not apply, so that a member knows
this before it has replayed or repaired its log.

Invariants:
- The exception never applies to a new, joining, restored or rescued member. Their logs have not
  recorded the data directory of any other member.
- The file is written whether or not the proof is enforced, because that may change at a restart.

See also: `proof_exchange` for the frames, and `docs/decisions/one-cluster-key.md` for the reasons.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final, Protocol

import trio
from attrs import define, field, frozen

from dledger_py.actors import FailStop, SupervisedTask
from dledger_py.ledger.config import LedgerConfig
from dledger_py.ledger.membership.member_info import decode as decode_details
from dledger_py.raft import membership
from dledger_py.runtime import reactor
from dledger_py.runtime.host import Host
from dledger_py.storage.files import FileSystem

FILE_NAME: Final = "proof-required"

UPGRADE_CHECK_INTERVAL_S: Final = 1.0
"""How soon after the end of an upgrade the file is created."""

RENEWAL_CHECK_INTERVAL_S: Final = 1.0
"""How soon a link notices a new first secret. A rotation drops the old one 5 s later."""

EXPIRY_CHECK_INTERVAL_S: Final = 10.0
"""The longest time for which a connection stays open after its secret has been dropped.

Each connection is checked at its own random times. If the followers lost their connections to the
leader within one heartbeat, they would elect another one.
"""


class MemberKeys(Protocol):
    """What an application tells its ledger about the secrets that the members share."""

    def secrets(self) -> Sequence[bytes]:
        """Return the current secrets, if any, without blocking. One shared secret suffices."""
        ...

    def is_enforced(self) -> bool:
        """Check whether peers that prove no secret are refused."""
        ...

    def is_group_upgraded(self) -> bool:
        """Check whether the applied log shows that no member runs a release without the proof."""
        ...


@define(eq=False)
class MemberProof(SupervisedTask):
    """One member's side of the proof. As a task, it records the end of the upgrade."""

    config: LedgerConfig
    files: FileSystem
    host: Host
    keys: MemberKeys | None = None
    is_old_directory: bool = field(default=False, init=False)
    """Whether the file is missing."""

    def secrets(self) -> Sequence[bytes]:
        return self.keys.secrets() if self.keys is not None else ()

    @property
    def is_enforced(self) -> bool:
        return self.keys is not None and self.keys.is_enforced()

    @property
    def is_required(self) -> bool:
        """Whether this member refuses the peers that prove none of its secrets."""
        return self.is_enforced and not self._is_upgrading

    @property
    def _is_upgrading(self) -> bool:
        keys = self.keys
        return self.is_old_directory and keys is not None and not keys.is_group_upgraded()

    async def open(self) -> None:
        """Look for the file. **Raises** OSError if I/O fails."""
        if self.keys is not None:
            self.is_old_directory = not await self.host.run_in_thread(self._has_file)

    async def require_in_new_group(self, configuration: bytes | None) -> None:
        """End the exception unless the log's latest `configuration` shows established peers.

        **Raises** OSError if I/O fails.
        """
        details = membership.decode(configuration).details if configuration else ()
        node = self.config.node
        if not any(name != node and decode_details(raw).directory_id for name, raw in details):
            await self._end_exception()

    async def work(self) -> None:
        while self._is_upgrading:
            await reactor.sleep(UPGRADE_CHECK_INTERVAL_S)
        try:
            await self._end_exception()
        except OSError as error:
            raise FailStop(f"cannot create {self.config.data_dir}/{FILE_NAME}: {error}") from error

    async def _end_exception(self) -> None:
        if self.is_old_directory:
            await self.host.run_in_thread(self._create_file)
            self.is_old_directory = False

    def _has_file(self) -> bool:
        with suppress(FileNotFoundError):
            return FILE_NAME in self.files.list(self.config.data_dir)
        return False

    def _create_file(self) -> None:
        self.files.create(f"{self.config.data_dir}/{FILE_NAME}").close()
        self.files.fsync_directory(self.config.data_dir)


@frozen(eq=False)
class PeerTrust:
    """What the peer on one connection has proved."""

    proof: MemberProof | None = None
    secrets: frozenset[bytes] = field(default=frozenset(), repr=False)

    @property
    def can_expire(self) -> bool:
        return self.proof is not None and self.proof.is_enforced

    @property
    def is_sufficient(self) -> bool:
        """Whether the connection may be used. This can change while it is open."""
        proof = self.proof
        return (
            proof is None or not proof.is_required or not self.secrets.isdisjoint(proof.secrets())
        )

    @property
    def is_current(self) -> bool:
        """Whether the proof includes the first secret, which a rotation is not about to drop."""
        return self.proof is None or self.secrets.issuperset(self.proof.secrets()[:1])

    async def wait_outdated(self) -> None:
        """Wait for at least one check, and until `is_current` is false."""
        while True:
            await reactor.sleep(RENEWAL_CHECK_INTERVAL_S)
            if not self.is_current:
                return

    async def cancel_when_expired(self, scope: trio.CancelScope, host: Host) -> None:
        """Cancel `scope` once the connection must be closed."""
        while self.is_sufficient:
            await reactor.sleep(EXPIRY_CHECK_INTERVAL_S * (0.5 + 0.5 * host.random.random()))
        scope.cancel()

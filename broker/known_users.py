"""The users against which this member, and the name servers it registers with, check requests.

They are normally those of the replicated state. After a crash, however, a member applies the end of
its log only once a leader confirms it, and a standby site may never hear from one again. Such a
member uses the users that a promotion would give it, so that an operator who has just been added
can promote it, and one who has just been deleted cannot.

A process that is not a member borrows the users of a member until it has caught up (see `waiting`).
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from copy import deepcopy
from sys import maxsize
from typing import Final

from attrs import define, evolve, field

from dledger_py.access.accounts import Account, Accounts
from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.users import User, Users
from dledger_py.broker.state.codec import COMMANDS, decode_command
from dledger_py.broker.state.commands.copies import AdoptDefinitions, ReplaceUsers
from dledger_py.broker.state.commands.log import RaiseFeatureLevel
from dledger_py.broker.state.commands.users import CreateUser, UserChange
from dledger_py.broker.state.errors import CannotApply
from dledger_py.broker.state.put_messages import PutMessages
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.ledger import Ledger
from dledger_py.runtime.host import Host
from dledger_py.storage import Corrupt
from dledger_py.storage.formats import KIND_COMMAND

READ_BYTES: Final = 1 << 20

_USER_COMMANDS: Final = (CreateUser, UserChange, AdoptDefinitions, ReplaceUsers, RaiseFeatureLevel)
_USER_TAGS: Final = frozenset(
    tag for tag, command in COMMANDS.items() if issubclass(command, _USER_COMMANDS)
)


@define(eq=False)
class KnownUsers:
    """The guard's `Directory`."""

    _state: Tables
    _ledger: Ledger
    _accounts: Accounts
    _logged_index: int = field(default=0, init=False)
    """The last entry that `_accounts` reflects while it is ahead of the state, and otherwise 0."""

    def find(self, name: str) -> Sequence[Account]:
        if self._logged_index:
            self._follow_state()
        return self._accounts.find(name)

    def __iter__(self) -> Iterator[User]:
        self._follow_state()
        return iter(self._accounts.users)

    @property
    def are_borrowed(self) -> bool:
        if self._logged_index == maxsize:
            self._follow_state()
        return self._logged_index == maxsize

    def use_keys(self, keys: ClusterKeys) -> None:
        self._accounts = evolve(self._accounts, keys=keys)

    def borrow(self, users: Iterable[User]) -> None:
        """Use another process's users until this one has caught up with a leader."""
        self._accounts.users, self._logged_index = Users(), maxsize
        for user in users:
            self._accounts.users.put(user)

    async def read_unapplied(self, host: Host) -> None:
        """Include the changes in the unapplied entries, unless this member's site is active."""
        ledger, state = self._ledger, self._state
        if not ledger.sites.is_at_inactive_site or self.are_borrowed:
            return
        tables = Tables(
            users=deepcopy(state.users),
            change_times=deepcopy(state.change_times),
            adoption=deepcopy(state.adoption),
            feature_level=deepcopy(state.feature_level),
        )
        first_index, last_index = ledger.applied_index + 1, ledger.log.durable_index
        await host.run_in_thread(self._apply, tables, first_index, last_index)
        self._accounts.users, self._logged_index = tables.users, last_index
        self._follow_state()

    def _apply(self, tables: Tables, index: int, last_index: int) -> None:
        # A leader may truncate the log meanwhile. The applier reports the other errors.
        with suppress(LookupError, Corrupt, OSError, CannotApply):
            while index <= last_index and (entries := self._ledger.log.read(index, READ_BYTES)):
                index = entries[-1].index + 1
                for entry in entries:
                    payload = entry.payload
                    if entry.kind == KIND_COMMAND and payload and payload[0] in _USER_TAGS:
                        command = decode_command(payload)
                        assert not isinstance(command, PutMessages)
                        command.apply(tables, entry.payload_position)

    def _follow_state(self) -> None:
        ledger = self._ledger
        if ledger.applied_index >= self._logged_index or (ledger.current and ledger.view.leader):
            self._accounts.users, self._logged_index = self._state.users, 0

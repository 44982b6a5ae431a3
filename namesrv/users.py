"""The users known to a name server. Brokers register their users as they do their topics.

Whenever a member registers, the name server uses the newest user table from the connected members
of its broker group. A disconnection never brings back an older table, because the only member that
is left may be frozen and know a revoked secret. A group's users are removed when all its members
have disconnected. However, if no brokers are connected at all, the last known users are kept until
a broker registers.
"""

from collections.abc import Sequence
from functools import partial

import msgspec
from attrs import define, evolve, field, frozen

from dledger_py.access.accounts import Account, Accounts
from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys
from dledger_py.access.guard import Guard
from dledger_py.access.users import User, Users
from dledger_py.remoting.commands.access import RegisterUsers
from dledger_py.remoting.router import Connection, Refused, RequestContext, Response, handles
from dledger_py.remoting.wire.codes import ResponseCode


@frozen
class _Registration:
    request: RegisterUsers
    accounts: Accounts


@define(eq=False)
class RegisteredUsers:
    """The name server's `Directory` of users."""

    _keys: ClusterKeys | None
    _by_connection: dict[int, _Registration] = field(factory=dict)
    _by_group: dict[str, Accounts] = field(factory=dict)

    def any_registered(self) -> bool:
        """Check whether any group has users. A new one can register before those that have."""
        return any(any(group.users) for group in self._by_group.values())

    def find(self, name: str) -> Sequence[Account]:
        return [account for group in self._by_group.values() for account in group.find(name)]

    def use_keys(self, keys: ClusterKeys) -> None:
        self._keys = keys
        for connection_id, entry in self._by_connection.items():
            accounts = evolve(entry.accounts, keys=keys)
            self._by_connection[connection_id] = _Registration(entry.request, accounts)
        self._by_group = {name: evolve(old, keys=keys) for name, old in self._by_group.items()}

    def register(self, connection: Connection, request: RegisterUsers, users: Users) -> None:
        is_new = connection.id not in self._by_connection
        accounts = Accounts(users, request.cluster_name, self._keys)
        self._by_connection[connection.id] = _Registration(request, accounts)
        members = (
            entry
            for entry in reversed(self._by_connection.values())
            if entry.request.broker_name == request.broker_name
        )
        newest = max(members, key=lambda entry: entry.request.version)
        self._by_group[request.broker_name] = newest.accounts
        self._drop_disconnected_groups()
        if is_new:
            connection.on_close(partial(self._forget, connection.id))

    def _forget(self, connection_id: int) -> None:
        del self._by_connection[connection_id]
        if self._by_connection:
            self._drop_disconnected_groups()

    def _drop_disconnected_groups(self) -> None:
        connected = {entry.request.broker_name for entry in self._by_connection.values()}
        self._by_group = {
            name: users for name, users in self._by_group.items() if name in connected
        }


@define(eq=False)
class UserRegistrations:
    """Handles user registrations from brokers (code 59003)."""

    guard: Guard
    registered: RegisteredUsers

    @handles(RegisterUsers)
    def register(self, request: RegisterUsers, context: RequestContext) -> Response[None]:
        if not self.guard.checks:
            return Response()
        if self.guard.caller(context).name != SERVER_USER:
            raise Refused("only brokers may register users", code=ResponseCode.NO_PERMISSION)
        users = Users()
        try:
            for user in msgspec.json.decode(context.frame.body, type=list[User]):
                users.put(user)
        except msgspec.DecodeError as error:
            raise Refused(f"invalid user list in the request body: {error}") from error
        self.registered.register(context.connection, request, users)
        return Response()

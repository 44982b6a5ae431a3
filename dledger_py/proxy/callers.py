"""Identifies the client that made a call, and checks its permissions.

Invariant: every permission check uses the latest accounts, and ignores any account whose secret
differs from the caller's. An open stream therefore loses its permissions when the user is disabled
or the secret changes.
"""

from collections.abc import Mapping
from math import inf

from attrs import define, evolve, field

from dledger_py.access.forwarding import BORN_HOST, proxied_fields
from dledger_py.access.permissions import SUB, Actions, Permission, on_group, on_topic
from dledger_py.client.credentials import Credentials
from dledger_py.proxy.names import check_group, check_topic
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.statuses import ProxyError
from dledger_py.proxy.users import UserTables


@define(eq=False)
class Caller:
    """The client that makes a call.

    For speed, the class is not frozen: an instance is created for every call.
    """

    client_id: str
    metadata: Mapping[str, str] = field(repr=False)
    remote: tuple[str, int]
    deadline: float
    _users: UserTables | None
    """The user tables, or None if no cluster key is configured."""
    _credentials: Credentials | None
    """The caller's credentials, or None if the call did not have a valid signature."""

    @property
    def user(self) -> str:
        return self._credentials.access_key if self._credentials else ""

    @property
    def owner(self) -> str:
        """The user, or else the address, whose share of the proxy's limits the client uses."""
        credentials = self._credentials
        return f"user {credentials.access_key}" if credentials else f"host {self.remote[0]}"

    @property
    def key(self) -> tuple[str, str]:
        """The client's user and client id. The id alone is not unique across users."""
        return self.user, self.client_id

    @property
    def address(self) -> str:
        return f"{self.remote[0]}:{self.remote[1]}"

    def detached(self) -> Caller:
        """Return a copy without a deadline, for requests that outlive the call."""
        return evolve(self, deadline=inf)

    def topic(self, resource: pb.Resource, actions: Actions) -> str:
        """Validate a topic and return its name.

        **Raises** ProxyError if the name is invalid, or if the caller may not perform any of the
        actions.
        """
        return self.topic_named(resource.name, actions)

    def topic_named(self, name: str, actions: Actions) -> str:
        """Like `topic`, for a name that is not part of a protobuf message."""
        check_topic(name)
        if self._users:
            self._require(self._users, on_topic(name, actions))
        return name

    def group(self, resource: pb.Resource) -> str:
        """Validate a consumer group and return its name.

        **Raises** ProxyError if the name is invalid or the caller is not allowed to use the group.
        """
        name = resource.name
        check_group(name)
        if self._users:
            self._require(self._users, on_group(name, SUB))
        return name

    def has_permission(self, permission: Permission, broker: str) -> bool:
        """Check whether the given broker group would grant the caller this permission."""
        users = self._users
        return (
            users is None
            or users.is_open(broker)
            or self._has_permission(users, permission, broker)
        )

    def signed(self, fields: dict[str, str], body: bytes) -> dict[str, str]:
        """Return the request fields, signed so that a broker attributes them to this client."""
        if self._users is None:
            return fields
        if self._credentials:
            fields = self._credentials.signed(fields, body)
        return proxied_fields(fields, client=self.address, keys=self._users.keys)

    def as_consumer(self) -> ConsumerSender:
        return ConsumerSender(self, self.deadline)

    def _has_permission(
        self, users: UserTables, permission: Permission, broker: str | None
    ) -> bool:
        if self._credentials is None:
            return False
        secret = self._credentials.secret_key.encode()
        accounts = users.find(self.user, broker)
        return any(
            account.secret == secret and account.has_permission(permission, self.remote[0])
            for account in accounts
        )

    def _require(self, users: UserTables, permission: Permission) -> None:
        if self._has_permission(users, permission, None):
            return
        reason = f"no permission for {' or '.join(permission[1])} on {permission[0]!r}"
        users.log_refusal(self.user, self.remote[0], reason)
        if users.enforces:
            raise ProxyError(pb.UNAUTHORIZED, f"access denied: user {self.user} has {reason}")


@define(eq=False)
class ConsumerSender:
    """Sends pops and renewals, from which the broker learns whose messages they are.

    They have the client's address even without a cluster key. Other requests do not need it then.
    """

    _caller: Caller
    deadline: float

    def signed(self, fields: dict[str, str], body: bytes) -> dict[str, str]:
        return self._caller.signed(fields, body) | {BORN_HOST: self._caller.address}

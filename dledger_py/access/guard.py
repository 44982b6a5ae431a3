"""Authenticates and authorises each request before its handler runs.

Invariants:
- A rejected request never reaches a handler, so it changes nothing.
- Each request is checked against the current user table. A connection does not retain permissions.
- A client is never told why its authentication failed, or whether its address caused a denial.
  These details appear only in the server's log.
- User management requests are checked in every mode. Otherwise, anyone could create a user on an
  unprotected cluster, and keep access after enforcing mode is enabled.
"""

from collections.abc import Callable, Container, Sequence
from functools import partial
from typing import Final

from attrs import define, evolve, field, frozen

from dledger_py.access import forwarding
from dledger_py.access.accounts import RESOURCE_CHARS_MAX, Account, Directory, is_signed_with
from dledger_py.access.cluster_keys import OUTDATED_KEY_FILE, SERVER_USER, ClusterKeys
from dledger_py.access.permissions import (
    PUB,
    Permission,
    alternative_permission,
    on_topic,
    required_permissions,
)
from dledger_py.access.policies import Policies
from dledger_py.access.refusals import Refusals
from dledger_py.access.secret_uses import SIGNERS, SecretUses
from dledger_py.access.settings import AccessSettings
from dledger_py.access.users import User
from dledger_py.remoting.commands.definitions import AWAITING_USERS
from dledger_py.remoting.router import Connection, Refused, RequestContext, Routes
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.schema import Malformed
from dledger_py.remoting.wire.signatures import ACCESS_KEY

AUTHENTICATION_FAILED: Final = (
    "authentication failed: check the access key and the secret key; the server's log has the"
    " reason"
)

CLIENT_IDS_MAX: Final = 64
"""The maximum number of client ids that are tracked per connection.

A normal client has only one id. Ids beyond the limit are not protected.
"""

_ANNOUNCED: Final = "announced client ids"


class AccessDenied(Refused):
    """The client failed authentication or lacks a required permission.

    `reason` is logged but is not sent to the client.
    """

    code = ResponseCode.NO_PERMISSION

    def __init__(self, reason: str, remark: str = AUTHENTICATION_FAILED) -> None:
        super().__init__(f"access denied: {remark}")
        self.reason = reason


@frozen
class RequestIdentity:
    """The account that signed a request, and the client's address.

    The account contains the user's policies as they were at the time of the request.
    """

    account: Account
    source: str

    def has_permission(self, permission: Permission) -> bool:
        return self.account.has_permission(permission, self.source)


class Guard:
    """Enforces access control on one server."""

    def __init__(
        self,
        settings: AccessSettings,
        keys: ClusterKeys | None,
        directory: Directory,
        *,
        is_current: Callable[[], bool],
        monotonic_ns: Callable[[], int],
        public_codes: Container[int] = (),
        awaits_users: Callable[[], bool] = lambda: False,
    ) -> None:
        """Create the guard.

        `is_current` reports whether the server has loaded its users. While they are loading,
        rejected clients are asked to retry. The same applies while `awaits_users` reports that a
        new broker group has none yet.
        """
        self._is_current = is_current
        self._awaits_users = awaits_users
        self._public_codes = public_codes
        self.checks = settings.mode != "disabled"
        self.enforces = settings.enforces
        self._directory = directory
        self._refusals = Refusals(monotonic_ns)
        self.secret_uses = SecretUses(monotonic_ns)
        self._client_ids = ClientIds()
        self.use_keys(keys)

    def use_keys(self, keys: ClusterKeys | None) -> None:
        """Switch to these keys. A connection that has signed with another one loses its rights."""
        self.keys = keys
        server = User(name=SERVER_USER, encrypted_secret="", is_super=True)
        secrets = keys.server_secrets if keys else ()
        self._servers = [Account(server, "", secret.encode(), Policies(())) for secret in secrets]

    def protect(self, routes: Routes) -> Routes:
        """Return the routes with this guard's checks applied."""
        return evolve(routes, admit=self.admit) if self.checks else routes

    def admit(
        self, connection: Connection, frame: Frame, permission: Permission | None = None
    ) -> None:
        """Check the permissions that the request requires, or only `permission` if it is given.

        **Raises** Refused or Malformed if the check fails and access control is enforced.
        """
        if frame.code in self._public_codes:
            return
        try:
            self._check(connection, frame, permission, enforced=self.enforces)
        except Refused, Malformed:
            if self.enforces:
                raise

    def require(self, context: RequestContext, permission: Permission) -> None:
        """Check a permission that only the handler can determine.

        **Raises** the same errors as `admit`.
        """
        if self.checks:
            self.admit(context.connection, context.frame, permission)

    def restricted_requester(self, context: RequestContext) -> RequestIdentity | None:
        """Check the request again and return its signer, or None if the client is unrestricted.

        **Raises** the same errors as `admit`.
        """
        if not self.checks:
            return None
        try:
            account, source = self._check(
                context.connection, context.frame, None, enforced=self.enforces
            )
        except Refused, Malformed:
            if self.enforces:
                raise
            return None
        return None if account.user.is_super else RequestIdentity(account, source)

    def caller(self, context: RequestContext) -> User:
        """Check the request regardless of the mode, and return the user that signed it.

        **Raises** Refused if the check fails or the server has no cluster key.
        """
        if self.keys is None:
            raise Refused("this server has no users, because access.key_file is not set")
        account, _source = self._check(context.connection, context.frame, None, enforced=True)
        return account.user

    def publisher_secret(
        self, connection: Connection, access_key: str, topic: str, source: str = ""
    ) -> bytes | None:
        """Return the user's secret if the user may send to the topic over this connection.

        The user must already have signed a request on the connection. If the result is None, the
        caller must check the request with `admit`. `source` is the verified address of the client
        of a forwarded request.
        """
        return self._secret_for(connection, access_key, on_topic(topic.strip(), PUB), source)

    def connection_has_permission(self, connection: Connection, permission: Permission) -> bool:
        """Check whether any of the connection's authenticated users has the permission.

        This determines which data the server may push to the client.
        """
        signers = connection.attributes.get(SIGNERS, ())
        return not self.enforces or any(
            self._secret_for(connection, user, permission) for user in signers
        )

    def user_has_permission(self, user: str, permission: Permission, source: str) -> bool:
        """Check the current permissions of a user who has authenticated earlier."""
        return any(account.has_permission(permission, source) for account in self._accounts(user))

    def _secret_for(
        self, connection: Connection, access_key: str, permission: Permission, source: str = ""
    ) -> bytes | None:
        secret: bytes | None = connection.attributes.get(SIGNERS, {}).get(access_key)
        for account in self._accounts(access_key) if secret else ():
            if account.secret == secret and account.has_permission(
                permission, source or connection.remote[0]
            ):
                return secret
        return None

    def may_publish(self, connection: Connection, topic: str) -> bool:
        """Check whether the connection may see the messages that producers sent to the topic."""
        return self.connection_has_permission(connection, on_topic(topic, PUB))

    def producer_user(self, context: RequestContext) -> str:
        """Return the user that a producer's request is attributed to.

        The result is empty if replies are not restricted. It is also empty for proxies, which
        receive no replies.
        """
        user = context.frame.fields.get(ACCESS_KEY, "")
        return user if self.enforces and user != SERVER_USER else ""

    def record_producer(self, connection: Connection, client_id: str, user: str) -> None:
        """Record that *user*, as returned by `producer_user`, announced this client id."""
        if user:
            self._client_ids.announce(client_id, connection, user)

    def signers_of(self, connection: Connection) -> tuple[str, ...]:
        """Return the connection's authenticated users whose secrets are still valid."""
        signers: dict[str, bytes] = connection.attributes.get(SIGNERS, {})
        return tuple(
            user
            for user, secret in signers.items()
            if any(account.secret == secret for account in self._accounts(user))
        )

    def adopt(self, connection: Connection, users: Sequence[str]) -> None:
        """Mark *users* as having signed requests on this connection.

        *connection* is a local placeholder for a client that is connected to another member.
        """
        connection.attributes[SIGNERS] = {
            user: account.secret for user in users for account in self._accounts(user)[:1]
        }

    def may_receive_replies(self, connection: Connection, client_id: str) -> bool:
        """Check whether the connection may receive replies that are addressed to this client id.

        The result is False while another user's producer is connected with the same id.
        """
        return self._client_ids.users_of(client_id).issubset(connection.attributes.get(SIGNERS, ()))

    def _check(
        self, connection: Connection, frame: Frame, permission: Permission | None, *, enforced: bool
    ) -> tuple[Account, str]:
        """Return the account that has the required permissions, and the client's address."""
        name, source = frame.fields.get(ACCESS_KEY, ""), connection.remote[0]
        try:
            if not forwarding.FIELDS.isdisjoint(frame.fields):
                source = self._forwarded_from(connection, frame)
            accounts = self._authenticate(name, connection, frame, source)
            return _authorize(accounts, frame, permission, source), source
        except AccessDenied as denied:
            if name not in ("", SERVER_USER) and not self._is_current():
                raise Refused(
                    "this server is still loading user accounts, has none, or has an outdated copy",
                    code=ResponseCode.SERVICE_NOT_AVAILABLE,
                ) from None
            if name not in ("", SERVER_USER) and self._awaits_users():
                raise Refused(AWAITING_USERS, code=ResponseCode.SERVICE_NOT_AVAILABLE) from None
            self._refusals.log(
                user=name, source=source, code=frame.code, reason=denied.reason, enforced=enforced
            )
            raise

    def _forwarded_from(self, connection: Connection, frame: Frame) -> str:
        assert self.keys is not None
        source = forwarding.verified_client_address(frame.fields, self.keys)
        if source is None:
            raise AccessDenied("the request was forwarded by a server that lacks the cluster key")
        connection.mark_authenticated(SERVER_USER)
        return source

    def _authenticate(
        self, name: str, connection: Connection, frame: Frame, source: str
    ) -> Sequence[Account]:
        if not name:
            raise AccessDenied("no access key")
        accounts = self._accounts(name)
        if not accounts:
            # Compute a signature anyway, so that timing does not reveal whether the user exists.
            is_signed_with(b"", frame)
            raise AccessDenied("unknown access key")
        verified_accounts = [
            account
            for account in accounts
            if account.secret and is_signed_with(account.secret, frame)
        ]
        if not verified_accounts:
            self._refusals.count_failure(name, source)
            if name == SERVER_USER and self.keys:
                retired = self.keys.retired_server_secrets
                if any(is_signed_with(secret.encode(), frame) for secret in retired):
                    raise AccessDenied("signed with a retired cluster key", OUTDATED_KEY_FILE)
            if not any(account.secret for account in accounts):
                raise AccessDenied(
                    "access.key_file does not contain the key that encrypted the user's secret"
                )
            raise AccessDenied("wrong signature")
        if not any(account.user.enabled for account in verified_accounts):
            raise AccessDenied("the user is disabled")
        secret = verified_accounts[0].secret or b""
        signers = connection.attributes.setdefault(SIGNERS, {})
        if signers.get(name) != secret:
            if self._refusals.is_locked(name, source, secret):
                raise AccessDenied("too many invalid signatures were received this minute")
            connection.mark_authenticated(name)
            signers[name] = secret
            if forwarding.BORN_HOST not in frame.fields:
                self.secret_uses.add_connection(connection)
        if verified_accounts[0].is_old and _is_from_proxy(frame):
            self.secret_uses.add_proxied(name, secret, source)
        return verified_accounts

    def _accounts(self, name: str) -> Sequence[Account]:
        return self._servers if name == SERVER_USER else self._directory.find(name)


def _is_from_proxy(frame: Frame) -> bool:
    return forwarding.BORN_HOST in frame.fields and forwarding.FORWARDED_BY not in frame.fields


def _authorize(
    accounts: Sequence[Account], frame: Frame, permission: Permission | None, source: str
) -> Account:
    """Return the first account that has all the required permissions.

    **Raises** AccessDenied if there is none, and Malformed if the request cannot be decoded.
    """
    for account in accounts:
        if account.user.is_super and account.user.enabled:
            return account
        for required_permission in (
            (permission,) if permission else required_permissions(frame, account.cluster)
        ):
            if not account.has_permission(required_permission, source):
                break
        else:
            return account
        alternative = None if permission else alternative_permission(frame, account.cluster)
        if alternative and account.has_permission(alternative, source):
            return account
    resource, actions = required_permission
    reason = f"no permission for {' or '.join(actions)} on {resource[:RESOURCE_CHARS_MAX]!r}"
    address_note = (
        " from this address" if account.policies.allows_any(resource, actions, None) else ""
    )
    raise AccessDenied(reason + address_note, f"user {account.user.name} has {reason}")


@define(eq=False)
class ClientIds:
    """The client ids that were announced on open connections.

    Replies are addressed to a client id, and clients choose their own ids. A user who claims the id
    of another user's producer must not receive that producer's replies.
    """

    _users: dict[str, dict[int, str]] = field(factory=dict)
    """The user names, keyed by client id and then by connection id."""

    def announce(self, client_id: str, connection: Connection, user: str) -> None:
        announced_ids: set[str] = connection.attributes.setdefault(_ANNOUNCED, set())
        if client_id not in announced_ids and len(announced_ids) < CLIENT_IDS_MAX:
            announced_ids.add(client_id)
            self._users.setdefault(client_id, {})[connection.id] = user
            connection.on_close(partial(self._forget, client_id, connection.id))

    def users_of(self, client_id: str) -> set[str]:
        return set(self._users.get(client_id, {}).values())

    def _forget(self, client_id: str, connection_id: int) -> None:
        del self._users[client_id][connection_id]
        if not self._users[client_id]:
            del self._users[client_id]

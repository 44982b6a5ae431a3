"""Checks each request before its handler sees it: who signed it, and whether that user may.

Invariants:
- A refused request reaches no handler, so it changes nothing.
- Each request is checked against the users as they are now; a connection earns no permission.
- Only the log says why a client was not recognised, and whether its address was the reason.
- Requests about users are checked in every mode, so that no client of an open cluster can create
  a user that outlasts the switch to enforcing.
"""

from collections.abc import Callable, Container, Sequence
from typing import Final

from attrs import evolve, frozen

from dledger_py.access import forwarding
from dledger_py.access.accounts import RESOURCE_CHARS_MAX, Account, Directory, is_signed_with
from dledger_py.access.client_ids import ClientIds
from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys
from dledger_py.access.permissions import PUB, Need, needs_of, on_topic
from dledger_py.access.policies import Policies
from dledger_py.access.refusals import Refusals
from dledger_py.access.settings import AccessSettings
from dledger_py.access.users import User
from dledger_py.remoting.router import Connection, Refused, RequestContext, Routes
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.schema import Malformed
from dledger_py.remoting.wire.signatures import ACCESS_KEY

NOT_RECOGNISED: Final = (
    "authentication failed: check the access key and the secret key; the server's log has the"
    " reason"
)

_SIGNERS: Final = "signers"  # of a connection: user -> the secret with which it has signed there


class AccessDenied(Refused):
    """The client was not recognised, or lacks a permission. Only the log gets `reason`."""

    code = ResponseCode.NO_PERMISSION

    def __init__(self, reason: str, remark: str = NOT_RECOGNISED) -> None:
        super().__init__(f"access denied: {remark}")
        self.reason = reason


@frozen
class RequestIdentity:
    """The user that signed a request, with the policies of that moment, and its address."""

    account: Account
    source: str

    def may(self, need: Need) -> bool:
        return self.account.may(need, self.source)


class Guard:
    """The access control of one server."""

    def __init__(
        self,
        settings: AccessSettings,
        keys: ClusterKeys | None,
        directory: Directory,
        *,
        is_current: Callable[[], bool],
        monotonic_ns: Callable[[], int],
        public_codes: Container[int] = (),
    ) -> None:
        """Until the directory `is_current`, refused clients are told to try again."""
        self._is_current = is_current
        self._public_codes = public_codes
        self.checks = settings.mode != "disabled"
        self.keys = keys
        self.enforces = settings.enforces
        self._directory = directory
        self._refusals = Refusals(monotonic_ns)
        self._client_ids = ClientIds()
        server = User(name=SERVER_USER, encrypted_secret="", is_super=True)
        secrets = keys.server_secrets if keys else ()
        self._servers = [Account(server, "", each.encode(), Policies(())) for each in secrets]

    def protect(self, routes: Routes) -> Routes:
        """The routes behind this guard."""
        return evolve(routes, admit=self.admit) if self.checks else routes

    def admit(self, connection: Connection, frame: Frame, need: Need | None = None) -> None:
        """Check what the request needs, or else `need`. **Raises** Refused or Malformed, if access
        control is enforced."""
        if frame.code in self._public_codes:
            return
        try:
            self._check(connection, frame, need, enforced=self.enforces)
        except (Refused, Malformed):
            if self.enforces:
                raise

    def require(self, context: RequestContext, need: Need) -> None:
        """Check what only the handler can know. **Raises** as `admit`."""
        if self.checks:
            self.admit(context.connection, context.frame, need)

    def restricted_requester(self, context: RequestContext) -> RequestIdentity | None:
        """Check the request again, and return who signed it; None if policies do not restrict that
        client. **Raises** as `admit`."""
        if not self.checks:
            return None
        try:
            account, source = self._check(
                context.connection, context.frame, None, enforced=self.enforces
            )
        except (Refused, Malformed):
            if self.enforces:
                raise
            return None
        return None if account.user.is_super else RequestIdentity(account, source)

    def caller(self, context: RequestContext) -> User:
        """Check the request in every mode, and return who signed it. **Raises** Refused."""
        if self.keys is None:
            raise Refused("this server has no users: it runs without access.key_file")
        account, _source = self._check(context.connection, context.frame, None, enforced=True)
        return account.user

    def publisher_secret(self, connection: Connection, access_key: str, topic: str) -> bytes | None:
        """The secret of a user that has signed on this connection before, and may send to the
        topic. With None the caller leaves the request to `admit`."""
        return self._secret_for(connection, access_key, on_topic(topic, PUB))

    def connection_may(self, connection: Connection, need: Need) -> bool:
        """Whether a user that has signed on this connection has the permission. It decides what the
        server may send to a client that has not asked for it."""
        signers = connection.attributes.get(_SIGNERS, ())
        return not self.enforces or any(
            self._secret_for(connection, user, need) for user in signers
        )

    def _secret_for(self, connection: Connection, access_key: str, need: Need) -> bytes | None:
        secret: bytes | None = connection.attributes.get(_SIGNERS, {}).get(access_key)
        for account in self._accounts(access_key) if secret else ():
            if account.secret == secret and account.may(need, connection.remote[0]):
                return secret
        return None

    def may_publish(self, connection: Connection, topic: str) -> bool:
        """Whether the connection may be shown what producers have sent to the topic."""
        return self.connection_may(connection, on_topic(topic, PUB))

    def producer_user(self, context: RequestContext) -> str:
        """The user that a producer's request counts for; empty if replies are not restricted, and
        for proxies, which receive none."""
        user = context.frame.fields.get(ACCESS_KEY, "")
        return user if self.enforces and user != SERVER_USER else ""

    def note_producer(self, connection: Connection, client_id: str, user: str) -> None:
        """Remember the `producer_user` of a heartbeat."""
        if user:
            self._client_ids.announce(client_id, connection, user)

    def signers_of(self, connection: Connection) -> tuple[str, ...]:
        """The users that have signed on this connection with the secrets that they still have."""
        signers: dict[str, bytes] = connection.attributes.get(_SIGNERS, {})
        return tuple(
            user
            for user, secret in signers.items()
            if any(account.secret == secret for account in self._accounts(user))
        )

    def adopt(self, connection: Connection, users: Sequence[str]) -> None:
        """Give the stand-in for a connection to another member the `signers_of` the real one."""
        connection.attributes[_SIGNERS] = {
            user: account.secret for user in users for account in self._accounts(user)[:1]
        }

    def may_receive_replies(self, connection: Connection, client_id: str) -> bool:
        """False while a producer of another user is connected with the same client id."""
        return self._client_ids.users_of(client_id).issubset(
            connection.attributes.get(_SIGNERS, ())
        )

    def _check(
        self, connection: Connection, frame: Frame, need: Need | None, *, enforced: bool
    ) -> tuple[Account, str]:
        """The account that has the permissions, and the address of the client."""
        name, source = frame.fields.get(ACCESS_KEY, ""), connection.remote[0]
        try:
            if not forwarding.FIELDS.isdisjoint(frame.fields):
                source = self._forwarded_from(connection, frame)
            accounts = self._authenticate(name, connection, frame, source)
            return _authorize(accounts, frame, need, source), source
        except AccessDenied as denied:
            if name not in ("", SERVER_USER) and not self._is_current():
                raise Refused(
                    "this server is still loading the users and their policies",
                    code=ResponseCode.SERVICE_NOT_AVAILABLE,
                ) from None
            self._refusals.log(
                user=name, source=source, code=frame.code, reason=denied.reason, enforced=enforced
            )
            raise

    def _forwarded_from(self, connection: Connection, frame: Frame) -> str:
        assert self.keys is not None
        source = forwarding.confirmed_source(frame.fields, self.keys)
        if source is None:
            raise AccessDenied("forwarded by a sender that does not have the cluster key")
        connection.mark_authenticated()
        return source

    def _authenticate(
        self, name: str, connection: Connection, frame: Frame, source: str
    ) -> Sequence[Account]:
        if not name:
            raise AccessDenied("no access key")
        accounts = self._accounts(name)
        if not accounts:
            is_signed_with(b"", frame)  # takes about as long as a wrong signature
            raise AccessDenied("unknown access key")
        signed = [each for each in accounts if each.secret and is_signed_with(each.secret, frame)]
        if not signed:
            self._refusals.count_failure(name, source)
            if not any(each.secret for each in accounts):
                raise AccessDenied("access.key_file lacks the key that encrypted the user's secret")
            raise AccessDenied("wrong signature")
        if not any(each.user.enabled for each in signed):
            raise AccessDenied("the user is disabled")
        signers = connection.attributes.setdefault(_SIGNERS, {})
        if signers.get(name) != signed[0].secret:
            # Random cluster keys cannot be guessed, and no client may lock the servers out.
            if name != SERVER_USER and self._refusals.is_locked(name, source):
                raise AccessDenied("too many wrong signatures in this minute")
            signers[name] = signed[0].secret
            connection.mark_authenticated()
        return signed

    def _accounts(self, name: str) -> Sequence[Account]:
        return self._servers if name == SERVER_USER else self._directory.find(name)


def _authorize(
    accounts: Sequence[Account], frame: Frame, need: Need | None, source: str
) -> Account:
    """The first of the accounts that has all permissions. **Raises** AccessDenied, Malformed."""
    for account in accounts:
        if account.user.is_super and account.user.enabled:
            return account
        for needed in (need,) if need else needs_of(frame, account.cluster):
            if not account.may(needed, source):
                break
        else:
            return account
    resource, actions = needed
    lack = f"no permission for {' or '.join(actions)} on {resource[:RESOURCE_CHARS_MAX]!r}"
    where = " from this address" if account.policies.allows_any(resource, actions, None) else ""
    raise AccessDenied(lack + where, f"user {account.user.name} has {lack}")

"""The accounts against which requests are checked.

An account is a user with a decrypted secret and with its policies indexed. A user that has two
secrets has an account for each.
"""

import hmac
from collections.abc import Iterator, Sequence
from typing import Final, Protocol

from attrs import define, field, frozen

from dledger_py.access import forwarding
from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.permissions import Permission
from dledger_py.access.policies import Policies
from dledger_py.access.users import User, Users, split_secrets
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.signatures import SIGNATURE, compute_signature

DECISIONS_CACHED_MAX: Final = 256  # per user
RESOURCE_CHARS_MAX: Final = 270  # No topic or group has a longer name.

_UNSIGNED: Final = forwarding.FIELDS | {SIGNATURE}
_VERSION_4_9_3: Final = 399


@frozen(eq=False)
class Account:
    """A user's account in one cluster. It is replaced whenever the user is modified."""

    user: User
    cluster: str
    secret: bytes | None = field(repr=False)
    """The user's secret, or None if this server's key cannot decrypt it."""
    policies: Policies
    is_old: bool = False
    """Whether the user also has a newer secret."""
    _granted_permissions: set[tuple[Permission, str]] = field(factory=set, init=False)

    def has_permission(self, permission: Permission, source: str) -> bool:
        if (permission, source) in self._granted_permissions:
            return True
        user = self.user
        is_allowed = user.enabled and (
            user.is_super or self.policies.allows_any(*permission, source)
        )
        if is_allowed and len(permission[0]) <= RESOURCE_CHARS_MAX:
            if len(self._granted_permissions) >= DECISIONS_CACHED_MAX:
                self._granted_permissions.clear()
            self._granted_permissions.add((permission, source))
        return is_allowed


def is_signed_with(secret: bytes, frame: Frame) -> bool:
    """Check the request's signature, using a constant-time comparison."""
    signature = frame.fields.get(SIGNATURE, "").encode()
    for unsigned_fields in _unsigned_fields(frame):
        expected_signature = compute_signature(secret, frame.fields, frame.body, unsigned_fields)
        if hmac.compare_digest(expected_signature.encode(), signature):
            return True
    return False


def _unsigned_fields(frame: Frame) -> Iterator[frozenset[str]]:
    yield _UNSIGNED
    if "SecurityToken" in frame.fields:  # The Go client adds this field after signing.
        yield _UNSIGNED | {"SecurityToken"}
    # Older Java clients add this field after signing.
    if frame.version <= _VERSION_4_9_3 and "_UNIQUE_KEY_QUERY" in frame.fields:
        yield _UNSIGNED | {"_UNIQUE_KEY_QUERY"}


class Directory(Protocol):
    """The interface through which a server looks up users."""

    def find(self, name: str) -> Sequence[Account]:
        """Return the user's accounts in every broker group. A group's newest secret comes first."""


@define(eq=False)
class Accounts:
    """The `Directory` of one broker group. It reflects changes to `users` automatically."""

    users: Users
    cluster: str
    keys: ClusterKeys | None
    _accounts: dict[str, list[Account]] = field(factory=dict, init=False)

    def find(self, name: str) -> Sequence[Account]:
        user = self.users.get(name)
        if user is None or self.keys is None:
            self._accounts.pop(name, None)
            return ()
        accounts = self._accounts.get(name)
        if accounts is None or accounts[0].user is not user:
            secrets = split_secrets(self.keys.decrypt(name, user.encrypted_secret))
            policies = Policies(user.entries)
            accounts = self._accounts[name] = [
                Account(user, self.cluster, secret, policies, is_old=age > 0)
                for age, secret in enumerate(secrets or [None])
            ]
        return accounts

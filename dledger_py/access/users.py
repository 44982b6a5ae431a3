"""The users of one broker group, with their policies."""

import re
from collections.abc import Iterable, Iterator
from typing import Final

from attrs import define, field, frozen

from dledger_py.access.policies import PolicyRule

TABLE_BYTES_MAX: Final = 4 << 20
"""The maximum size of the user table, which is sent to a name server in one request.

The limit allows about 4,000 users with seven entries each. The outcome of replicated commands
depends on the limit, so a change to it must be rolled out as an upgrade.
"""

_RECORD_BYTES: Final = 100  # The size of a user or entry in JSON, excluding its names.


@frozen(kw_only=True)
class User:
    """A user. Users are stored on disk, so the field names must not change."""

    name: str
    encrypted_secret: str = field(repr=False)
    """The user's secrets, which are encrypted as one text. See `split_secrets`."""
    is_super: bool = False
    """Whether the user is a super user, which has all permissions."""
    enabled: bool = True
    entries: tuple[PolicyRule, ...] = ()

    @property
    def size_bytes(self) -> int:
        """The size of this user's record, as counted against `TABLE_BYTES_MAX`."""
        texts = [self.name, self.encrypted_secret]
        for entry in self.entries:
            texts += (entry.resource, *entry.sources)
        return _RECORD_BYTES * (1 + len(self.entries)) + len("".join(texts).encode())


@define
class Users:
    """A table of users, keyed by name."""

    _users: dict[str, User] = field(factory=dict)
    _size_bytes: int = 0

    def __iter__(self) -> Iterator[User]:
        """Iterate over the users in order of name."""
        return (self._users[name] for name in sorted(self._users))

    def get(self, name: str) -> User | None:
        return self._users.get(name)

    def has_room(self, user: User) -> bool:
        """Check whether the table has room to add or update this user."""
        old_user = self._users.get(user.name)
        return (
            self._size_bytes + user.size_bytes - (old_user.size_bytes if old_user else 0)
            <= TABLE_BYTES_MAX
        )

    def put(self, user: User) -> None:
        self.drop(user.name)
        self._users[user.name] = user
        self._size_bytes += user.size_bytes

    def drop(self, name: str) -> None:
        if user := self._users.pop(name, None):
            self._size_bytes -= user.size_bytes


def split_secrets(decrypted: bytes | None) -> list[bytes]:
    """Return the secrets in a user's decrypted text, which has one per line, the newest first.

    A user has one secret, or two during a rotation (from feature level 10).
    """
    return decrypted.split(b"\n") if decrypted else []


def join_secrets(secrets: Iterable[bytes]) -> str:
    """Return the text to encrypt for a user's secrets."""
    return b"\n".join(secrets).decode()


def check_name(name: str) -> None:
    """Raise ValueError if `name` is not a valid user name. The error omits the name."""
    if not re.fullmatch(r"[A-Za-z0-9_.@-]{1,128}", name):
        raise ValueError(
            "a user name must consist of 1 to 128 letters, digits or the characters _ . @ -"
        )


def check_secret(secret_key: str) -> None:
    """Raise ValueError if `secret_key` is not a valid secret. The error omits the secret."""
    if not (secret_key.strip() and len(secret_key) <= 256 and secret_key.isprintable()):
        raise ValueError("a secret must be one line of 1 to 256 printable characters")

"""The users of one broker group, with their policies."""

import re
from collections.abc import Iterator
from typing import Final

from attrs import define, field, frozen

from dledger_py.access.policies import PolicyRule

TABLE_BYTES_MAX: Final = 4 << 20
"""All users travel to a name server in one request: about 4,000 with seven entries each. It decides
replies, so raising it is an upgrade."""

_RECORD_BYTES: Final = 100  # a user or entry as JSON, without its names


@frozen(kw_only=True)
class User:
    """It is stored: its fields never change."""

    name: str
    encrypted_secret: str = field(repr=False)
    is_super: bool = False
    """A super user may do everything."""
    enabled: bool = True
    entries: tuple[PolicyRule, ...] = ()

    @property
    def size_bytes(self) -> int:
        """What it counts towards `TABLE_BYTES_MAX`."""
        texts = [self.name, self.encrypted_secret]
        for entry in self.entries:
            texts += (entry.resource, *entry.sources)
        return _RECORD_BYTES * (1 + len(self.entries)) + len("".join(texts).encode())


@define
class Users:
    """Users by name."""

    _users: dict[str, User] = field(factory=dict)
    _size_bytes: int = 0

    def __iter__(self) -> Iterator[User]:
        """Sorted by name."""
        return (self._users[name] for name in sorted(self._users))

    def get(self, name: str) -> User | None:
        return self._users.get(name)

    def has_room(self, user: User) -> bool:
        """Whether the user can be added, or replace the one of its name."""
        old = self._users.get(user.name)
        return (
            self._size_bytes + user.size_bytes - (old.size_bytes if old else 0) <= TABLE_BYTES_MAX
        )

    def put(self, user: User) -> None:
        self.drop(user.name)
        self._users[user.name] = user
        self._size_bytes += user.size_bytes

    def drop(self, name: str) -> None:
        if user := self._users.pop(name, None):
            self._size_bytes -= user.size_bytes


def check_name(name: str) -> None:
    """**Raises** ValueError, without quoting it, if brokers take no user of this name."""
    if not re.fullmatch(r"[A-Za-z0-9_.@-]{1,128}", name):
        raise ValueError("a user's name has 1 to 128 letters, digits and _ . @ -")


def check_secret(secret_key: str) -> None:
    """**Raises** ValueError, without quoting it, if it cannot be a secret."""
    if not (secret_key.strip() and len(secret_key) <= 256 and secret_key.isprintable()):
        raise ValueError("a secret is one line of 1 to 256 printable characters")

"""Describes how one broker or name server is protected, as it reports that itself."""

from collections.abc import Mapping
from typing import Final, Self

import msgspec

_KEY: Final = "dledgerProtection"


class ServerProtection(msgspec.Struct, frozen=True, kw_only=True):
    """What one server enforces, and the problems of its certificates and keys."""

    access_mode: str
    tls_mode: str
    plain_text_from: tuple[str, ...] = ()
    anonymous_routes: bool = False
    admits_unproven_members: bool = False
    """Whether a process with neither the cluster key nor a certificate can connect as a member."""
    has_plain_text_members: bool | None = None
    """Whether members connect without TLS, or None if the server has no other members."""
    expires_in_s: dict[str, float] = {}
    """The remaining lifetime of each certificate that an operator must renew soon, by purpose."""
    rejected_files: dict[str, str] = {}
    """Why the server does not use a changed file, by the file's purpose."""
    key_fingerprint: str = ""
    """A value that is equal on servers with equal keys, or empty unless access is enforced."""
    is_rotating_key: bool = False
    """Whether the server accepts more than one cluster key."""
    locked_out_users: tuple[str, ...] = ()
    """Some of the users that are rejected because no key decrypts their secret."""

    @classmethod
    def of_table(cls, table: Mapping[str, str]) -> Self | None:
        """Read the report from a broker's runtime statistics or a name server's settings."""
        try:
            return msgspec.json.decode(table[_KEY], type=cls)
        except KeyError, msgspec.DecodeError:
            return None

    def to_table(self) -> dict[str, str]:
        """Return the report as a part of the runtime statistics or the settings."""
        return {_KEY: msgspec.json.encode(self).decode()}

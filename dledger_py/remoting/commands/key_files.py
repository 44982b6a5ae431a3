"""The requests that inspect and replace a server's key file. These are extensions."""

from typing import Final

from attrs import frozen

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Request

REPLACED: Final = "replaced"
UNEXPECTED: Final = "unexpected"
UNWRITABLE: Final = "unwritable"


@frozen(kw_only=True)
class GetKeyStatus(Request[None]):
    """Get the `KeyStatus` of a broker or name server. Code 59250."""

    code = RequestCode.GET_KEY_STATUS


@frozen(kw_only=True)
class ProxyKeys:
    """The keys that a gRPC proxy last reported to a broker."""

    host: str
    fingerprint: str


@frozen(kw_only=True)
class KeyStatus:
    """The keys that a server is using. It contains no secrets."""

    fingerprint: str = ""
    """The `ClusterKeys.fingerprint` of the keys in use. It is empty if there is no key file."""
    replaces: str = ""
    """The fingerprint before the latest step of a rotation."""
    is_rotating: bool = False
    """Whether the server accepts several keys, as it does until a rotation is complete."""
    authorities: tuple[str, ...] = ()
    """The identifiers of the certificate authorities. The first one issues."""
    file: str = ""
    problem: str = ""
    """Why the file's present contents are not in use, or empty if they are."""
    locked_out_users: tuple[str, ...] = ()
    """Some of a broker's users whose secrets none of its keys decrypts."""
    members: tuple[str, ...] = ()
    """The client addresses of the other members of a broker's group, at all sites."""
    name_servers: tuple[str, ...] = ()
    """A broker's `namesrv` setting."""
    proxies: tuple[ProxyKeys, ...] = ()
    """The gRPC proxies that are reading users from this broker."""


@frozen(kw_only=True)
class ReplaceKeyFile(Request[None]):
    """Replace the key file of a broker or name server. Code 59251.

    The body is the result of `ClusterKeys.seal`, and the response body is a `KeyFileOutcome`.
    """

    code = RequestCode.REPLACE_KEY_FILE


@frozen(kw_only=True)
class KeyFileOutcome:
    """The result of `ReplaceKeyFile`."""

    outcome: str
    """`REPLACED` if the new keys are on disk and in use. Otherwise, the file is unchanged."""
    reason: str = ""

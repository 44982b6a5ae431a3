"""The requests that compare and copy the definitions of broker groups. These are extensions.

See also: `remoting.definition_tables` reads and compares the responses.
"""

from collections.abc import Mapping
from typing import Final

from attrs import Factory, field, frozen

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Request

USER: Final = "user"
GROUP: Final = "group"
TOPIC: Final = "topic"
NOUNS: Final = {USER: "user", GROUP: "consumer group", TOPIC: "topic"}
"""The kinds of definitions, and what messages call them."""

SUPPORT_KEY: Final = "comparesDefinitions"
"""The key in the runtime statistics of every broker that handles these requests."""

AWAITING_USERS: Final = "this broker group is new, and has yet to obtain the cluster's users"
"""The remark of the SERVICE_NOT_AVAILABLE response with which such a group refuses a user."""

USERS_PER_REQUEST_MAX: Final = 500
"""The number of users in one `CopyUsers` request, which becomes one log entry."""

Fingerprint = Mapping[str, str]
"""A hash of each part of a definition that does not have its default value."""


@frozen(kw_only=True)
class GetDefinitionSummary(Request[None]):
    """Get the leader's `DefinitionSummary`. Code 59130."""

    code = RequestCode.GET_DEFINITION_SUMMARY
    with_digests: bool = False


@frozen(kw_only=True)
class DefinitionSummary:
    """What one needs to know about a broker group before reading its definitions."""

    age_ms: int | None = None
    """The time since the group was founded, or None if an earlier release founded it."""
    is_adopting: bool = False
    """Whether the group has yet to obtain the definitions of any older groups."""
    waits_for: str = ""
    """What delays the adoption. It is empty if no older group is known."""
    has_topics: bool = False
    """Whether the group has any topic that the brokers do not create for themselves."""
    digests: Mapping[str, str] = Factory(dict)
    """A hash for each kind. If all groups have the same one, no definition of that kind differs."""
    changed_settings: Mapping[str, str] = Factory(dict)
    """The settings that `updateBrokerConfig` has changed in the group's log."""


@frozen(kw_only=True)
class GetDefinitions(Request[None]):
    """Get the `DefinitionPage` that follows the name `after`. Code 59131."""

    code = RequestCode.GET_DEFINITIONS
    kind: str
    after: str = ""
    with_deletions: bool = False
    with_contents: bool = False


@frozen(kw_only=True)
class Definition:
    """A user, consumer group or topic in one broker group."""

    name: str
    fingerprint: Fingerprint | None = None
    """It is None if the definition does not exist."""
    changed_ms: int | None = None
    """The time of the latest change or of the deletion, if one is recorded."""
    content: bytes = field(default=b"", repr=False)
    """The definition as it is stored, for another broker."""


@frozen(kw_only=True)
class DefinitionPage:
    """Definitions of one kind, sorted by name. Unlike other bodies, msgspec encodes this one."""

    definitions: tuple[Definition, ...]
    is_last: bool
    now_ms: int
    """The group time. The clocks of broker groups are independent."""
    is_adopting: bool
    creates_missing: bool
    """Whether the broker group creates a missing definition, with default settings, on demand."""


@frozen(kw_only=True)
class CopyUsers(Request[None]):
    """Make the users in a `UserNames` body the same as in another broker group. Code 59132."""

    code = RequestCode.COPY_USERS
    source: str
    """The name of a broker group in the same cluster. A user that it lacks is deleted."""


@frozen(kw_only=True)
class UserNames:
    """The body of `CopyUsers`."""

    names: tuple[str, ...] = ()

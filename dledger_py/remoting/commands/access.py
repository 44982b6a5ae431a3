"""Requests that manage users and their policies, as in RocketMQ's ACL 2.0."""

from attrs import field, frozen

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Reply, Request


@frozen(kw_only=True)
class UserInfo:
    """A user. An update leaves omitted fields unchanged. Responses never contain the password."""

    username: str | None = None
    password: str | None = field(default=None, repr=False)
    user_type: str | None = None
    """Either `Super` or `Normal`."""
    user_status: str | None = None
    """Either `enable` or `disable`."""
    added_password: str | None = field(default=None, repr=False)
    """An extension for updates: a second secret. The oldest secret stays valid."""
    drops_old_password: bool | None = None
    """An extension for updates: keep only the newest secret."""
    has_two_secrets: bool | None = None
    """An extension for responses, which is present only if it is true."""
    newest_secret_fingerprint: str | None = None
    """An extension for `GetUser.with_rotation`. It is absent if two secrets cannot be stored."""
    old_secret_sources: tuple[str, ...] | None = None
    """An extension for `GetUser.with_rotation`: this member's clients that use the old secret."""


@frozen(kw_only=True)
class PolicyEntryInfo:
    """A rule that allows or denies actions on a resource, such as Pub on `Topic:orders*`."""

    resource: str
    actions: tuple[str, ...] = ()
    source_ips: tuple[str, ...] = ()
    """The source addresses and networks that the rule applies to. If empty, all addresses match."""
    decision: str = ""
    """Either `Allow` or `Deny`."""


@frozen(kw_only=True)
class PolicyInfo:
    """A list of a user's policy entries.

    The type is `Custom` or `Default`. Default entries apply only if no Custom entry matches.
    """

    policy_type: str = "Custom"
    entries: tuple[PolicyEntryInfo, ...] = ()


@frozen(kw_only=True)
class AclInfo:
    """The policies of the subject `User:<name>`."""

    subject: str = ""
    policies: tuple[PolicyInfo, ...] = ()


@frozen(kw_only=True)
class CreateUser(Request[None]):
    """Create a user. The request body is a `UserInfo`. Code 3001."""

    code = RequestCode.AUTH_CREATE_USER
    username: str = ""


@frozen(kw_only=True)
class UpdateUser(Request[None]):
    """Update a user. The request body is a `UserInfo`. Code 3002."""

    code = RequestCode.AUTH_UPDATE_USER
    username: str = ""


@frozen(kw_only=True)
class DeleteUser(Request[None]):
    """Delete a user and the user's policies. Code 3003."""

    code = RequestCode.AUTH_DELETE_USER
    username: str = ""


@frozen(kw_only=True)
class GetUser(Request[None]):
    """Get a user. The response body is a `UserInfo`, or empty if the user does not exist. Code
    3004.
    """

    code = RequestCode.AUTH_GET_USER
    username: str = ""
    with_rotation: bool | None = None
    """An extension that asks for the state of the user's secrets."""


@frozen(kw_only=True)
class ListUsers(Request[None]):
    """List the users whose names contain `filter`. The response body is an array of `UserInfo`.
    Code 3005.
    """

    code = RequestCode.AUTH_LIST_USER
    filter: str = ""


@frozen(kw_only=True)
class CreateAcl(Request[None]):
    """Add policy entries, replacing any existing entries for the same resources. The request body
    is an `AclInfo`. Code 3006.
    """

    code = RequestCode.AUTH_CREATE_ACL
    subject: str = ""


@frozen(kw_only=True)
class UpdateAcl(Request[None]):
    """Add or replace policy entries, exactly as `CreateAcl` does. Code 3007."""

    code = RequestCode.AUTH_UPDATE_ACL
    subject: str = ""


@frozen(kw_only=True)
class DeleteAcl(Request[None]):
    """Delete a user's policy entry for one resource, or all of the user's policies. Code 3008."""

    code = RequestCode.AUTH_DELETE_ACL
    subject: str = ""
    policy_type: str = ""
    resource: str = ""


@frozen(kw_only=True)
class GetAcl(Request[None]):
    """Get a user's policies. The response body is an `AclInfo`, or empty if there are none. Code
    3009.
    """

    code = RequestCode.AUTH_GET_ACL
    subject: str = ""


@frozen(kw_only=True)
class ListAcls(Request[None]):
    """List policies. The subject must contain `subject_filter`, and the resource must contain
    `resource_filter`. The response body is an array of `AclInfo`. Code 3010.
    """

    code = RequestCode.AUTH_LIST_ACL
    subject_filter: str = ""
    resource_filter: str = ""


@frozen(kw_only=True)
class RegisterUsers(Request[None]):
    """Register the users of a broker group with a name server. The request body is an array of
    `access.users.User`. Code 59003.
    """

    code = RequestCode.REGISTER_USERS
    cluster_name: str
    broker_name: str
    version: int
    """The index of the last log entry that the broker has applied."""


@frozen(kw_only=True)
class UserTableReply(Reply):
    """The response to `GetUserTable`.

    The body has the same format as in `RegisterUsers`, or is empty if the request's digest is still
    current. `leads` is true if the broker is the leader, and `enforces` is true if the broker
    enforces access control.
    """

    cluster_name: str
    digest: str
    version: int
    leads: bool
    enforces: bool


@frozen(kw_only=True)
class GetUserTable(Request[UserTableReply]):
    """Get the users of a broker group. Proxies send this request to brokers. Code 59004."""

    code = RequestCode.GET_USER_TABLE
    digest: str = ""
    key_fingerprint: str | None = None
    """The fingerprint of a proxy's key file, for `key_files.KeyStatus`."""

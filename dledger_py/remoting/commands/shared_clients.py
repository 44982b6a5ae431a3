"""Requests by which the members of a group share their clients. They are not RocketMQ's."""

from enum import IntEnum

from attrs import frozen

from dledger_py.remoting.commands.heartbeats import ConsumerData
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Int32, Reply, Request


class Presence(IntEnum):
    """What is known about a client's connection."""

    CONNECTED = 0
    UNCERTAIN = 1  # its member is out of reach, so the client is probably reconnecting
    DISCONNECTED = 2
    UNREGISTERED = 3


@frozen(kw_only=True)
class SharedClient:
    """One client in one producer group or consumer group."""

    client_id: str
    group: str
    is_consumer: bool
    producer_user: str = ""
    """Under access control, the user that has announced this producer. Producers of different users
    are kept apart, so that every member can refuse replies to a client id that both claim."""
    presence: Presence
    connection: str
    """Identifies the connection among those of all members, across restarts."""
    host: str = ""
    port: int = 0
    language: str = ""
    version: int = 0
    users: tuple[str, ...] = ()
    """The users that have signed requests on the connection."""
    consumer: ConsumerData | None = None
    age_ms: int = 0
    """The time since the client's last heartbeat, or since it unregistered."""
    left_ms: int = 0
    """The time until this record expires."""


@frozen(kw_only=True)
class SharedClients:
    """The body of the response to `GetSharedClients`."""

    position: int
    """The value of `after` for the next request on this connection."""
    clients: tuple[SharedClient, ...] = ()


@frozen(kw_only=True)
class GetSharedClients(Request[None]):
    """The clients that have changed after a position; 0 requests all of them. The member holds the
    request for a moment if none has changed. Code 59006."""

    code = RequestCode.GET_SHARED_CLIENTS
    after: int


@frozen(kw_only=True)
class SharedClientReply(Reply):
    """The code and remark of the client's response; the body is the client's too."""

    client_code: Int32 = 0
    client_remark: str | None = None


@frozen(kw_only=True)
class CallSharedClient(Request[SharedClientReply]):
    """Send a request, with this body, to a client of the member. Code 59007."""

    code = RequestCode.CALL_SHARED_CLIENT
    connection: str
    client_code: Int32
    client_fields: str
    """The header fields of the request, as a JSON object."""
    one_way: bool = False

"""Builds the copy of a client's request that a member forwards to another member."""

from msgspec.structs import replace

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.forwarding import forwarded_fields
from dledger_py.remoting.router import RequestContext, ResponseWriter
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.frame import WAS_ONE_WAY, Frame


def forwarded_frame(
    context: RequestContext, member: str, keys: ClusterKeys | None, opaque: int = 0
) -> Frame:
    """Copy a request, adding the forwarding member's name and the client's address.

    The copy always needs a response. A flag marks a one-way commit, because a new field would break
    the client's signature. Sends are not marked, because the compiled path accepts no flags.
    """
    frame, client = context.frame, address_of(context.connection)
    fields = forwarded_fields(frame.fields, member=member, client=client, keys=keys)
    is_marked = frame.is_one_way and frame.code == RequestCode.UPDATE_CONSUMER_OFFSET
    return replace(frame, fields=fields, flag=WAS_ONE_WAY if is_marked else 0, opaque=opaque)


def address_of(connection: ResponseWriter) -> str:
    """Return a client's address in the form that a forwarded request carries."""
    return f"{connection.remote[0]}:{connection.remote[1]}"

"""Decodes the MessagePack bodies of the requests that export and resend messages."""

from typing import TypeVar

import msgspec

from dledger_py.broker.errors import InvalidParameter
from dledger_py.remoting.router import RequestContext

T = TypeVar("T")


def request_body(context: RequestContext, kind: type[T]) -> T:
    """Decode the body of a request. **Raises** InvalidParameter if it is not a `kind`."""
    try:
        return msgspec.msgpack.decode(context.frame.body, type=kind)
    except msgspec.MsgspecError as error:
        raise InvalidParameter(f"invalid request body: {error}") from error

"""The layout shared by commands that store messages conditionally.

    offset  size  field                                    integers are big-endian
    0       1     tag
    1       1     version
    2       4     size of the header
    6       ...   the header, as CBOR
    ...     ...   a complete `PutMessages`, up to the end of the payload

As in `PutMessages`, the records are at the end of the payload, so that they can be read in place.

See also: `moves.Move` and `commands.pops.DueMessages` define the headers.
"""

from collections.abc import Sequence
from typing import Final

from dledger_py.broker.state import put_messages
from dledger_py.broker.state.cbor import Primitives, decode, encode
from dledger_py.broker.state.errors import MalformedCommand, UnknownCommand
from dledger_py.broker.state.put_messages import encode_put_messages
from dledger_py.native.interface import MessageTuple

_SIZE_BYTES: Final = 4
_HEAD_OFFSET: Final = 2 + _SIZE_BYTES


def encode_conditional_put(
    tag: int, version: int, head: Primitives, stamped_ms: int, messages: Sequence[MessageTuple]
) -> bytes:
    """Encode the payload of a command from its header and its messages."""
    encoded_head = encode(head)
    size = len(encoded_head).to_bytes(_SIZE_BYTES, "big")
    return bytes((tag, version)) + size + encoded_head + encode_put_messages(stamped_ms, messages)


def split_conditional_put(view: memoryview, version: int, name: str) -> tuple[Primitives, int]:
    """Return a payload's decoded header and the offset of the embedded `PutMessages`.

    `name` identifies the command in error messages.

    **Raises** `UnknownCommand` if the payload has a different version, and `MalformedCommand` if it
    is invalid.
    """
    if view[1] != version:
        raise UnknownCommand(view[0], view[1])
    head_bytes = int.from_bytes(view[2:_HEAD_OFFSET], "big")
    messages_at = _HEAD_OFFSET + head_bytes
    if messages_at + 2 > len(view):
        raise MalformedCommand(
            f"{name}: a header of {head_bytes} bytes does not fit in a payload of {len(view)} bytes"
        )
    if view[messages_at] != put_messages.TAG:
        raise MalformedCommand(
            f"{name}: expected a PutMessages after the header, found tag {view[messages_at]}"
        )
    return decode(bytes(view[_HEAD_OFFSET:messages_at])), messages_at

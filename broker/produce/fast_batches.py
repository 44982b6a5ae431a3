"""The compiled encoder for batches that reach `SendHandler`, such as very large ones.

It requires plain messages. Tags are the only optional feature that it supports. For any other
batch, including a malformed one, it has no side effects. The whole batch then goes through
`MessageEncoder`, which encodes it or rejects it with a reason.
"""

from typing import Final, NamedTuple

from dledger_py import native
from dledger_py.broker.produce.routing import ROUTING_PROPERTIES
from dledger_py.broker.produce.unsupported_properties import UNSUPPORTED_PROPERTIES
from dledger_py.broker.state.put_messages import Message
from dledger_py.remoting.wire import properties as props

# The fast path is skipped if any of these strings appears anywhere in the properties.
_SLOW_PATH_MARKERS: Final = tuple(
    word.encode()
    for word in (
        props.DELAY,
        props.TIMER_DELIVER_MS,
        props.START_DELIVER_TIME,
        props.TRANSACTION_PREPARED,
        *ROUTING_PROPERTIES,
        *UNSUPPORTED_PROPERTIES,
    )
)


class SharedFields(NamedTuple):
    """The fields that all records in a batch share."""

    topic: str
    queue_id: int
    sys_flag: int
    born_ms: int
    born_host: bytes
    stored_ms: int
    store_host: bytes
    reconsume_times: int


def fast_batch(
    batch: bytes, fields: SharedFields, messages_max: int, records_bytes_max: int
) -> list[Message] | None:
    """Encode a batch for a topic whose filter type is `SINGLE_TAG`.

    Return None if the extension is missing, if the batch is empty or too large, or if the compiled
    code cannot handle one of its messages.
    """
    if not native.compiled:
        return None
    return native.compiled.encode_batch(
        batch, fields, _SLOW_PATH_MARKERS, messages_max, records_bytes_max, Message
    )

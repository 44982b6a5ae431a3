"""Forwards sends with the C code and with Python, for the tests that compare them."""

from msgspec.structs import replace

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.forwarding import (
    forwarded_fields,
)
from dledger_py.broker.leadership.links import FIRST_ID
from dledger_py.remoting.wire.frame import (
    Frame,
    Framer,
    encode_frame,
    encode_response,
)
from tests.native.broker_pairs import GuardedPair

CLIENT = "192.0.2.7:4444"


def keys_of(pair: GuardedPair) -> ClusterKeys:
    return pair.brokers[1].context.guard.keys


def forwarded(data: bytes, keys: ClusterKeys | None, client: str = CLIENT, **changed: str) -> bytes:
    (frame,) = Framer().feed(data)
    fields = forwarded_fields(frame.fields, member="n1", client=client, keys=keys)
    return encode_frame(replace(frame, fields=fields | changed))


def copy(both, data: bytes, pair: GuardedPair | None = None, requests_max: int = 100):
    """Call `forward_sends` as the follower n1, with the access control of `pair` if it is given."""
    follower = pair and pair.brokers[1]
    return both.forward_sends(
        memoryview(data),
        follower and follower.client,
        requests_max,
        FIRST_ID,
        "n1",
        CLIENT,
        follower and follower.context.guard.publisher_secret,
        keys_of(pair).forwarding_secrets if pair else (),
    )


def is_copied_like_python(both, data: bytes, pair: GuardedPair | None) -> bool:
    """Check the copy of one frame, and return False if the C code has declined it."""
    if (copied := copy(both, data, pair)) is None:
        return False
    (request,), (result,) = Framer().feed(data), Framer().feed(copied[3][0])
    if pair:
        pair.brokers[1].context.guard.admit(pair.brokers[1].client, request)
    (expected,) = Framer().feed(forwarded(data, pair and keys_of(pair)))
    assert replace(expected, opaque=FIRST_ID, size=0) == replace(result, size=0)
    assert {FIRST_ID: (FIRST_ID, request.opaque, data)} == copied[4]
    user = request.fields["AccessKey"] if pair else ""
    topic = request.fields["topic" if request.code == 10 else "b"]
    assert (len(data), user, topic) == copied[:3]
    return True


def response(request_id: int, code: int = 0, body: bytes = b"") -> bytes:
    return encode_response(Frame(opaque=request_id), code, {"queueOffset": "7"}, body)

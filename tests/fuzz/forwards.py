"""Fuzz target for the compiled code with which a follower forwards sends and their responses.

A copied send equals the one that the Python code would forward, and the data that is not relayed as
a response is returned unchanged.
"""

import pytest

from dledger_py.broker.leadership.links import _SUCCESS_TEMPLATE
from tests.fuzz.sends import exactly_allocated
from tests.native.broker_pairs import batch, framed, items, send, signed
from tests.native.conftest import ExtensionComparer
from tests.native.forwarding import copy, is_copied_like_python, response

GUIDED_BY = ("dledger_py.native",)
WORDS = [b"__forwardedBy", b"__bornHost", b'"opaque":', b"-2147483648", rb"\u0001", rb"\""]

REQUEST_ID = -5


def check(header: bytes) -> None:
    with pytest.MonkeyPatch.context() as monkeypatch:
        both, frame = ExtensionComparer(monkeypatch), framed(header, b"body")
        copy(both, exactly_allocated(header))
        is_copied_like_python(both, frame, None)
        originals = {REQUEST_ID: (REQUEST_ID, 2**31 - 1, b"")}
        runs, rest = both.relay_responses(frame + header, originals, _SUCCESS_TEMPLATE)
        assert bool(runs) != bool(originals)
        assert runs or frame + header == rest


def seeds() -> list[bytes]:
    frames = send(1), signed(), batch(items(1, 2)), response(REQUEST_ID), response(REQUEST_ID, 14)
    return [frame[8 : 8 + int.from_bytes(frame[5:8])] for frame in frames]

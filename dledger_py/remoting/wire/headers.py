"""The decoded form of a frame. It is the same for JSON and binary headers.

`Frame` is a msgspec Struct rather than an attrs class so that the JSON decoder can fill it
directly. This was the fastest option measured: a separate envelope costs another 0.35 µs per
message. `Frame` is also mutable for speed, but it is never modified after the framer has returned
it.
"""

from typing import Annotated, Final

from msgspec import Meta, Struct, field

JSON: Final = 0
BINARY: Final = 1

# The range of Java's int. A larger request id would not fit in the binary header of a response.
_Int32 = Annotated[int, Meta(ge=-(2**31), le=2**31 - 1)]


class FrameError(Exception):
    """Raised when the data is not a valid frame.

    The frame has had no effect, and the connection is unusable. `frames` contains the complete
    frames that preceded the invalid data.
    """

    def __init__(self, reason: str, frames: list[Frame] | None = None) -> None:
        super().__init__(reason)
        self.reason = reason
        self.frames: list[Frame] = frames if frames is not None else []


class Frame(Struct, gc=False):
    """A request or a response. `fields` (extFields on the wire) contains only strings."""

    code: _Int32 = 0
    flag: _Int32 = 0
    opaque: _Int32 = 0
    version: _Int32 = 0
    language: str = "JAVA"
    remark: str | None = None
    fields: dict[str, str] = field(name="extFields", default_factory=dict)
    body: bytes = b""
    serialization: int = JSON
    size: int = 0  # the size on the wire in bytes, for quotas

    @property
    def is_response(self) -> bool:
        return self.flag & 1 == 1

    @property
    def is_one_way(self) -> bool:
        return self.flag & 2 == 2

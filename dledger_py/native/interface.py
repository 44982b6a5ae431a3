"""The functions of the extension module, each with the Python code that it stands in for."""

from collections.abc import Callable, Sequence
from typing import Any, Protocol

Message = tuple[str, int, int, bytes]
Run = tuple[int, int, Sequence[int]]


class HotPath(Protocol):
    """A result of None means: declined, ask the Python code."""

    def read_sends(
        self,
        received: memoryview,
        connection: object,
        born_host: bytes,
        now_ms: int,
        requests_max: int,
        rules: tuple[Any, ...],
        gathered: tuple[Any, ...],
        cache_filter: tuple[bytearray, int],
        publisher_secret: Callable[[Any, str, str], bytes | None] | None,
        /,
    ) -> tuple[int, int, int]:
        """`Framer.feed`, then `FastSends.try_handle` or, for a batch, `SendMessageHandler.send`, up
        to the first frame that it declines. Returns the number of frames, their bytes, and the
        bytes of their records. With `publisher_secret`, it declines what is not signed with the
        secret that this gives. (sends.c, signatures.c)
        """

    def render_answers(
        self, sends: Sequence[Any], replies: Sequence[Any], template: tuple[bytes, ...], /
    ) -> tuple[list[tuple[Any, int, int, bytes]], list[tuple[Any, int, int]]] | None:
        """`FastResponses._render`. (answers.c)"""

    def add_identities(
        self,
        table: dict[int, int],
        slots: bytearray,
        generation: int,
        identities: list[int],
        place: int,
        /,
    ) -> None:
        """`DeduplicationCache._add`, for identities that share a place. (identities.c)"""

    def encode_batch(
        self,
        batch: bytes,
        shared: tuple[Any, ...],
        slow_words: tuple[bytes, ...],
        messages_max: int,
        bytes_max: int,
        /,
    ) -> list[Message] | None:
        """`fast_batches.fast_batch`. (batches.c)"""

    def encode_put_messages(self, stamped_ms: int, messages: Sequence[Message], /) -> bytes | None:
        """`put_messages.encode_put_messages`. (puts.c)"""

    def apply_put_messages(
        self,
        payload: bytes | memoryview,
        position: int,
        configs: dict[str, Any],
        queues: dict[str, dict[int, Any]],
        declined_topic: str,
        effect: Callable[[str, int, int, bytes], object],
        /,
    ) -> tuple[list[Any], list[Any], int] | None:
        """`decode_put_messages` and `Queues.put`, for queues that had messages before. Returns the
        replies, the effects, and the bytes stored; the caller adds to the totals. (offsets.c)"""

    def append_units(
        self, effects: Sequence[Any], queues: dict[str, dict[int, Any]], full_bytes: int, /
    ) -> tuple[list[Any], int]:
        """`ConsumeQueues._append`, for tails that neither begin nor get full. Returns the effects
        that it declined, and the bytes that it appended. (tails.c)"""

    def plan_reads(
        self,
        units: bytes,
        chosen: Sequence[int],
        messages_max: int,
        bytes_max: int,
        gap_bytes_max: int,
        read_bytes_max: int,
        /,
    ) -> list[Run] | None:
        """`message_reader._runs`. (pulls.c)"""

    def extract_records(
        self, buffer: bytearray, units: bytes, numbers: Sequence[int], first_offset: int, /
    ) -> int | None:
        """`message_reader._extract_records`. (pulls.c)"""

    def encode_integers(self, values: Sequence[object], body_length: int, /) -> bytes | None:
        """`peer_frames.encode_array`, for integers. (peer_headers.c)"""

    def decode_integers(self, header: bytes, /) -> list[int] | None:
        """`peer_frames._decode_integers`. (peer_headers.c)"""

    def walk_entries(
        self,
        buffer: bytes | bytearray | memoryview,
        at: int,
        index: int,
        term: int,
        position: int,
        crc: int,
        entries: list[Any],
        crc32c: object,
        /,
    ) -> tuple[int, int, int, int, int]:
        """`formats.walk`, up to the first entry that is not intact. Appends to `entries`, and
        returns the five numbers as they are behind those. (entries.c)"""

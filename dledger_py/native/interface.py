"""The interface of the extension module. Each docstring names the equivalent Python code."""

from collections.abc import Callable, Sequence
from typing import Any, Protocol

Run = tuple[int, int, Sequence[int]]
PublisherSecret = Callable[[Any, str, str, str], bytes | None]

MessageTuple = tuple[str, int, int, bytes]
"""The fields of a `put_messages.Message`, in a tuple that may lack their names.

The fast path creates plain tuples, because a named tuple makes `read_sends` about 3.5% slower.
Python code that needs to read such a message converts it with `Message._make`.
"""

Originals = dict[int, tuple[int, int, bytes]]
"""For the new id of each forwarded send: the first id of its run, the client's id and the frame."""


class HotPath(Protocol):
    """The functions of the extension module.

    A result of None means that the function declined its input, and the caller must fall back to
    the Python code.
    """

    def read_sends(
        self,
        received: memoryview,
        connection: object,
        born_host: bytes,
        now_ms: int,
        requests_max: int,
        rules: tuple[Any, ...],
        put_batch: tuple[Any, ...],
        cache_filter: tuple[bytearray, int],
        publisher_secret: PublisherSecret | None,
        gates_all_topics: bool,
        /,
    ) -> tuple[int, int, int]:
        """Parse send requests and add them to the put batch, stopping at the first declined frame.

        This is equivalent to `Framer.feed` followed by `SendHandler.send`. Return the number of
        frames handled, their total size, and the total size of their records. If the
        `publisher_secret` callback is given, each request must be signed with the secret that the
        callback returns. Other requests are declined. Quotas are checked for the topics that have
        one, or for all if `gates_all_topics` is true, and the sends that they reject count as
        handled. (sends.c, signatures.c)
        """

    def render_answers(
        self, sends: Sequence[Any], replies: Sequence[Any], template: tuple[bytes, ...], /
    ) -> tuple[list[tuple[Any, int, int, bytes]], list[tuple[Any, int, int]]] | None:
        """Render the responses to fast-path sends, like `FastResponses._render`. (answers.c)"""

    def forward_sends(
        self,
        received: memoryview,
        connection: object,
        requests_max: int,
        first_id: int,
        member: str,
        client: str,
        publisher_secret: PublisherSecret | None,
        member_secrets: tuple[bytes, ...],
        /,
    ) -> tuple[int, str, str, list[bytes], Originals] | None:
        """Copy the leading sends of one user and topic for the leader, with consecutive ids.

        This is equivalent to `Framer.feed`, `Guard.admit` and `forwarded_fields`, and has no side
        effects. Return the size of the sends, the user, the topic, the copies and the originals.
        (forwards.c, signatures.c)
        """

    def relay_responses(
        self, data: bytes, originals: Originals, template: tuple[bytes, ...], /
    ) -> tuple[list[tuple[int, int, int, int, bytes]], bytes]:
        """Copy the successful responses to `originals` for their clients, and remove those sends.

        This is equivalent to `Framer.feed` and `render_head`. For consecutive responses to one
        run, return its first id, the highest id, the number and size of the requests, and the
        responses. Also return all other bytes of `data`. (forwards.c)
        """

    def parse_half(self, data: bytes, timing_keys: tuple[bytes, ...], /) -> tuple[Any, ...] | None:
        """Return the fields of a `StoredHalf`, like `stored_halves.parse_half`. (verdicts.c)"""

    def committed_record(
        self,
        data: bytes,
        topic: str,
        queue_id: int,
        properties: bytes,
        sys_flag: int,
        now_ms: int,
        store_host: bytes,
        position: int,
        /,
    ) -> bytes | None:
        """Copy a half message's record, like `stored_halves.committed_record`. (verdicts.c)"""

    def add_identities(
        self,
        table: dict[int, int],
        slots: bytearray,
        generation: int,
        identities: list[int],
        place: int,
        /,
    ) -> None:
        """Add message identities to the cache, like `DeduplicationCache._add`. (identities.c)"""

    def encode_batch[T](
        self,
        batch: bytes,
        shared: tuple[Any, ...],
        slow_words: tuple[bytes, ...],
        messages_max: int,
        bytes_max: int,
        message_type: type[T],
        /,
    ) -> list[T] | None:
        """Encode the messages of a batch, like `MessageEncoder._encode_batch`. (batches.c)"""

    def encode_put_messages(
        self, stamped_ms: int, messages: Sequence[MessageTuple], /
    ) -> bytes | None:
        """Encode a `PutMessages` command, like `put_messages.encode_put_messages`. (puts.c)"""

    def apply_put_messages(
        self,
        payload: bytes | memoryview,
        position: int,
        configs: dict[str, Any],
        queues: dict[str, dict[int, Any]],
        effect: Callable[[str, int, int, bytes], object],
        /,
    ) -> tuple[list[Any], list[Any], int] | None:
        """Apply a `PutMessages` command, like `decode_put_messages` followed by `Queues.put`.

        This handles only queues that have received messages before. Return the replies, the
        effects, and the number of bytes stored. The caller must update the totals. (offsets.c)
        """

    def copy_due_records(
        self,
        records: memoryview,
        now_ms: int,
        rules: tuple[Any, ...],
        messages: list[MessageTuple],
        times_ms: list[int],
        /,
    ) -> tuple[int, int]:
        """Copy delayed messages like `MoveBuilder.add`, stopping at the first declined record.

        The bodies must already have been verified. Return the total size of the records that were
        handled, and how many of them move to another delay queue. (deliveries.c)
        """

    def append_units(
        self, effects: Sequence[Any], queues: dict[str, dict[int, Any]], full_bytes: int, /
    ) -> tuple[list[Any], int]:
        """Append index entries (units) to consume queues, like `ConsumeQueues._append`.

        The entries go into each queue's tail (its in-memory buffer). An effect is declined if it
        would start a new tail or fill an existing one. Return the declined effects and the number
        of bytes appended. (tails.c)
        """

    def plan_reads(
        self,
        units: bytes,
        unit_numbers: Sequence[int],
        messages_max: int,
        bytes_max: int,
        gap_bytes_max: int,
        read_bytes_max: int,
        /,
    ) -> list[Run] | None:
        """Group index entries into log read ranges, like `message_reader._plan_reads`. (pulls.c)"""

    def extract_records(
        self,
        buffer: bytearray,
        run_at: int,
        total: int,
        units: bytes,
        numbers: Sequence[int],
        first_offset: int,
        /,
    ) -> int | None:
        """Extract the records from a buffer, like `message_reader._extract_records`. (pulls.c)"""

    def find_keys(self, raw: bytes, /) -> list[bytes]:
        """Find the possible keys, like `key_ranges._find_keys`, in any order. (properties.c)"""

    def count_leading(
        self,
        buffer: bytearray,
        units: bytes,
        numbers: Sequence[int],
        key: bytes,
        values: set[bytes],
        /,
    ) -> int | None:
        """Count records by a property, like `message_reader._count_leading`. (pulls.c)"""

    def copy_records(
        self, buffer: bytearray, start: int, units: bytes, first_offset: int, /
    ) -> bytes | None:
        """Copy records out of a part of the log, like `copier.Window.records`. (pulls.c)"""

    def encode_received_message(
        self,
        record: bytes,
        topic: str,
        receipt_handle: str,
        attempt: int,
        special_properties: dict[bytes, bool],
        md5: Callable[[bytes], bytes],
        /,
    ) -> bytes | None:
        """Convert a record to protobuf, like `proxy.messages.encode_received_message`.

        An `attempt` of 0 stands for the record's own count. `special_properties` contains the names
        of the hidden properties, and maps those that must be declined to True. (grpc_messages.c)
        """

    def split_call_frames(
        self, data: bytes, position: int, frames_max: int, /
    ) -> tuple[list[tuple[int, int, int, bytes]], int]:
        """Split off HTTP/2 DATA and HEADERS frames, like `Http2FrameReader.read`.

        Stop at the first frame that is of another type, incomplete, padded, continued or invalid.
        Return the frames and the position after them. (http2.c)
        """

    def decode_headers(
        self,
        block: bytes,
        table: list[tuple[str, str, int]],
        table_bytes: int,
        table_bytes_max: int,
        huffman_code: bytes,
        /,
    ) -> tuple[dict[str, str], int, int] | None:
        """Decode an HPACK header block and update the table, like `HeaderDecoder.decode`.

        Return the headers, their total size and the new size of the table. (http2.c)
        """

    def read_grpc_send(
        self, request: bytes, declined_keys: frozenset[bytes], /
    ) -> tuple[str, bytes, str, str | None, int, int, str] | None:
        """Parse and validate a `SendMessageRequest` with one normal or FIFO message.

        This is equivalent to protobuf's parser followed by `SendMessageHandler._validate`, without
        the checks that depend on the topic. A message is declined if it has a user property in
        `declined_keys`. Return the topic, body, id, message group, `sys_flag`, born time and
        encoded properties. (grpc_sends.c)
        """

    def encode_integers(self, values: Sequence[object], body_length: int, /) -> bytes | None:
        """Encode an array of integers, like `peer_frames.encode_array`. (peer_headers.c)"""

    def decode_raft_message(self, header: bytes, body: bytes, types: object, /) -> Any:
        """Decode an append or its acknowledgement, like `peer_frames.decode_message`.

        Decline other messages, and those that have any error. (peer_headers.c)
        """

    def split_peer_frames(
        self, data: memoryview, limit_bytes: int, /
    ) -> list[tuple[bytes, bytes]] | None:
        """Split `data` like `peer_frames.FrameReader.feed`.

        Decline data that has an incomplete or invalid frame. (peer_headers.c)
        """

    def encode_entries(
        self, before: object, entries: Sequence[object], crc32c: object, /
    ) -> bytes | None:
        """Return the data of the batch that `batch.encode` returns. (entries.c)"""

    def describe_entries[T](self, before: object, data: bytes, batch_type: type[T], /) -> T | None:
        """Build a batch like `batch.batch_from_verified`.

        Decline entries that have several terms or contain a configuration. (entries.c)
        """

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
        """Verify log entries like `formats.walk`, stopping at the first one that is not intact.

        The intact entries are appended to `entries`. Return the values of `at`, `index`, `term`,
        `position` and `crc` after those entries. (entries.c)
        """

    def survey_apache_records(
        self,
        span: tuple[bytearray, int, int, int, int, int],
        counters: dict[bytes, Any] | None,
        special_words: tuple[bytes, ...],
        /,
    ) -> tuple[int, int, int]:
        """Check and count the ordinary records at the start of a span, like `Survey._add`.

        Without `counters`, only check them. See `commit_log.TakeRun` for the result.
        (apache_records.c)
        """

    def copy_apache_records(
        self,
        span: tuple[bytearray, int, int, int, int, int],
        topics: dict[bytes, str],
        special_words: tuple[bytes, ...],
        messages: list[Any],
        bytes_max: int,
        first_ms: int,
        last_ms: int,
        /,
    ) -> tuple[int, int, int]:
        """Append the ordinary records at the start of a span to `messages`, like `Copy._add`.

        Stop after `bytes_max`, or at a store time outside the given range. CRCs are not checked.
        (apache_records.c)
        """

    def index_records(self, records: bytes, /) -> tuple[bytes, bytes] | None:
        """Return the store times and the key entries of these records, like `chunk_runs.run_of`.

        Both are arrays of 64-bit integers in the machine's byte order. (chunks.c)
        """

    def sort_numbers(self, numbers: bytes, /) -> bytes:
        """Sort unsigned 64-bit integers in the machine's byte order, without the GIL. (chunks.c)"""

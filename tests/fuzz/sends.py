"""Fuzz target that runs sends, signatures, deliveries and pulls on a Python and a compiled broker.

No handler raises an exception. Both brokers store the same log and send the same responses, with
and without access control. The stored messages can be pulled and decoded. With access control,
the user has a quota.
"""

import atexit
from array import array
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, PullMessage
from dledger_py.remoting.commands.quotas import SetQuota
from dledger_py.remoting.wire.frame import FrameError, Framer, encode_request
from dledger_py.remoting.wire.message import BatchItem, decode_records, encode_batch_body
from dledger_py.remoting.wire.signatures import SIGNATURE, compute_signature
from tests.broker.delay.delay_harness import start_due
from tests.broker.harness import BrokerHarness
from tests.broker.produce.example_sends import COMMON, SPECIAL, V2, common_send
from tests.fuzz import inputs
from tests.native.broker_pairs import (
    ALICE,
    GuardedPair,
    Pair,
    Recording,
    batch,
    framed,
    items,
    send,
    signed,
)
from tests.native.conftest import ExtensionComparer
from tests.remoting.captures import FOLDER, read

GUIDED_BY = ("dledger_py.native", "dledger_py.broker.produce")
WORDS = [inputs.SEPARATOR, *rb'\u0001 \u0002 \u0000 \" \\ \/ "m":"true", 2147483648 other'.split()]
WORDS += [b"UNIQ_KEY\1", b"TAGS\1", b"DELAY", b"TIMER_DELAY_MS", b"TRAN_MSG", 18 * b"9"]
WORDS += [*rb"\ud834\udd1e \ud834 \u5df2 \n".split(), "已".encode(), "𝄞".encode(), b"\xed\xa0\x80"]
WORDS += [b"PGROUP", b"REAL_TOPIC", b"__SHARDINGKEY", b"__STARTDELIVERTIME", b"_SYS_MSG_PRIORITY_"]

# These are the options. Without RAW, the pieces are headers and bodies. SIGNED corrects the
# signatures, and ITEMS builds a batch from the lines of a body. The upper four bits set the limit
# for the pull.
RAW, GUARDED, SIGNED, ITEMS = 1, 2, 4, 8

ENTRIES_MAX = 2000
"""Brokers are slow to start, so they are reused until their log reaches this length."""

STEP_MS = 10_000  # The seeds use delays of up to this length.

QUEUE_ID = 1  # The seeds send to this queue.

_pairs: dict[bool, tuple[Pair, TemporaryDirectory]] = {}


def check(data: bytes) -> None:
    options, pieces = inputs.split(data)
    stream = data[1:] if options & RAW else stream_of(pieces, options)
    with pytest.MonkeyPatch.context() as monkeypatch:
        pair = brokers(ExtensionComparer(monkeypatch), guarded=bool(options & GUARDED))
        python, compiled = pair.brokers
        offset = next_offset(python)
        pair.receive(exactly_allocated(stream))
        identities = pair.both.run(False, take_identities, python)
        assert identities == pair.both.run(True, take_identities, compiled)
        moves = pair.both.run(False, deliver_due_messages, python)
        assert moves == pair.both.run(True, deliver_due_messages, compiled)
        if not options & GUARDED and next_offset(python) > offset:
            pulled = pair.both.run(False, pull, python, offset, options >> 4)
            assert pulled == pair.both.run(True, pull, compiled, offset, options >> 4)
            assert decode_records(pulled)


def stream_of(pieces: list[bytes], options: int) -> bytes:
    stream = b""
    for header, body in inputs.pairs(pieces)[:8]:
        if options & ITEMS:
            lines = inputs.pairs(body.split(b"\n"))
            body = encode_batch_body(BatchItem(0, content, text) for text, content in lines)
        stream += framed(with_signature(header, body) if options & SIGNED else header, body)
    return stream


def with_signature(header: bytes, body: bytes) -> bytes:
    with suppress(FrameError):
        fields = Framer().feed(framed(header, body))[0].fields
        if old := fields.get(SIGNATURE):
            new = compute_signature(ALICE.secret_key.encode(), fields, body)
            return header.replace(old.encode(), new.encode(), 1)
    return header


def exactly_allocated(data: bytes) -> array:
    """Copy the data into a buffer of exactly its size.

    The hidden NUL at the end of a `bytes` object would mask a one-byte overread.
    """
    return array("B", data)[:]


def brokers(both: ExtensionComparer, *, guarded: bool) -> Pair:
    if guarded in _pairs and _pairs[guarded][0].brokers[0].ledger.entries > ENTRIES_MAX:
        _pairs.pop(guarded)[1].cleanup()
    if guarded not in _pairs:
        folder = TemporaryDirectory()
        _pairs[guarded] = start_brokers(Path(folder.name), both, guarded=guarded), folder
    pair = _pairs[guarded][0]
    pair.both = both
    for harness in pair.brokers:
        harness.client.answers.clear()
    return pair


def start_brokers(folder: Path, both: ExtensionComparer, *, guarded: bool) -> Pair:
    if guarded:
        pair = GuardedPair(folder, both)
        pair.add(ALICE, "Topic:orders")
        pair.ask(SetQuota(kind="user", name="alice", direction="send", messages_per_second=2))
    else:
        pair = Pair(folder, both, deduplication_messages=1000, auto_create=False)
    pair.connect = lambda harness, number: Recording(number, attributes=harness.client.attributes)
    return pair


@atexit.register
def remove_folders() -> None:
    while _pairs:
        _pairs.popitem()[1][1].cleanup()


def take_identities(harness: BrokerHarness) -> dict[int, int]:
    """Empty the deduplication cache, so that no input is a duplicate of an earlier input."""
    cache = harness.deduplication_cache
    cache.read_entry()
    cache.reused.clear()
    identities, cache._tables[0] = cache._tables[0], {}
    return identities


def deliver_due_messages(harness: BrokerHarness) -> bytes:
    """Let time pass, and return the log entries that move the delayed messages."""
    logged = len(harness.ledger.data)
    harness.now_ms += STEP_MS
    harness.ticks_ms += STEP_MS
    harness.context.quotas.release_due()
    harness.end_iteration()
    start_due(harness)
    return harness.ledger.data[logged:]


def next_offset(harness: BrokerHarness) -> int:
    return harness.machine.queues.next_offset("orders", QUEUE_ID)


def pull(harness: BrokerHarness, offset: int, limit: int) -> bytes:
    request = PullMessage(
        consumer_group="shop",
        topic="orders",
        queue_id=QUEUE_ID,
        queue_offset=offset,
        max_msg_nums=32 >> limit % 4,
        max_msg_bytes=100 << limit,
        sys_flag=CARRIES_SUBSCRIPTION,
        subscription="*",
    )
    return harness.ask(request).body


def seeds() -> list[bytes]:
    def pieces(*frames: bytes) -> list[bytes]:
        ends = [(frame, 8 + int.from_bytes(frame[5:8])) for frame in frames]
        return [piece for frame, end in ends for piece in (frame[8:end], frame[end:])]

    files = [*FOLDER.glob("*-10*.txt"), *FOLDER.glob("*-3[12]0*.txt")]
    captured = [read(file.read_text()) for file in sorted(files)]
    signed_batch = encode_request(320, 1, ALICE.signed(common_send() | {"m": "true"}, b""))
    lines = b"UNIQ_KEY\1A\2TAGS\1t\2\nfirst\nUNIQ_KEY\1B\nsecond"
    # This is close to the size of the C code's buffer.
    long_properties = "UNIQ_KEY\1U\2k\1" + 4000 * "v"
    return [
        inputs.join(0, *pieces(send(1), send(2, b="other"), send(3), send(3))),
        inputs.join(RAW, send(1) + batch(items(2, 3))),
        inputs.join(0x40, *pieces(batch(items(1, 2, 3)), batch(items(4), V2))),
        inputs.join(ITEMS, pieces(batch(b""))[0], lines),
        inputs.join(0, *pieces(send(1, i=long_properties))),
        inputs.join(GUARDED, *pieces(signed(), signed(b="other"), signed())),
        inputs.join(GUARDED, *pieces(*[signed()] * 8)),
        inputs.join(GUARDED | SIGNED, *pieces(signed(), signed(a=7800 * "g"))),
        inputs.join(GUARDED | SIGNED | ITEMS, pieces(signed_batch)[0], lines),
        *(inputs.join(0, *pieces(send(1, **case))) for case in (COMMON | SPECIAL).values()),
        *(
            inputs.join(options, *pieces(capture.data.replace(b"golden", b"orders")))
            for capture in captured
            if capture.code in (10, V2, 320) and not capture.data[4]
            for options in [GUARDED | SIGNED if SIGNATURE.encode() in capture.data else 0]
        ),
    ]

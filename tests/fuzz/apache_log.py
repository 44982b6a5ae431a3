"""Fuzz target for the import of Apache's commit log.

Reading raises only `UnreadableStore`. The C and Python code find the same queues, checksums and end
of the log, and pack the same entries.
"""

import tempfile
from pathlib import Path

import pytest

from bench.apache_store import SyntheticStore
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.migration.errors import UnreadableStore
from dledger_py.migration.offline.consume_queues import ConsumeQueueEnds
from dledger_py.migration.offline.copy import Copy, EntryPacker
from dledger_py.migration.offline.selection import select_queues
from dledger_py.migration.offline.store_files import LogFile, Store
from dledger_py.migration.offline.survey import Survey
from dledger_py.remoting.wire.message import BatchItem, encode_batch_body, pack_host
from dledger_py.runtime.progress import SILENT
from tests.native.conftest import ExtensionComparer

GUIDED_BY = ("dledger_py.native", "dledger_py.migration.offline")
WORDS = [
    b"\xda\xa3\x20\xa7",
    b"\xda\xa3\x20\xab",
    b"\xcb\xd4\x31\x94",
    b"TAGS\x01",
    b"__LITE_TOPIC",
]

NOW_MS = 1_700_000_000_000
NO_ENDS = ConsumeQueueEnds(by_queue={}, last_position=-1, flushed_ms=None)


class Commits(list):
    """Stands in for `PendingMessages` in a log that has no internal topics."""

    observe_commit = list.append

    def wants(self, topic: str) -> bool:
        return False


def check(data: bytes) -> None:
    with tempfile.NamedTemporaryFile() as file, pytest.MonkeyPatch.context() as monkeypatch:
        file.write(data)
        file.flush()
        path = Path(file.name)
        files = (LogFile(path=path, start=0, size_bytes=len(data), allocated_bytes=len(data)),)
        store = Store(directory=path.parent, files=files if data else ())
        ExtensionComparer(monkeypatch).agree(survey_and_copy, store, raising=(UnreadableStore,))


def survey_and_copy(store: Store) -> tuple:
    survey = Survey(store=store, pending=Commits(), lite_parents={"a"}, accept_data_loss=True)
    survey.run(SILENT)
    topics = {name: TopicConfig(name=name) for name in "ab"}
    payloads = []
    packer = EntryPacker(payloads.append)
    Copy(select_queues(survey, topics, NO_ENDS, {}), packer, packer, NOW_MS).run(SILENT)
    queues = {queue: (one.runs, one.counters) for queue, one in survey.queues.items()}
    return queues, survey.pending, survey.reader.end, str(survey.damage), payloads


def seeds() -> list[bytes]:
    return [_log(term) for term in (None, 3)]


def _log(term: int | None) -> bytes:
    with tempfile.TemporaryDirectory() as directory:
        store = SyntheticStore(Path(directory), NOW_MS - 50_000, file_bytes=4096, term=term)
        for properties in ("", "TAGS\x01ä𝄞\x02", "K\x01v\x02TAGS\x01t", "MYTAGS\x01t", "TAGS\x01"):
            store.stored_ms += 4000
            store.put("a", 0, b"body", properties)
        store.put("a", 0, b"", "__LITE_TOPIC\x01x\x02INNER_MULTI_QUEUE_OFFSET\x013\x02")
        store.put("a", 0, b"", sys_flag=8, prepared_offset=7)
        store.put("a", 0, b"", born_host=pack_host("::1", 1))
        store.put("b", 1, encode_batch_body([BatchItem(0, b"x", b"")]), sys_flag=0xC0)
        store.put("b", 1, b"")
        store.put("b", 1, b"", sys_flag=4)
        store.close()
        return store.path_of(0).read_bytes()[: store.position + 16]

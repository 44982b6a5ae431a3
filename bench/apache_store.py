"""Writes a synthetic store in Apache RocketMQ's format, for benchmarks and tests of the import."""

import json
import os
import struct
from collections import Counter
from pathlib import Path
from typing import Any, Final

from attrs import define, field

from dledger_py.migration.offline import commit_log
from dledger_py.remoting.wire.message import encode_record, pack_host

BROKER_NAME: Final = "apache-a"
HOST: Final = pack_host("10.0.0.1", 10911)
BLANK: Final = struct.Struct(">II")


@define(eq=False)
class SyntheticStore:
    """A store under construction. Call `close` before importing it."""

    directory: Path
    stored_ms: int
    """The store time of the next record."""
    file_bytes: int = 1 << 30
    position: int = 0
    term: int | None = None
    """The current DLedger term, or None for a plain commit log."""
    index: int = 0
    next_offsets: Counter[tuple[str, int]] = field(factory=Counter)
    topics: dict[str, dict[str, Any]] = field(factory=dict)
    offsets: dict[str, dict[int, int]] = field(factory=dict)
    """The consumer offsets by `topic@group` and queue id."""
    _descriptor: int | None = field(default=None, init=False)

    def put(
        self, topic: str, queue_id: int, body: bytes, properties: str = "", **fields: Any
    ) -> int:
        """Append a message, and return the position of its record.

        `fields` override the arguments of `encode_record`. The topic is created if necessary.
        """
        self.topics.setdefault(topic, {"readQueueNums": 16, "writeQueueNums": 16})
        arguments: dict[str, Any] = {
            "flag": 0,
            "sys_flag": 0,
            "born_timestamp_ms": self.stored_ms - 1,
            "born_host": HOST,
            "store_timestamp_ms": self.stored_ms,
            "store_host": HOST,
            "queue_offset": self.next_offsets[topic, queue_id],
        } | fields
        self.next_offsets[topic, queue_id] = arguments["queue_offset"] + 1
        return self.append(
            encode_record(
                topic=topic,
                queue_id=queue_id,
                body=body,
                properties=properties.encode(),
                **arguments,
            )
        )

    def append(self, record: bytes) -> int:
        """Append an encoded record, or an empty DLedger entry. Return the record's position."""
        header_bytes = 0 if self.term is None else commit_log.ENTRY_HEADER.size
        size = header_bytes + len(record)
        if self.position % self.file_bytes + size + BLANK.size > self.file_bytes:
            self.end_file()
        position = self.position + header_bytes
        data = record and record[:28] + position.to_bytes(8, "big") + record[36:]
        if self.term is not None:
            header = (commit_log.ENTRY_MAGIC, size, self.index, self.term, self.position, len(data))
            data = commit_log.ENTRY_HEADER.pack(*header) + data
            self.index += 1
        self._write(data)
        self.position += size
        return position

    def end_file(self) -> None:
        """Fill the rest of the current file with a blank."""
        size = self.file_bytes - self.position % self.file_bytes
        if self.term is None:
            self._write(BLANK.pack(size, commit_log.BLANK_MAGIC))
        else:
            self._write(BLANK.pack(commit_log.ENTRY_BLANK_MAGIC, size))
        self.position += size
        self._close_file()

    def path_of(self, position: int) -> Path:
        """Return the file that contains a position, if it has the current format."""
        name = "commitlog" if self.term is None else "dledger-n0/data"
        return self.directory / name / f"{position - position % self.file_bytes:020d}"

    def close(self) -> Path:
        """Write the metadata, and return the store's directory."""
        self._close_file()
        topics = {name: {"topicName": name} | settings for name, settings in self.topics.items()}
        groups = {key.partition("@")[2] for key in self.offsets}
        (self.directory / "config").mkdir(parents=True, exist_ok=True)
        for name, document in {
            "topics": {"topicConfigTable": topics},
            "subscriptionGroup": {"subscriptionGroupTable": {g: {"groupName": g} for g in groups}},
            "consumerOffset": {"offsetTable": self.offsets},
        }.items():
            (self.directory / "config" / f"{name}.json").write_text(json.dumps(document))
        return self.directory

    def _write(self, data: bytes) -> None:
        if self._descriptor is None:
            path = self.path_of(self.position)
            path.parent.mkdir(parents=True, exist_ok=True)
            self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o644)
            os.ftruncate(self._descriptor, self.file_bytes)
        os.pwrite(self._descriptor, data, self.position % self.file_bytes)

    def _close_file(self) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

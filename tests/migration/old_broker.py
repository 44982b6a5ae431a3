"""Builds the records and checkpoints that Apache's broker writes for pending messages."""

import json
import struct
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from attrs import Factory, define, evolve
from rocksdict import Options, Rdict

from dledger_py.broker.formats import UNIT
from dledger_py.broker.state import names
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.migration.metadata import Metadata
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import (
    TRANSACTION_COMMIT,
    Record,
    decode_record,
    encode_record,
    pack_host,
)
from tests.migration.pending_logs import Outcome, survey

START_MS = 1_700_000_000_000
HOST = pack_host("10.0.0.7", 10911)
TOPIC, GROUP = "orders", "shop"
REVIVE_TOPIC = names.revive_topic_name("OldCluster")


@define
class OldBroker:
    """A log of records whose bodies are labels. Unless a test saves a checkpoint, there is none."""

    store: Path
    now_ms: int = START_MS
    queue_count: int = 2
    records: list[Record] = Factory(list)
    offsets: dict[tuple[str, str, int], int] = Factory(dict)
    _next_offsets: Counter[tuple[str, int]] = Factory(Counter)

    def survey(self, *, after_ms: int = 0, **options: Any) -> Outcome:
        queues = self.queue_count
        metadata = Metadata(
            topics={TOPIC: TopicConfig(name=TOPIC, read_queues=queues, write_queues=queues)},
            groups={GROUP: GroupConfig(name=GROUP)},
            offsets=self.offsets,
        )
        return survey(self.store, metadata, self.records, now_ms=self.now_ms + after_ms, **options)

    # --- records ---------------------------------------------------------------------------------

    def send(self, label: str, topic: str = TOPIC, queue_id: int = 0, **properties: Any) -> Record:
        texts = {key: str(value) for key, value in ({"UNIQ_KEY": label[:32]} | properties).items()}
        encoded = encode_record(
            queue_id=queue_id,
            flag=0,
            sys_flag=0,
            born_timestamp_ms=self.now_ms,
            born_host=HOST,
            store_timestamp_ms=0,
            store_host=HOST,
            body=label.encode(),
            topic=topic,
            properties=props.encode(texts).encode(),
        )
        return self.append(decode_record(encoded))

    def append(self, record: Record, added: dict[str, str] | None = None, **changes: Any) -> Record:
        """Append a copy of a record, with added properties and changed fields."""
        text = props.encode(props.decode(record.properties) | (added or {}))
        record = evolve(record, properties=text, store_timestamp_ms=self.now_ms, **changes)
        queue = (record.topic, record.queue_id)
        position = self.records[-1].physical_offset + self.records[-1].size if self.records else 0
        record = evolve(record, queue_offset=self._next_offsets[queue], physical_offset=position)
        self._next_offsets[queue] += 1
        self.records.append(record)
        return record

    def stage(self, label: str, topic: str, queue_id: int = 0, **properties: Any) -> Record:
        return self.send(
            label, topic, queue_id, **{"REAL_TOPIC": TOPIC, "REAL_QID": 1} | properties
        )

    def deliver(self, record: Record, **changes: Any) -> Record:
        topic, queue_id = record.property("REAL_TOPIC"), int(record.property("REAL_QID"))
        return self.append(record, topic=topic, queue_id=queue_id, **changes)

    def level(self, label: str, level: int, **properties: Any) -> Record:
        return self.stage(label, names.SCHEDULE_TOPIC, level - 1, DELAY=level, **properties)

    def timer(self, label: str, after_ms: int, **properties: Any) -> Record:
        due_ms = self.now_ms + after_ms
        return self.stage(label, names.TIMER_TOPIC, TIMER_OUT_MS=due_ms, **properties)

    def half(self, label: str, topic: str = names.HALF_TOPIC, **properties: Any) -> Record:
        return self.stage(label, topic, TRAN_MSG="true", PGROUP="payers", **properties)

    def check(self, half: Record) -> Record:
        return self.append(half, {"TRANSACTION_CHECK_TIMES": "14"})

    def commit(self, half: Record) -> Record:
        return self.deliver(half, sys_flag=TRANSACTION_COMMIT, prepared_offset=half.physical_offset)

    def op(self, body: str) -> None:
        self.send(body, names.HALF_OP_TOPIC, TAGS="d")

    def fill(self, count: int) -> list[Record]:
        return [self.send(str(number)) for number in range(count)]

    def pop(self, offsets: Sequence[int], invisible_ms: int = 60_000, **fields: Any) -> Record:
        """Append the checkpoint of a pop from queue 0."""
        first = offsets[0]
        distances = [offset - first for offset in offsets]
        handle = {"c": GROUP, "t": TOPIC, "q": 0, "so": first, "pt": self.now_ms}
        body = handle | {"it": invisible_ms, "n": len(offsets), "d": distances, "bm": 0} | fields
        return self._pop_timer("ck", body, invisible_ms - 1000)

    def ack(self, checkpoint: Record, *offsets: int) -> Record:
        fields = json.loads(checkpoint.body)
        body = {key: fields[key] for key in ("c", "t", "q", "so", "pt")}
        after_ms = fields["pt"] + fields["it"] - self.now_ms
        if len(offsets) == 1:
            return self._pop_timer("ack", body | {"ao": offsets[0]}, after_ms)
        return self._pop_timer("bAck", body | {"ao": -1, "aol": offsets}, after_ms)

    def _pop_timer(self, tag: str, body: dict[str, Any], after_ms: int) -> Record:
        properties = {"TAGS": tag, "REAL_TOPIC": REVIVE_TOPIC, "UNIQ_KEY": len(self.records)}
        return self.timer(json.dumps(body), after_ms, **properties)

    # --- files -----------------------------------------------------------------------------------

    def write(self, name: str, data: bytes) -> None:
        path = self.store / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)

    def save_timers(self, *, lead_ms: int = 0) -> None:
        offset = self._next_offsets[names.TIMER_TOPIC, 0]
        self.write(
            "config/timercheck", struct.pack(">4q", self.now_ms + lead_ms, 0, offset, offset)
        )

    def index(self, records: Sequence[Record], *, delay_ms: int = 0) -> None:
        """Write the consume queue of these records, in files of two units."""
        for first in range(0, len(records), 2):
            name = f"consumequeue/{records[0].topic}/{records[0].queue_id}/{first * UNIT.size:020}"
            units = (
                UNIT.pack(record.physical_offset, record.size, record.store_timestamp_ms + delay_ms)
                for record in records[first : first + 2]
            )
            self.write(name, b"".join(units))

    def write_rocksdb(self, name: str, family: str, rows: dict[bytes, bytes]) -> None:
        options = Options(raw_mode=True)
        database = Rdict(str(self.store / name), options)
        table = database.create_column_family(family, options)
        for key, value in rows.items():
            table[key] = value
        table.close()
        database.close()

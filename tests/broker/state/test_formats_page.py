"""Tests that the documentation of the broker's formats matches the code."""

import re
from pathlib import Path

import attrs

from dledger_py.broker.formats import UNIT, UNITS_PER_FILE
from dledger_py.broker.state import put_messages, snapshot, snapshot_sections
from dledger_py.broker.state.archive import Chunk, Span
from dledger_py.broker.state.codec import COMMANDS, VERSION
from dledger_py.broker.state.commands import delays, pops, transactions
from dledger_py.broker.state.commands import transaction_batches as batches
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.lease_requests import KeyedLeaseRequest, LeaseRequest
from dledger_py.broker.state.moves import Move
from dledger_py.broker.state.put_messages import PutMessages
from dledger_py.broker.state.topics import TopicConfig

PAGE = (Path(__file__).parents[3] / "docs/internals/formats-broker.md").read_text()


def table(*columns: str) -> list[tuple[str, ...]]:
    """Return the rows of the first table that has these columns."""
    head = "| " + " | ".join(columns) + " |\n"
    lines = PAGE[PAGE.index(head) + len(head) :].splitlines()[1:]
    rows = []
    for line in lines:
        if not line.startswith("|"):
            break
        rows.append(tuple(cell.strip() for cell in line.strip("|").split("|")))
    return rows


def fields(kind: type) -> str:
    return ", ".join(field.name for field in attrs.fields(kind))


def test_every_command_is_on_the_page() -> None:
    rows = [
        (tag, VERSION, command.__name__, fields(command)) for tag, command in COMMANDS.items()
    ] + [
        (tag, version, command.__name__, "(custom layout)")
        for tag, version, command in (
            (put_messages.TAG, put_messages.VERSION, PutMessages),
            (put_messages.TAG, put_messages.LITE_VERSION, PutMessages),
            (put_messages.TAG, put_messages.IDEMPOTENT_VERSION, PutMessages),
            (delays.MOVE_TAG, delays.MOVE_VERSION, delays.MoveMessages),
            (transactions.END_TAG, transactions.END_VERSION, transactions.EndTransaction),
            (pops.REDELIVER_TAG, pops.REDELIVER_VERSION, pops.RedeliverMessages),
            (pops.REPLACE_TAG, pops.REPLACE_VERSION, pops.ReplaceMessage),
            (batches.BATCH_TAG, batches.BATCH_VERSION, batches.EndTransactions),
        )
    ]

    assert [tuple(map(str, row)) for row in sorted(rows)] == table(
        "Tag", "Version", "Command", "Fields"
    )


def test_every_field_of_a_setting_is_on_the_page() -> None:
    rows = dict(table("Value", "Elements"))

    assert (fields(TopicConfig), fields(GroupConfig)) == (rows["topic"], rows["group"])


def test_every_field_of_a_chunk_is_on_the_page() -> None:
    rows = dict(table("Value", "Elements"))

    assert (fields(Chunk), f"arrays of {', '.join(Span._fields)}") == (rows["chunk"], rows["spans"])


def test_every_field_of_a_move_is_on_the_page() -> None:
    assert f"Header, as a CBOR array: {fields(Move)} |" in PAGE


def test_every_field_of_a_redelivery_is_on_the_page() -> None:
    assert f"Header, as a CBOR array: {fields(pops.DueMessages)} |" in PAGE


def test_every_field_of_a_pop_is_on_the_page() -> None:
    rows = dict(table("Value", "Elements"))

    assert (f"arrays of {fields(pops.Pop)}", f"arrays of {fields(LeaseRequest)}") == (
        rows["pops in PopMessages"],
        rows["lease requests"],
    )
    assert f"arrays of {fields(KeyedLeaseRequest)}" == rows["keyed lease requests"]


def test_every_section_of_a_snapshot_is_on_the_page() -> None:
    kinds = [(str(kind.value), kind.name) for kind in snapshot.SectionKind]

    assert kinds == [row[:2] for row in table("Kind", "Section", "Body")]
    assert f"Version: {snapshot.VERSION} " in PAGE[PAGE.index("## Snapshot") :]


def test_the_sizes_on_the_page_match_the_code() -> None:
    assert f"at most {put_messages.MESSAGES_MAX:,}" in PAGE
    assert f"{put_messages.MESSAGE.size} *m*" in PAGE
    assert f"after {snapshot_sections.ROWS_MAX:,} rows" in PAGE
    assert f"would exceed {snapshot_sections.BODY_BYTES_MAX // 1024} KiB" in PAGE
    assert f"{UNITS_PER_FILE:,} units ({UNITS_PER_FILE * UNIT.size:,} bytes)" in " ".join(
        PAGE.split()
    )


def test_the_layouts_on_the_page_add_up() -> None:
    """In each table, an offset is the sum of the previous row's offset and size."""
    checked = 0
    for block in re.findall(r"\| Offset \| Size \| Field \|\n\|---:.*\n((?:\|.*\n)+)", PAGE):
        at = 0
        for line in block.splitlines():
            offset, size = (cell.strip() for cell in line.split("|")[1:3])
            if offset:
                assert at == int(offset), line
                checked += 1
            if not size.isdigit():
                break
            at += int(size)

    assert checked >= 20

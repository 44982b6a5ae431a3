"""Tests of the name server's key-value configuration entries."""

from pathlib import Path

import pytest

from dledger_py.namesrv import kv
from dledger_py.namesrv.kv import EntryRefused, KvTable
from dledger_py.namesrv.kv_file import KvFile


def test_entries_are_put_read_listed_and_deleted() -> None:
    table = KvTable()
    table.put("ns", "k", "v")
    table.put("ns", "k2", "v2")

    assert table.get("ns", "k") == "v"
    assert table.namespace("ns") == {"k": "v", "k2": "v2"}
    table.delete("ns", "k")
    table.delete("ns", "k2")
    table.delete("ns", "k2")
    assert table.get("ns", "k") is None
    assert table.namespace("ns") is None


def test_the_file_uses_the_rocketmq_format() -> None:
    table = KvTable()
    table.put("ORDER_TOPIC_CONFIG", "T", "broker-a:4")

    assert table.to_text() == '{"configTable":{"ORDER_TOPIC_CONFIG":{"T":"broker-a:4"}}}'
    assert KvTable.from_text(table.to_text()) == table


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_an_edited_file_is_read_in_any_common_encoding(tmp_path: Path, encoding: str) -> None:
    text = '{\r\n"configTable": {"ns": {"k": "Größe"}}}'
    (tmp_path / "kvConfig.json").write_text(text, encoding=encoding)

    assert {"k": "Größe"} == KvFile(tmp_path).load().namespace("ns")


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"configTable":{"ns":1}}'])
def test_a_file_in_another_format_is_rejected(text: str) -> None:
    with pytest.raises(ValueError):
        KvTable.from_text(text)


def test_the_table_has_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kv, "ENTRIES_MAX", 1)
    monkeypatch.setattr(kv, "ENTRY_MAX_BYTES", 10)
    table = KvTable()
    table.put("ns", "k", "v")

    table.put("ns", "k", "w")
    with pytest.raises(EntryRefused):
        table.put("ns", "k2", "v")
    with pytest.raises(EntryRefused):
        table.put("ns", "k", "v" * 10)
    assert table.namespace("ns") == {"k": "w"}


def test_a_file_that_was_edited_may_have_comments_and_trailing_commas():
    table = KvTable.from_text('// edited\n{"configTable": {"space": {"key": "value",}}}')

    assert "value" == table.get("space", "key")

"""Tests of the time that a backup records in the member's data directory."""

import errno
import os

from dledger_py.archive.chunk_format import chunk_name
from dledger_py.backup import backup_time
from dledger_py.backup.backup_time import last_backup_s
from tests.cli.data_directories import made


def test_only_a_complete_backup_records_its_time(dledger, tmp_path):
    member = made(tmp_path / "n1", last=5, commit=5)
    assert last_backup_s(member) is None

    assert 1 == dledger("log", "backup", str(member), str(tmp_path)).code  # It is not empty.
    assert 0 == last_backup_s(member)

    assert 0 == dledger("log", "backup", str(member), str(tmp_path / "first")).code
    completed_s = last_backup_s(member)
    assert completed_s >= (tmp_path / "first/manifest.json").stat().st_mtime

    (member / "archive").mkdir()
    (member / "archive/missing").write_text(f"{chunk_name((2, 1))}\n")
    assert 1 == dledger("log", "backup", str(member), str(tmp_path / "incomplete")).code
    assert completed_s == last_backup_s(member)


def test_a_read_only_source_is_backed_up_with_a_warning(dledger, tmp_path, monkeypatch):
    def refuse(*arguments):
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    monkeypatch.setattr(backup_time, "_create", refuse)
    member = made(tmp_path / "n1", last=5, commit=5)
    ended = dledger("log", "backup", str(member), str(tmp_path / "to"))

    assert 0 == ended.code
    assert "will not know of this backup" in ended.err

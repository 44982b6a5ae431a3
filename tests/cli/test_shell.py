"""Tests of sending, consuming, exporting and importing from a shell, as a user would."""

import json
import subprocess
import sys

import pytest

pytestmark = pytest.mark.e2e


def piped(*arguments: str, stdin: bytes = b"") -> bytes:
    """Run `dledger` in a separate process, so that the bytes pass through real pipes."""
    command = [sys.executable, "-m", "dledger_py.cli", *arguments]
    return subprocess.check_output(command, input=stdin, timeout=120)


def test_send_consume_export_and_import_work_from_a_shell(rocketmq, dledger, monkeypatch, tmp_path):
    def run(*arguments: str) -> bytes:
        ended = dledger(*arguments)
        assert 0 == ended.code, ended
        return ended.out.encode()

    monkeypatch.setenv("DLEDGER_NAMESRV", rocketmq.address)
    piped("send", "Orders", "--tag", "paid", "--key", "o-1", stdin=b"\xff\n2nd\n")
    piped("send", "Orders", "--lines", "--group", "g", stdin="one\r\n\ntwo\nthree".encode("utf-16"))
    raw = piped("consume", "Orders", "--stored", "--tag", "paid")
    (json_line,) = (run("consume", "Orders", "--stored", "--tag", "paid", "--json")).splitlines()
    rest = piped("consume", "Orders", "-g", "shop", "--from", "first", "-c", "4")
    run("send", "Orders", "last")
    last = run("consume", "Orders", "-g", "shop", "-c", "1")

    run("admin", "updateTopic", "-t", "Kept", "-r", "3", "-w", "3")
    run("export", str(tmp_path / "made.json"))
    run("admin", "deleteTopic", "-t", "Kept")
    would = run("import", "--dry-run", str(tmp_path / "made.json"))
    did = run("import", str(tmp_path / "made.json"))
    again = run("import", str(tmp_path / "made.json"))

    assert b"\xff\n2nd\n" == raw
    assert ("paid", ["o-1"], "\\xff\n2nd\n") == tuple(
        json.loads(json_line)[key] for key in ("tag", "keys", "body")
    )
    lines = rest.splitlines()
    assert {b"\xff", b"2nd", b"one", b"two", b"three"} == set(lines)
    assert [b"one", b"two", b"three"] == [line for line in lines if line in b"one two three"]
    assert b"last\n" == last
    assert would.splitlines()[1].split() == did.splitlines()[1].split()
    assert [b"topic", b"Kept", b"new", b"perm"] == did.splitlines()[1].split()[:4]
    assert b"all definitions already exist with these settings\n" == again

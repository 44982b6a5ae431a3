"""Tests of what `dledger consume` writes, and of what it does to a consumer group."""

import io
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dledger_py.client import sync


@pytest.mark.parametrize("selection", [("--tag", "paid"), ("--sql", "TAGS = 'paid'")])
def test_a_filter_skips_a_groups_messages_only_if_forced(rocketmq, dledger, monkeypatch, selection):
    monkeypatch.setenv("DLEDGER_NAMESRV", rocketmq.address)
    for tag in ("refunded", "paid"):
        dledger("send", "Orders", tag, "--tag", tag, "--group", "alice")
    consume = ("consume", "Orders", "-g", "billing", "-c", "1")

    refused = dledger(*consume, *selection)

    assert (1, "") == (refused.code, refused.out)
    assert "--force" in refused.err
    assert "refunded\n" == dledger(*consume).out
    assert "paid\n" == dledger(*consume, *selection, "--force").out


class Output(io.RawIOBase):
    """The file behind standard output."""

    def __init__(self, *, is_terminal=False, on_write=lambda: None):
        self.writes, self.is_terminal, self.on_write = [], is_terminal, on_write

    def writable(self):
        return True

    def isatty(self):
        return self.is_terminal

    def write(self, data):
        self.on_write()
        self.writes.append(bytes(data))
        return len(data)


@pytest.fixture
def consume(rocketmq, dledger, monkeypatch):
    """Return a function that stores some bodies, and consumes them into an `Output`."""

    def consume(bodies, output, *options):
        with sync.connect(rocketmq.address) as client:
            client.send_batch("Orders", bodies, queue=0)
        stream = io.TextIOWrapper(io.BufferedWriter(output), "utf-8")
        with monkeypatch.context() as patch:
            patch.setattr(sys, "stdout", stream)
            try:
                output.result = dledger(
                    "consume", "Orders", "--from", "first", *options, "-n", rocketmq.address
                )
            finally:
                output.on_write = lambda: None
                writes = list(output.writes)
                stream.close()
        return writes

    return consume


def test_the_messages_of_a_response_are_written_together_and_immediately(rocketmq, consume):
    def send_more():
        with sync.connect(rocketmq.address) as client:
            client.send_batch("Orders", ["late", "surplus"], queue=0)

    with ThreadPoolExecutor(1) as thread:
        output = Output(on_write=lambda: output.writes or thread.submit(send_more).result())

        writes = consume([b"a", b"b\nc\n"], output, "-c", "3")

    assert [b"a\nb\nc\n", b"late\n"] == writes


def test_a_closed_output_is_refused_before_anything_is_acknowledged(rocketmq, dledger, monkeypatch):
    dledger("send", "Orders", "a", "-n", rocketmq.address)
    command = ("consume", "Orders", "-g", "billing", "-c", "1", "-n", rocketmq.address)
    with monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", None)
        assert "standard output is closed" in dledger(*command, "--json").err

    assert "a\n" == dledger(*command).out


def test_a_terminal_receives_no_control_characters(consume):
    (written,) = consume([b"\x1b[2J\n\xff"], Output(is_terminal=True), "--stored", "-v")

    assert written.decode().endswith("  -  -  \ufffd[2J\n\\xff\n")


def test_a_message_that_could_not_be_written_is_not_acknowledged(consume, tmp_path):
    def fill_the_disk():
        if output.writes and Path(f"/dev/fd/{output.fileno()}").is_file():  # Not yet /dev/null
            raise OSError(28, "No space left on device")

    output = Output(on_write=fill_the_disk)
    with (tmp_path / "output").open("w") as file:
        output.fileno = file.fileno
        consume(["a", "b"], output, "-g", "billing")

    assert "dledger: standard output: No space left on device\n" == output.result.err
    assert [b"b\n"] == consume(["c"], Output(), "-g", "billing", "-c", "1")

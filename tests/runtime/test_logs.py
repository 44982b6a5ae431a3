"""Logs are written as JSON or as human-readable lines, and never to standard output."""

import io
import json
from collections.abc import Iterator
from pathlib import Path

import pytest
import structlog

from dledger_py.runtime import logs


@pytest.fixture(autouse=True)
def restore() -> Iterator[None]:
    yield
    structlog.reset_defaults()
    structlog.contextvars.clear_contextvars()


def test_log_line_is_one_json_object_that_includes_bound_values() -> None:
    stream = io.StringIO()
    logs.configure(stream=stream)  # The test's streams are not terminals.
    structlog.contextvars.bind_contextvars(node="n1")
    structlog.get_logger().info("raft.leader_elected", term=7, data_dir=Path("/x"))

    line = json.loads(stream.getvalue())
    assert line.pop("timestamp").endswith("Z")
    expected = {
        "event": "raft.leader_elected",
        "level": "info",
        "node": "n1",
        "term": 7,
        "data_dir": "PosixPath('/x')",
    }
    assert expected == line


def test_traceback_stays_on_one_line() -> None:
    stream = io.StringIO()
    logs.configure(stream=stream)
    error = ExceptionGroup("several", [ValueError("inner")])
    structlog.get_logger().error("actor.crashed", exc_info=error)

    (line,) = stream.getvalue().splitlines()
    assert "ValueError: inner" in json.loads(line)["exception"]


def test_events_below_the_log_level_are_omitted() -> None:
    stream = io.StringIO()
    logs.configure(level="warning", stream=stream)
    structlog.get_logger().info("raft.ticked")
    structlog.get_logger().warning("raft.stalled")

    assert ["raft.stalled"] == [json.loads(x)["event"] for x in stream.getvalue().splitlines()]


def test_human_readable_format_writes_plain_lines() -> None:
    stream = io.StringIO()
    logs.configure(json=False, stream=stream)
    structlog.get_logger().info("raft.leader_elected", term=7)

    assert "raft.leader_elected" in stream.getvalue()
    assert "term=7" in stream.getvalue()


def test_unknown_level_is_rejected() -> None:
    with pytest.raises(ValueError, match="log_level = 'loud': expected one of debug, info"):
        logs.configure(level="loud")

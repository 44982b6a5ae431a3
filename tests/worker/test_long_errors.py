"""Tests that the text of an error cannot fill a log or a span."""

import logging
import sys
from types import ModuleType
from unittest.mock import Mock

import pytest

from dledger_py.worker import deliveries, tracking
from dledger_py.worker.process.logs import _EscapingFormatter

HUGE = "start " + "x" * 100_000 + " end"


def parse():
    raise ValueError(HUGE)


def bill():
    try:
        parse()
    except ValueError as error:
        raise ExceptionGroup(HUGE, [KeyError(HUGE)]) from error


@pytest.fixture
def error():
    with pytest.raises(ExceptionGroup) as caught:
        bill()
    return caught.value


def assert_shortened(traceback):
    assert len(traceback) < 12_000
    for part in ("in parse", "ValueError: start", "in bill", "KeyError: 'start", "x end'"):
        assert part in traceback


def test_the_log_keeps_the_frames_and_both_ends_of_each_text(error, caplog):
    deliveries.logger.error("failed: %s", HUGE, exc_info=error)

    assert_shortened(caplog.text)
    assert "x[98010 characters omitted]x" in caplog.messages[0]


def test_a_traceback_with_many_notes_is_shortened_as_a_whole(error, caplog):
    error.add_note("a line\n" * 20_000)
    deliveries.logger.error("failed", exc_info=error)

    assert len(caplog.text) < 50_000


def test_the_default_configuration_shortens_the_tracebacks_of_other_loggers(error):
    record = logging.makeLogRecord({"exc_info": (type(error), error, error.__traceback__)})

    assert_shortened(_EscapingFormatter().format(record))


def test_a_span_receives_shortened_texts(error, monkeypatch):
    span = Mock()
    monkeypatch.setattr("opentelemetry.trace.get_current_span", lambda: span)
    tracking.record_in_span(error)

    assert len(span.set_status.call_args.args[1]) < 2_100
    attributes = span.record_exception.call_args.args[1]
    assert len(attributes["exception.message"]) < 2_100
    assert_shortened(attributes["exception.stacktrace"])


def test_a_span_is_not_looked_up_in_a_module_that_is_still_being_imported(error, monkeypatch):
    span = Mock()
    monkeypatch.setattr("opentelemetry.trace.get_current_span", lambda: span)
    monkeypatch.setitem(sys.modules, "opentelemetry.trace", ModuleType("opentelemetry.trace"))
    tracking.record_in_span(error)

    span.record_exception.assert_called_once()

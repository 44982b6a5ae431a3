"""A pytest plugin that lists the upstream cases that cannot apply, and reports them as deselected.

A case that fails, or that skips itself for a reason that is not in `CELERY_SKIPS`, fails the run.
"""

from fnmatch import fnmatch

import pytest

from release.soak import CELERY_SKIPS

CASES = {
    "*test_BaseEventLoop::*": "it expects a new queue's messages in order and within a second",
    "*test_BasePriority::test_publish_consume": "each drain delivers one message",
    "*test_BasePriority::test_publish_requeue_consume": "each drain delivers one message",
    "*test_BasePriority::test_simple_buffer_*": "a temporary queue has no priorities",
    "*::test_failover_switches_to_alternate_url": "the client, not Kombu, chooses the name server",
    "*::test_chord_header_id_duplicated_on_rabbitmq_msg_duplication*": (
        "it sends a property that JSON cannot encode, which only AMQP drops"
    ),
    "*test_Inspect::test_scheduled": "a task waits for its eta in the broker, not in the worker",
}
"""Patterns for node ids. Kombu's modules for other transports are not collected at all."""

MODULES = {
    "test_backend.py": "it tests the Azure result backend",
    "test_backend_leak_in_fixture_teardown.py": "it uses Kombu's memory transport",
    "test_cache_backend.py": "it tests the Memcached result backend",
    "test_connection_recovery.py": "it tests the Redis transport",
    "test_mem_leak_in_exception_handling.py": "it uses Kombu's memory transport",
}

_deselected = []


def pytest_collection_modifyitems(config, items):
    for item in list(items):
        if reason := next((CASES[case] for case in CASES if fnmatch(item.nodeid, case)), None):
            items.remove(item)
            config.hook.pytest_deselected(items=[item])
            _deselected.append(f"{item.nodeid}: {reason}")


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    report = yield
    if report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if reason not in CELERY_SKIPS:
            report.outcome, report.longrepr = "failed", f"skipped for an unlisted reason: {reason}"
    return report


def pytest_terminal_summary(terminalreporter):
    for line in _deselected:
        terminalreporter.write_line(f"DOES NOT APPLY {line}")

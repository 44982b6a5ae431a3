"""Checks that a program which only sends loads none of the client's other parts."""

import inspect
import subprocess
import sys

import pytest

from dledger_py import client
from dledger_py.client import on_demand, shared, sync

PROGRAM = """
import sys
import dledger_py.client.shared
from dledger_py.client.sync import connect

print(*sys.modules)
with connect(sys.argv[1]) as mq:
    for group in (None, "key"):
        mq.send("t", json=[1], group=group)
print(*sys.modules)
"""

COMMANDS = {
    "attribute_names", "capabilities", "combined_routes", "heartbeats", "job_owners", "json_bodies",
    "lite_names", "queue_lists", "recall_handles", "remarks", "route_requests", "routes",
    "system_groups", "topic_permissions",
}  # fmt: skip
"""Each class in such a module takes about 0.5 ms to create, so keep this list short."""


def test_a_send_imports_only_what_it_needs(servers):
    command = [sys.executable, "-c", PROGRAM, servers.address]
    output = subprocess.check_output(command, text=True, timeout=60)
    imported, used = (set(line.split()) for line in output.splitlines())
    assert not imported & {"trio", "asyncio", "structlog", "fractions", "prometheus_client"}
    unneeded = tuple(
        f"dledger_py.client.{name}" for name in (*on_demand._MODULES.values(), "consume", "pop")
    )
    assert [] == [name for name in used if name in unneeded]
    prefix = "dledger_py.remoting.commands."
    assert {name.removeprefix(prefix) for name in used if name.startswith(prefix)} == COMMANDS


@pytest.mark.parametrize("kind", [client.Client, sync.Client, shared.SharedClient])
def test_the_signatures_show_the_types_that_are_imported_on_demand(kind):
    for _, method in inspect.getmembers(kind, inspect.isfunction):
        assert "on_demand" not in str(inspect.signature(method))
    assert inspect.signature(kind.pull).return_annotation is client.PullResult

"""The portable stand-ins for Linux's calls. tests/dev/test_dev.py runs whole servers on them."""

import re
import resource
import select
import selectors
import socket
from contextlib import closing
from pathlib import Path

import pytest

from dledger_py.cluster.errors import ClusterError
from dledger_py.cluster.local import LocalCluster
from dledger_py.runtime import system
from dledger_py.runtime.pollers import READABLE, WRITABLE, SelectorPoller
from tests.dev.without_linux import ONLY_LINUX

ROOT = Path(__file__).resolve().parents[2]


class OneEventEach(selectors.DefaultSelector):
    """Reports reading and writing separately, as kqueue does."""

    def select(self, timeout):
        return [(key, bit) for key, bits in super().select(timeout) for bit in (1, 2) if bits & bit]


@pytest.mark.parametrize("kind", [select.epoll, SelectorPoller])
def test_the_portable_poller_behaves_as_epoll(kind, monkeypatch):
    monkeypatch.setattr(selectors, "DefaultSelector", OneEventEach)
    left, right = socket.socketpair()
    with left, right, closing(kind()) as poller:
        a, b = left.fileno(), right.fileno()
        poller.register(a, READABLE)
        poller.register(b, READABLE)
        assert [] == poller.poll(0, 9)
        right.send(b"x")
        left.send(b"x")
        assert [a, b, a, b] == [poller.poll(0, 1)[0][0] for _ in range(4)]
        poller.modify(a, READABLE | WRITABLE)
        poller.modify(b, 0)
        assert [(a, READABLE | WRITABLE)] == poller.poll(0, 9)
        poller.modify(a, 0)
        poller.unregister(a)
        poller.modify(b, WRITABLE)
        assert [(b, WRITABLE)] == poller.poll(0, 9)


def test_a_hard_limit_of_files_that_the_system_refuses_gives_way_to_a_lower_one(monkeypatch):
    def set_limit(_which, limits):
        if limits[0] > 24_576:
            raise ValueError("current limit exceeds maximum limit")

    monkeypatch.setattr(resource, "getrlimit", lambda _which: (256, 2**63 - 1))
    monkeypatch.setattr(resource, "setrlimit", set_limit)

    assert system.OPEN_MAX == system.set_file_limit(2**63 - 1)


async def test_a_cluster_of_processes_says_what_to_use_without_linux(monkeypatch, tmp_path):
    monkeypatch.setattr(system, "CAN_SUPERVISE_PROCESSES", False)
    with pytest.raises(ClusterError, match="dledger dev --nodes 3"):
        async with LocalCluster(tmp_path).running():
            pass


def test_only_one_module_and_the_cluster_of_processes_name_calls_of_linux():
    calls = [re.compile(rf"{m.__name__}\.({names})\b(?!`)") for m, names in ONLY_LINUX.items()]
    paths = (p for top in ("dledger_py", "broker", "namesrv") for p in (ROOT / top).rglob("*.py"))
    texts = {path: path.read_text() for path in paths if path.parent.name != "cluster"}

    assert ["system.py"] == [p.name for p in texts if any(call.search(texts[p]) for call in calls)]

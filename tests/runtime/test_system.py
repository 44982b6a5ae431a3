"""Tests for the portable replacements for Linux system calls.

tests/dev/test_dev.py runs complete servers on them.
"""

import errno
import os
import re
import resource
import select
import selectors
import signal
import socket
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from dledger_py.cluster.errors import ClusterError
from dledger_py.cluster.local import LocalCluster
from dledger_py.cluster.processes import ProcessId, check_system
from dledger_py.runtime import system
from dledger_py.runtime.pollers import READABLE, WRITABLE, SelectorPoller
from tests.dev.without_linux import ONLY_LINUX

ROOT = Path(__file__).resolve().parents[2]


class OneEventEach(selectors.DefaultSelector):
    """A selector that reports read and write events separately, as kqueue does."""

    def select(self, timeout):
        return [(key, bit) for key, bits in super().select(timeout) for bit in (1, 2) if bits & bit]


@pytest.mark.parametrize("kind", [select.epoll, SelectorPoller])
def test_portable_poller_behaves_like_epoll(kind, monkeypatch):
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


def test_lower_open_file_limit_is_used_if_the_system_rejects_the_hard_limit(monkeypatch):
    def set_limit(_which, limits):
        if limits[0] > 24_576:
            raise ValueError("current limit exceeds maximum limit")

    monkeypatch.setattr(resource, "getrlimit", lambda _which: (256, 2**63 - 1))
    monkeypatch.setattr(resource, "setrlimit", set_limit)

    assert system.OPEN_MAX == system.set_file_limit(2**63 - 1)


async def test_process_cluster_suggests_an_alternative_on_systems_other_than_linux(
    monkeypatch, tmp_path
):
    monkeypatch.setattr(system, "IS_LINUX", False)
    with pytest.raises(ClusterError, match="dledger dev --nodes 3"):
        async with LocalCluster(tmp_path).running():
            pass


@pytest.fixture
def portable_python(monkeypatch):
    """Remove the calls that conda-forge's Python 3.14 does not have."""
    for name in ("pidfd_open", "memfd_create", "RWF_NOWAIT"):
        monkeypatch.delattr(os, name, raising=False)
    monkeypatch.delattr(signal, "pidfd_send_signal", raising=False)


def test_processes_are_supervised_by_a_python_without_pidfds(portable_python):
    check_system()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        process = ProcessId.of(child.pid)
        assert not process.wait_ended(0)
        assert process.signal(signal.SIGTERM)
        assert process.wait_ended(30)
    assert -signal.SIGTERM == child.returncode
    assert not process.signal(signal.SIGTERM)


def test_a_private_key_stays_in_memory_in_a_python_without_memfds(portable_python):
    with system.as_private_file(b"key") as path:
        assert b"key" == Path(path).read_bytes()
        assert os.readlink(path).startswith("/memfd:")


def test_cached_reads_give_the_same_result_in_a_python_without_the_flag(request, tmp_path):
    def read(fd):
        buffer = bytearray(8)
        try:
            return system.read_cached(fd, memoryview(buffer)[1:], 4), buffer
        except BlockingIOError:  # The file system does not support such reads.
            return None

    (tmp_path / "file").write_bytes(b"0123456789")
    with (tmp_path / "file").open("rb") as file:
        expected = read(file.fileno())
        request.getfixturevalue("portable_python")
        assert expected == read(file.fileno())
    with pytest.raises(OSError, match="Bad file descriptor"):
        read(-1)


def test_a_kernel_without_pidfds_is_named_as_the_cause(monkeypatch):
    def missing(_pid):
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    monkeypatch.setattr(system, "open_pidfd", missing)
    with pytest.raises(ClusterError, match=r"Linux 5\.3 or newer.*not implemented"):
        check_system()


def test_only_one_module_uses_linux_specific_calls():
    calls = [re.compile(rf"{m.__name__}\.({names})\b(?!`)") for m, names in ONLY_LINUX.items()]
    paths = (p for top in ("dledger_py", "broker", "namesrv") for p in (ROOT / top).rglob("*.py"))
    texts = {path: path.read_text() for path in paths}

    assert ["system.py"] == [p.name for p in texts if any(call.search(texts[p]) for call in calls)]

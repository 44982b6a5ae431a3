"""Tests of the process-wide client, which connects on first use and reconnects after a fork."""

import socket
import subprocess
import sys
import threading
from contextlib import closing
from pathlib import Path

import pytest

from dledger_py.client import ClientClosed, NoNameServer, SendRefused, shared_routes
from dledger_py.client.shared import SharedClient
from dledger_py.client.transport import routes
from tests.client.fake_broker import ROUTE, SEND
from tests.client.threaded_servers import Servers

ROOT = Path(__file__).resolve().parents[2]


def test_threads_share_the_connection_that_the_first_call_opens(servers: Servers) -> None:
    mq = SharedClient(servers.address)
    assert servers.cluster.names.peers == []
    threads = [threading.Thread(target=mq.send, args=("t", b"x")) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(servers.cluster.broker.requests_of(SEND)) == 8
    assert len(servers.cluster.names.peers) == 1

    mq.close()
    mq.close()
    with pytest.raises(ClientClosed):
        mq.send("t", b"late")


def test_a_call_that_cannot_connect_fails_and_the_next_one_tries_again() -> None:
    with socket.socket() as reserved:  # The socket does not listen.
        reserved.bind(("127.0.0.1", 0))
        mq = SharedClient(f"127.0.0.1:{reserved.getsockname()[1]}", startup_wait_s=0)
        for _ in range(2):
            with pytest.raises(NoNameServer):
                mq.send("t", b"x")
    mq.close()


FORKS = """
import concurrent.futures.thread, logging, os, random, sys
exec(sys.argv[2])
from dledger_py.client.shared import SharedClient

mq = SharedClient(sys.argv[1])
first = mq.send("t", b"parent")
child = os.fork()
if child == 0:
    assert first.message_id[:20] != mq.send("t", b"child").message_id[:20]
    sys.exit()
assert os.waitpid(child, 0)[1] == 0
mq.send("t", b"parent again")
"""


@pytest.mark.parametrize(
    "set_up",
    ["os.register_at_fork = lambda **_hooks: None", "os.getpid = lambda: 7"],
    ids=["without hooks, as under uWSGI", "with the process id of an ancestor"],
)
def test_a_forked_child_reconnects_and_both_processes_exit_cleanly(
    servers: Servers, set_up: str
) -> None:
    done = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", FORKS, servers.address, set_up],
        capture_output=True,
        text=True,
        timeout=60,
        cwd=ROOT,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert len(servers.cluster.broker.requests_of(SEND)) == 3


def test_a_stopped_consumer_finishes_its_current_message(servers: Servers) -> None:
    servers.fill(3)
    mq = SharedClient(servers.address)
    handled = []
    with mq.consumer("g", "t", from_="first") as messages:
        for message in messages:
            with message.ack_on_success():
                messages.stop()
                handled.append(message.body)
    mq.close()
    assert handled == [b"0"]
    assert servers.cluster.store.committed["g", "t", 0] == 1


def test_a_forked_process_uses_recent_shared_routes_while_the_name_server_is_silent(
    servers: Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_routes, "_memory", None)
    monkeypatch.setattr(routes, "LOOKUP_TIMEOUT_S", 0.3)
    shared_routes.share_with_forks()
    with closing(SharedClient(servers.address)) as parent:
        parent.send("t", b"parent")
    servers.cluster.names.handlers[ROUTE] = lambda _peer, _frame: None
    monkeypatch.setattr(shared_routes, "_parent_pid", 0)  # This process now counts as a child.

    with closing(SharedClient(servers.address, timeout_s=2)) as child:
        child.send("t", b"child")

    monkeypatch.setattr(routes, "SHARED_AGE_MAX_S", -1)
    with closing(SharedClient(servers.address, timeout_s=1)) as child, pytest.raises(SendRefused):
        child.send("t", b"stale")
    assert len(servers.cluster.broker.requests_of(SEND)) == 2

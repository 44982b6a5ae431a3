"""Tests the synchronous clients in gunicorn's gevent workers."""

import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path

import pytest

from tests.dev.running import WAIT_S, fetch, running, stop, wait_line

pytestmark = pytest.mark.e2e

FOLDER = Path(__file__).parent
MODES = {
    "loaded in the worker": ((), ()),
    "preloaded": (("--preload",), ()),
    "preloaded and used": (("--preload",), ("SEND_ON_IMPORT",)),
    "patched, preloaded and used": (("--preload",), ("SEND_ON_IMPORT", "PATCH_FIRST")),
}

SCRIPT = """
from gevent import monkey; monkey.patch_all()
import os
from dledger_py.client.shared import SharedClient
mq = SharedClient(os.environ["NAMESRV_ADDR"])
mq.send("Orders", b"script")
"""


def environment(rocketmq, variables=()):
    address = rocketmq.address.replace("127.0.0.1", "localhost")  # This needs a name lookup.
    return {**os.environ, "NAMESRV_ADDR": address, **dict.fromkeys(variables, "1")}


@contextmanager
def gunicorn(rocketmq, mode, workers, tmp_path):
    flags, variables = MODES[mode]
    command = f"-m gunicorn -k gevent -w {workers} -b 127.0.0.1:0 gevent_app:app".split()
    env = environment(rocketmq, variables) | {
        "HOME": str(tmp_path),
        "XDG_RUNTIME_DIR": str(tmp_path),
    }
    with running(
        sys.executable, *command, *flags, cwd=FOLDER, env=env, stderr=subprocess.STDOUT
    ) as server:
        try:
            yield re.search(r"http://[\d.]+:\d+", wait_line(server, "Listening at"))[0]
        finally:
            code = stop(server)
            print(output := server.stdout.read().decode())
        assert 0 == code
        assert not re.search("Traceback|SIGKILL|TIMEOUT", output)


@pytest.mark.parametrize("mode", MODES)
def test_a_shared_client_stores_the_messages_of_concurrent_requests(rocketmq, mode, tmp_path):
    with gunicorn(rocketmq, mode, 2, tmp_path) as url, ThreadPoolExecutor(12) as threads:
        list(threads.map(fetch, [f"{url}/send/{number}" for number in range(120)]))
    # After a timeout, a second broker group may store the same message again.
    orders = {order.message_id: int(order.body) for order in rocketmq.messages("Orders")}
    assert list(range(120)) == sorted(orders.values())


@pytest.mark.parametrize("mode", ["loaded in the worker", "preloaded"])
def test_the_sync_client_consumes_answers_checks_and_reports_errors(rocketmq, mode, tmp_path):
    for topic in ("Jobs", "Payments"):
        rocketmq.create_topic(topic)
    for body in (b"1", b"2"):
        rocketmq.abandon_transaction("Payments", body, producer_group="shop")
    with ThreadPoolExecutor(1) as thread, gunicorn(rocketmq, mode, 1, tmp_path) as url:
        fetch(f"{url}/consume/")
        fetch(f"{url}/fail/")
        checking = thread.submit(fetch, f"{url}/check/")
        rocketmq.assert_delivered("Checking")
        rocketmq.assert_delivered("Payments", within=timedelta(minutes=5))
        checking.result(WAIT_S)
    rocketmq.assert_delivered("Jobs", b"job", to="billing")
    assert {b"1", b"2"} == {message.body for message in rocketmq.messages("Checked")}


def test_a_patched_script_sends_and_exits_without_closing_its_client(rocketmq):
    command = [sys.executable, "-c", SCRIPT]
    ended = subprocess.run(command, env=environment(rocketmq), capture_output=True, timeout=WAIT_S)
    assert (0, b"") == (ended.returncode, ended.stderr)
    rocketmq.assert_delivered("Orders", b"script")

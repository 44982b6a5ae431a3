"""Runs `dledger worker` in real processes, against the embedded broker."""

import os
import re
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection
from queue import SimpleQueue

from prometheus_client.parser import text_string_to_metric_families

from dledger_py.client.sync import connect

TIMEOUT_S = 60

SHOP = """
import os, time
from pathlib import Path
from prometheus_client import Counter
from dledger_py.worker import Worker

app = Worker()
BILLS = Counter("shop_bills", "Bills.")

@app.on_shutdown
def close():
    print("closed", os.getpid())

@app.handler("Orders", group="billing")
def bill(order: str):
    print("version 1 started", order)
    while order == "slow" and not Path("proceed").exists():
        time.sleep(0.01)
    BILLS.inc()
    print("finished", order)
"""


class Program:
    """A running `dledger worker`, whose output a test can wait for."""

    def __init__(self, folder, *arguments, **variables):
        self.process = subprocess.Popen(
            [sys.executable, "-m", "dledger_py.cli", "worker", *arguments],
            cwd=folder,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env={**os.environ, "PYTHONUNBUFFERED": "", **variables},
            process_group=0,
        )
        self.output = ""
        self._is_closed = False
        self._lines = SimpleQueue()
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self):
        with self.process.stdout as lines:
            for line in lines:
                self._lines.put(line)
        self._lines.put("")

    def _receive(self):
        line = self._lines.get(timeout=TIMEOUT_S)
        self.output += line
        self._is_closed = not line

    def expect(self, pattern, times=1):
        """Wait until the pattern has appeared *times* times, and return the last match."""
        while len(matches := re.findall(pattern, self.output)) < times:
            assert not self._is_closed, f"{pattern!r} is missing from:\n{self.output}"
            self._receive()
        return matches[times - 1]

    def wait(self):
        """Wait until the program and all its children have exited, which closes the output."""
        while not self._is_closed:
            self._receive()
        return self.process.wait(TIMEOUT_S)

    def get(self, path):
        connection = HTTPConnection(self.expect(r"at http://(\S+)"), timeout=TIMEOUT_S)
        connection.request("GET", path)
        with connection.getresponse() as response:
            return response.status, response.read().decode()

    def metric(self, name):
        """Return the values of a metric by process."""
        families = text_string_to_metric_families(self.get("/metrics")[1])
        return {
            sample.labels["worker_process"]: sample.value
            for family in families
            for sample in family.samples
            if sample.name == name and sample.labels.get("outcome", "succeeded") == "succeeded"
        }

    def close(self):
        print(self.output)
        if not self._is_closed:
            os.killpg(self.process.pid, signal.SIGKILL)
        self.wait()


@contextmanager
def open_programs(rocketmq, tmp_path):
    """Yield a function that starts the shop with the given options and environment."""
    (tmp_path / "shop.py").write_text(SHOP)
    rocketmq.create_topic("Orders")
    with ExitStack() as stack:

        def start_program(*options, **variables):
            program = Program(tmp_path, "shop:app", "-n", rocketmq.address, *options, **variables)
            stack.callback(program.close)
            return program

        yield start_program


def send(rocketmq, body):
    with connect(rocketmq.address) as mq:
        mq.send("Orders", body)

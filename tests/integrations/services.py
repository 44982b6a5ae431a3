"""Runs a FastAPI service, its workers and its PostgreSQL server as real processes."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from itertools import count
from pathlib import Path

import psycopg

from tests.polling import PATIENCE_S, block_until
from toolchain.postgres import Postgres

ALL_JOBS_FINISHED = "NOT EXISTS (SELECT FROM dledger_tasks WHERE status IN ('READY', 'RUNNING'))"


class Database(Postgres):
    @property
    def url(self):
        return f"postgresql+psycopg://postgres@/postgres?host={self.folder}"

    def connect(self):
        return psycopg.connect(host=str(self.folder), user="postgres", autocommit=True)

    def query(self, statement, *parameters):
        with self.connect() as connection:
            cursor = connection.execute(statement, parameters or None)
            return cursor.fetchall() if cursor.description else None

    def wait_until(self, condition, **options):
        """Wait until an SQL expression is true."""
        query = f"SELECT {condition}"
        block_until(lambda: self.query(query)[0][0], condition, interval_s=0.2, **options)

    def kill(self):
        """Kill the server and its children, each of which has a process group of its own."""
        pid = self._process.pid
        os.kill(pid, signal.SIGSTOP)  # It must not start further children.
        os.waitid(os.P_PID, pid, os.WSTOPPED)
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        for child in children:
            os.kill(int(child), signal.SIGKILL)
        block_until(lambda: all(map(_is_zombie, children)))
        self._process.kill()
        self._process.wait()


@contextmanager
def open_database():
    database = Database()
    try:
        database.start()
        yield database
    finally:
        database.stop()
        shutil.rmtree(database.folder)


def _is_zombie(pid):
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"


class Service(ExitStack):
    """The processes of one application in *folder*. Their output is kept in *logs*."""

    def __init__(self, folder, logs, database, namesrv_address, *, api, app):
        super().__init__()
        self.database, self.api, self.workers = database, None, []
        self.variables = {
            "DATABASE_URL": database.url,
            "DLEDGER_URL": f"dledger://{namesrv_address}",
            "PYTHONUNBUFFERED": "1",
        }
        self._folder, self._logs, self._numbers = folder, logs, count()
        self._api_name, self._app_name, self._address = api, app, None

    def run(self, *arguments):
        """Run Python to its end."""
        process, log = self._start("script", *arguments)
        assert 0 == process.wait(PATIENCE_S), log.read_text()

    def start_api(self):
        command = f"-m uvicorn {self._api_name} --port 0 --no-access-log"
        self.api, log = self._start("api", *command.split())
        self._address = _wait_for(r"running on http://(\S+)", self.api, log)[1]

    def start_workers(self, number):
        command = f"-m dledger_py.cli worker {self._app_name}"
        for process, log in [self._start("worker", *command.split()) for _ in range(number)]:
            self.workers.append(process)
            _wait_for("is consuming", process, log)

    def stop_workers(self):
        while self.workers:
            (worker := self.workers.pop()).terminate()
            assert 0 == worker.wait(PATIENCE_S)

    def kill_workers(self):
        while self.workers:
            kill(self.workers.pop())

    def request(self, method, path, body=None, **headers):
        """Return the response's status, and its JSON unless the server has failed."""
        headers["Content-Type"] = "application/json"
        with closing(HTTPConnection(self._address, timeout=PATIENCE_S)) as connection:
            connection.request(method, path, body and json.dumps(body), headers)
            response = connection.getresponse()
            return response.status, json.loads(response.read()) if response.status < 500 else None

    def _start(self, name, *arguments):
        log = self._logs / f"{name}-{next(self._numbers)}.log"
        with log.open("w") as output:
            process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=self._folder,
                env=os.environ | self.variables,
                stdout=output,
                stderr=output,
                process_group=0,
            )
        self.callback(kill, process)
        return process, log


def kill(process):
    """Kill a process of a `Service`, and its children."""
    if process.returncode is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def _wait_for(pattern, process, log):
    def search():
        assert process.poll() is None, log.read_text()
        return re.search(pattern, log.read_text())

    return block_until(search, f"{pattern!r} in {log}", interval_s=0.05)

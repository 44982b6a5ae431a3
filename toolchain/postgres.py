"""Runs a PostgreSQL server from Debian's packages."""

import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from toolchain.children import READY_POLL_INTERVAL_S, READY_TIMEOUT_S, ChildFailed

FOR_TESTS: Final = ("-h", "", "-F")
"""The server listens only on its Unix socket, and does not wait for the disk."""


class Postgres:
    """A server with its Unix socket and its data in `folder`, which the caller must remove."""

    def __init__(self, options: Sequence[str] = FOR_TESTS, *, port: int = 5432) -> None:
        self.folder = Path(tempfile.mkdtemp())  # The path of a socket must be short.
        self.settings = {
            "ENGINE": "django.db.backends.postgresql",
            "HOST": str(self.folder),
            "NAME": "postgres",
            "USER": "postgres",
        }
        self.port, self._options = port, options
        self._user = "nobody" if os.geteuid() == 0 else None  # It refuses to run as root.
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Block until the server accepts connections. **Raises** ChildFailed."""
        if not (self.folder / "data").exists():
            if self._user:
                shutil.chown(self.folder, self._user)
            self._run("initdb", "-U", "postgres", "-A", "trust", "-E", "UTF8", "--no-sync", "data")
        self._process = self._start("postgres", "-D", "data", "-k", self.folder, *self._options)
        deadline = time.monotonic() + READY_TIMEOUT_S
        while self._start("pg_isready", "-h", self.folder, "-U", "postgres").wait():
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise ChildFailed("PostgreSQL has not become ready")
            time.sleep(READY_POLL_INTERVAL_S)

    def stop(self) -> None:
        """Block until the server has exited."""
        if self._process:
            self._process.send_signal(signal.SIGINT)
            self._process.wait()

    def execute(self, statement: str) -> None:
        """Run a statement in the database `postgres`. **Raises** ChildFailed."""
        self._run("psql", "-h", self.folder, "-U", "postgres", "-X", "-c", statement)

    def _run(self, program: str, *arguments: str | Path) -> None:
        if status := self._start(program, *arguments).wait():
            raise ChildFailed(f"{program} has exited with status {status}")

    def _start(self, program: str, *arguments: str | Path) -> subprocess.Popen[bytes]:
        if not (found := sorted(Path("/usr/lib/postgresql").glob(f"*/bin/{program}"))):
            raise ChildFailed("PostgreSQL is missing; run `apt-get install postgresql`")
        return subprocess.Popen(
            [found[-1], *arguments],
            cwd=self.folder,
            env={**os.environ, "PGPORT": str(self.port)},
            user=self._user,
            stdout=subprocess.DEVNULL,
        )

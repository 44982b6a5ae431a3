"""Runs a PostgreSQL server from Debian's packages, which listens only on a Unix socket."""

import os
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

from tests.polling import block_until


class Postgres:
    def __init__(self):
        self.folder = Path(tempfile.mkdtemp())  # The path of a socket must be short.
        self.settings = {
            "ENGINE": "django.db.backends.postgresql",
            "HOST": str(self.folder),
            "NAME": "postgres",
            "USER": "postgres",
        }
        self._user = "nobody" if os.geteuid() == 0 else None  # It refuses to run as root.
        self._process = None

    def start(self):
        if not (self.folder / "data").exists():
            if self._user:
                shutil.chown(self.folder, self._user)
            initdb = self._run("initdb", "-U", "postgres", "-E", "UTF8", "--no-sync", "data")
            assert 0 == initdb.wait()
        self._process = self._run("postgres", "-D", "data", "-h", "", "-k", self.folder, "-F")
        block_until(lambda: self._run("pg_isready", "-h", self.folder).wait() == 0)

    def stop(self):
        if self._process:
            self._process.send_signal(signal.SIGINT)
            self._process.wait()

    def execute(self, statement):
        arguments = ("-h", self.folder, "-U", "postgres", "-X", "-c", statement)
        assert 0 == self._run("psql", *arguments).wait()

    def _run(self, program, *arguments):
        found = sorted(Path("/usr/lib/postgresql").glob(f"*/bin/{program}"))
        assert found, "PostgreSQL is missing; run `apt-get install postgresql`"
        return subprocess.Popen(
            [found[-1], *arguments], cwd=self.folder, user=self._user, stdout=subprocess.DEVNULL
        )

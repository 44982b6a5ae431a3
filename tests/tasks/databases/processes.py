"""Starts the web processes and the workers of `program`."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from tests.polling import block_until
from tests.worker.programs import Program

MODULE = "tests.tasks.databases.program"


class Processes(ExitStack):
    def __init__(self, shop, folder, name_servers):
        super().__init__()
        self.shop, self.folder = shop, folder
        self.options = {"invisible_s": 2}
        self._name_servers = name_servers

    def variables(self, step=""):
        return {
            "PYTHONPATH": str(Path(__file__).parents[3]),
            "NAMESRV_ADDR": self._name_servers,
            "DRIVER": self.shop.kind,
            "DATABASE_URL": self.shop.url,
            "OPTIONS": json.dumps(self.options),
            "STEP": step,
        }

    def web(self, step=""):
        variables = os.environ | self.variables(step)
        process = subprocess.Popen([sys.executable, "-m", MODULE], cwd=self.folder, env=variables)
        self.callback(process.wait)
        self.callback(process.kill)
        return process

    def worker(self, step=""):
        program = Program(self.folder, f"{MODULE}:app", **self.variables(step))
        self.callback(program.close)
        return program

    def wait_paused(self):
        block_until((self.folder / "paused").exists, interval_s=0.02)

    def proceed(self):
        (self.folder / "proceed").touch()

    def runs(self):
        file = self.folder / "runs"
        return file.read_text().splitlines() if file.exists() else []

    def reset(self):
        for name in ("runs", "paused", "proceed"):
            (self.folder / name).unlink(missing_ok=True)

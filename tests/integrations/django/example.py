"""Runs the commands of the example project in real processes."""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from tests.worker.programs import TIMEOUT_S, Program

FOLDER = Path(__file__).resolve().parents[3] / "examples" / "integrations" / "django_shop"


class Example(ExitStack):
    def __init__(self, folder, rocketmq):
        super().__init__()
        self.folder = folder
        self.variables = {
            "DJANGO_SETTINGS_MODULE": "mysite.settings",
            "NAMESRV_ADDR": rocketmq.address,
        }

    def append(self, file, text):
        with (self.folder / file).open("a") as opened:
            opened.write(f"{text}\n")

    def manage(self, *arguments, **variables):
        command = [sys.executable, "manage.py", *arguments]
        environment = os.environ | self.variables | variables
        subprocess.run(command, cwd=self.folder, env=environment, check=True, timeout=TIMEOUT_S)

    def worker(self, *arguments, **variables):
        program = Program(self.folder, *arguments, **self.variables | variables)
        self.callback(program.close)
        return program

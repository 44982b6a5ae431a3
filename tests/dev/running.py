"""Runs `dledger dev` and other programs for the duration of a block."""

import json
import os
import select
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

from attrs import fields

from dledger_py.dev.arguments import Arguments
from tests.awkward.situations import SWITCH
from tests.polling import block_until

WAIT_S = 120
DLEDGER = (sys.executable, "-m", "dledger_py.cli")
_OPENER = build_opener(ProxyHandler({}))

FREE_PORTS = Arguments(
    **{field.name: None for field in fields(Arguments)}
    | {"nodes": 1, "host": "127.0.0.1", "port": 0, "settings": {}}
)


@contextmanager
def running(*command, **options):
    options |= {"stdout": subprocess.PIPE, "bufsize": 0, "process_group": 0}
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            if process.returncode is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)


def wait_line(process, part=""):
    """Return the next line of the process's output that contains `part`."""
    before = ""
    while select.select([process.stdout], [], [], WAIT_S)[0]:
        if not (line := process.stdout.readline().decode()):
            break
        if part in line:
            return line
        before += line
    raise AssertionError(f"no line with {part!r} came from {process.args}:\n{before}")


def stop(process):
    process.terminate()
    return process.wait(WAIT_S)


@contextmanager
def dev(*arguments, program=DLEDGER, **options):
    """Run `dledger dev`, yield its addresses, and check that it exits cleanly."""
    if SWITCH.situations:
        program = (sys.executable, "-m", "tests.awkward", ",".join(SWITCH.situations))
    with running(*program, "dev", "--json", *arguments, **options) as process, SWITCH.counting():
        addresses = json.loads(wait_line(process))
        assert process.pid in lineage(addresses["pid"])
        try:
            yield addresses
        finally:
            os.kill(addresses["pid"], signal.SIGTERM)  # buildah would turn this into a SIGKILL.
            code = process.wait(WAIT_S)
        assert 0 == code


def lineage(pid):
    while pid:
        yield pid
        pid = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def wait_page(url, part):
    """Fetch the page until it contains the text, which may be missing during an election."""

    def has_part():
        try:
            return part in fetch(url)
        except HTTPError as error:
            error.close()
            return False

    block_until(has_part, f"{part!r} in {url}", interval_s=0.05)


def fetch(url, method="GET"):
    with _OPENER.open(Request(url, method=method), timeout=WAIT_S) as answer:
        return answer.read().decode()

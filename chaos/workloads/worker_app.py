"""The application that the `workers` scenario runs with `dledger worker`.

Each handler appends a line to the journal before and after its work. A line is a single `write` to
a file in append mode, so it survives SIGKILL and is never mixed with another process's line.
"""

import ctypes
import os
import time
from typing import Final

import anyio

from chaos.load import TOPIC
from chaos.nemesis.workers import CRASH_STATUS
from chaos.workers import KEYED_TOPIC
from chaos.workloads.bad_jobs import HOT_KEY, ORDERED_POISON, OUTAGE, OUTAGE_BACKOFF_S, POISON, SLOW
from chaos.workloads.messages import value_of
from chaos.workloads.worker_journal import JOURNAL
from dledger_py.worker import Retry, Worker

WORK_S: Final = 0.02
"""The duration of a handler, which is long enough for several of them to overlap."""

INVISIBLE_S: Final = 5
"""How long the messages of a killed process stay invisible. A short time keeps the run short."""

SLOW_S: Final = INVISIBLE_S + 2

BYSTANDER_S: Final = 0.2
"""The duration of the good jobs among the poison, so that a crash interrupts them."""

app = Worker(invisible_s=INVISIBLE_S)
_journal = os.open(JOURNAL, os.O_WRONLY | os.O_APPEND)


def _record(handler: str, step: str, body: bytes) -> None:
    os.write(_journal, f"{handler} {os.getpid()} {value_of(body)} {step}\n".encode())


@app.handler(TOPIC, group="async", concurrency=16)
async def handle_async(body: bytes) -> None:
    _record("async", "start", body)
    await anyio.sleep(WORK_S)
    _record("async", "finish", body)


@app.handler(TOPIC, group="plain", concurrency=16)
def handle_plain(body: bytes) -> None:
    _record("plain", "start", body)
    time.sleep(WORK_S)
    _record("plain", "finish", body)


@app.handler(KEYED_TOPIC, group="ordered", concurrency=16, ordered=True)
async def handle_ordered(body: bytes) -> None:
    _record("ordered", "start", body)
    await anyio.sleep(WORK_S)
    _record("ordered", "finish", body)


def _is_in_trouble(handler: str) -> bool:
    return os.access(handler, os.F_OK)


@app.handler(OUTAGE, group=OUTAGE, backoff=OUTAGE_BACKOFF_S)
async def call_service(body: bytes) -> None:
    if body.startswith(b"dependent") and _is_in_trouble(OUTAGE):
        _record(OUTAGE, "fail", body)
        raise Retry("the service is down")
    _record(OUTAGE, "start", body)
    _record(OUTAGE, "finish", body)


@app.handler(HOT_KEY, group=HOT_KEY, ordered=True)
async def handle_hot_key(body: bytes) -> None:
    _record(HOT_KEY, "start", body)
    if body.startswith(b"hot") and _is_in_trouble(HOT_KEY):
        await anyio.sleep(BYSTANDER_S)
    _record(HOT_KEY, "finish", body)


@app.handler(SLOW, group=SLOW, attempts=3)
def work_slowly(body: bytes) -> None:
    _record(SLOW, "start", body)
    if body.startswith(b"gil"):
        ctypes.PyDLL(None).sleep(SLOW_S)  # A `PyDLL` keeps the GIL during its calls.
    else:
        time.sleep(SLOW_S)
    _record(SLOW, "finish", body)


@app.handler(POISON, group=POISON, attempts=3, backoff=0.1)
async def handle_poison(body: bytes) -> None:
    await _handle_poison(POISON, body)


@app.handler(ORDERED_POISON, group=ORDERED_POISON, attempts=3, backoff=0.1, ordered=True)
async def handle_ordered_poison(body: bytes) -> None:
    await _handle_poison(ORDERED_POISON, body)


async def _handle_poison(handler: str, body: bytes) -> None:
    if body.startswith((b"crash", b"raise")) and _is_in_trouble(handler):
        _record(handler, "fail", body)
        if body.startswith(b"raise"):
            raise ValueError("the job is invalid")
        await anyio.sleep(WORK_S)
        os._exit(CRASH_STATUS)
    _record(handler, "start", body)
    await anyio.sleep(BYSTANDER_S)
    _record(handler, "finish", body)

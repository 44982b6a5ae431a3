"""A Python application that knows nothing about its cluster except for the URL."""

import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Final

import trio

from chaos.apache.load import INTERVAL_MS, read_events
from chaos.checkers.streams import Stream
from dledger_py.client import ClientError, Message, connect
from dledger_py.worker import Worker

TOPIC: Final = "shop-jobs"

app = Worker()


@app.handler(TOPIC, group="shop-billing")
async def handle(message: Message) -> None:
    print(json.dumps({"event": "received", "key": message.body.decode()}), flush=True)


@asynccontextmanager
async def open_worker(url: str, stream: Stream, log: Path) -> AsyncIterator[None]:
    """Run `dledger worker`, and record the jobs that it handles."""
    with log.open("ab") as stderr:
        process = await trio.lowlevel.open_process(
            [sys.executable, "-m", "dledger_py.cli", "worker", f"{__name__}:app"],
            stdout=subprocess.PIPE,
            stderr=stderr,
            env=os.environ | {"DLEDGER_URL": url},
        )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(read_events, process, lambda e: stream.record(e, trio.current_time()))
        try:
            yield
            if process.poll() is not None:
                stream.errors.append(f"the worker exited with code {process.returncode}; see {log}")
        finally:
            process.terminate()
    await process.wait()


async def send_jobs(url: str, stream: Stream, name: str) -> None:
    """Send jobs until this task is cancelled. `name` distinguishes the producers."""
    async with connect(url) as client:
        for number in count():
            key = f"{name}-{number}"
            try:
                await client.send(TOPIC, key.encode())
                stream.record({"event": "acked", "key": key}, trio.current_time())
            except ClientError as error:
                stream.record({"event": "failed", "error": error}, trio.current_time())
            await trio.sleep(INTERVAL_MS / 1000)

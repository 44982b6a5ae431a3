"""A plain or secure cluster with test data, and the ways in which an operator uses it."""

import re
import secrets
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import (
    AsyncExitStack,
    asynccontextmanager,
    closing,
    redirect_stderr,
    redirect_stdout,
    suppress,
)
from http.client import HTTPConnection
from itertools import batched, count
from pathlib import Path
from typing import Final
from unittest.mock import patch
from urllib.parse import urlencode

import trio
from attrs import define, field

from bench.cluster import TIMEOUT_S, TOPICS_PER_REQUEST, Bench, open_bench, wait_feature_level
from bench.errors import LoadFailed
from bench.runner import Run
from bench.security import secure_settings
from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.admin import Admin
from dledger_py.admin.requests.requester import map_concurrently, open_client, tell_masters
from dledger_py.cli.main import main
from dledger_py.client import Client, Outgoing
from dledger_py.remoting.commands.groups import CreateGroups, GroupConfig, GroupConfigs
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX, RETRY_PREFIX
from dledger_py.remoting.wire import properties as props

USER: Final = "operator"
BODY: Final = bytes(range(48, 123)) + b"x" * 25
BATCH_MESSAGES: Final = 500
TASKS: Final = ("shop.charge", "shop.ship")
"""The tags of the dead letters, in rotation."""


@asynccontextmanager
async def open_scene(run: Run, *, is_secure: bool) -> AsyncIterator[Scene]:
    """Run a cluster. A secure one enforces TLS and access control, and has a Super user."""
    folder, secret = run.new_directory(), secrets.token_urlsafe()
    settings = secure_settings(folder) if is_secure else {}
    ClusterKeys.create(folder / "cluster.key")
    async with open_bench(run, settings=settings) as bench, AsyncExitStack() as resources:
        admin, address = bench.cluster.admin(), bench.cluster.namesrv_address
        await wait_feature_level(admin, await bench.leader())
        options = ["-n", address]
        if is_secure:
            await admin.create_user(USER, secret, super_user=True)
            (folder / "user").touch(0o600)
            (folder / "user").write_text(f'access_key = "{USER}"\nsecret_key = "{secret}"\n')
            admin = Admin(address, TIMEOUT_S, credentials_file=folder / "user", tls=folder / "ca")
            options += ["--tls-ca", str(folder / "ca"), "--credentials-file", str(folder / "user")]
        client = await resources.enter_async_context(open_client(admin))
        yield Scene(bench, admin, client, folder, options, secret if is_secure else "", resources)


@define(eq=False)
class Scene:
    """A running cluster. Data that loads only read is created once."""

    bench: Bench
    admin: Admin
    client: Client
    folder: Path
    options: Sequence[str]
    """The options with which a command reaches the cluster."""
    _secret: str
    _resources: AsyncExitStack
    _console: Console | None = None
    _created: dict[tuple[object, int], str] = field(factory=dict)
    _numbers: count[int] = field(factory=count)

    @property
    def pids(self) -> list[int]:
        """The members and the console."""
        return [*self.bench.pids, *([self._console.pid] if self._console else [])]

    def new_name(self) -> str:
        return f"jobs{next(self._numbers)}"

    async def shared(self, create: Callable[[Scene, int], Awaitable[str]], size: int) -> str:
        """Call one of the methods below unless that has been done, and return its result."""
        if (create, size) not in self._created:
            self._created[create, size] = await create(self, size)
        return self._created[create, size]

    # --- data ------------------------------------------------------------------------------------

    async def queue(self, name: str | None = None) -> str:
        """Create a topic, and a consumer group with the same name that reads it."""
        name = name or self.new_name()
        await self.client.create_topic(name)
        await self.admin.update_consumer_group(name)
        await self.client.reset_offset(name, name, "first")
        return name

    async def queues(self, size: int) -> str:
        """Create queues that are named `PREFIX-N` and have a message, and return the prefix."""
        prefix = self.new_name()
        names = [f"{prefix}-{number}" for number in range(size)]
        await self.bench.create_topics(prefix, size)
        for part in batched(names, TOPICS_PER_REQUEST, strict=False):
            configs = tuple(GroupConfig(group_name=name) for name in part)
            body = encode_body(GroupConfigs(group_config_list=configs))
            await tell_masters(self.admin, CreateGroups(), None, None, body)

        async def use(name: str) -> None:
            await self.client.send(name, BODY)
            await self.client.commit_offset(name, name, 0, 0)

        await map_concurrently(names, use)
        return prefix

    async def messages(self, size: int) -> str:
        """Create a queue whose messages have the keys `key-N`."""
        name = await self.queue()
        for numbers in batched(range(size), BATCH_MESSAGES, strict=False):
            await self.client.send_batch(
                name, [Outgoing(body=BODY, keys=(f"key-{number}",)) for number in numbers]
            )
        return name

    async def dead_letters(self, size: int) -> str:
        """Create a queue, and store a pop consumer's dead letters directly in their topic."""
        name = await self.queue()
        for prefix in (RETRY_PREFIX, DEAD_LETTER_PREFIX):
            await self.client.create_topic(prefix + name, queues=1)
        origin = {props.RETRY_TOPIC: name, props.FIRST_POP_TIME: "1"}
        for numbers in batched(range(size), BATCH_MESSAGES, strict=False):
            letters = [
                Outgoing(body=BODY, tag=TASKS[number % len(TASKS)], properties=origin)
                for number in numbers
            ]
            await self.client.send_batch(DEAD_LETTER_PREFIX + name, letters)
        return name

    async def scheduled(self, size: int) -> str:
        """Create a queue with messages that are due in an hour."""
        name = await self.queue()
        await map_concurrently(range(size), lambda _: self.client.send(name, BODY, delay=3600))
        return name

    # --- interfaces ------------------------------------------------------------------------------

    async def program(self, line: str, *, lines: int = 1, python: str = sys.executable) -> None:
        """Run a command as a new process. It must print at least this many lines."""
        command = [python, "-P", "-m", "dledger_py.cli", *line.split(), *self.options]
        done = await trio.run_process(command, capture_stdout=True, capture_stderr=True)
        _check_output(line, done.stdout, lines)

    async def command(self, line: str, *, lines: int = 1, stdin: bytes = b"") -> None:
        """Like `program`, but in this process, so that the start of Python hides nothing."""
        source, output, errors = (self.folder / name for name in ("in", "out", "err"))
        source.write_bytes(stdin)

        def call() -> None:
            with (
                source.open() as standard_input,
                output.open("w") as standard_output,
                errors.open("w") as standard_error,
                patch.object(sys, "stdin", standard_input),
                redirect_stdout(standard_output),
                redirect_stderr(standard_error),
            ):
                main([*line.split(), *self.options])

        try:
            await trio.to_thread.run_sync(call)
        except SystemExit as end:
            if end.code:
                raise LoadFailed(f"`{line}` failed: {errors.read_text()}") from None
        _check_output(line, output.read_bytes(), lines)

    async def console(self) -> Console:
        """Start the console unless it is running, and sign in."""
        if self._console is None:
            command = [sys.executable, "-P", "-m", "dledger_py.console", "--listen", "0"]
            process = await trio.lowlevel.open_process(
                [*command, *self.options[:4]], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
            )
            self._resources.push_async_callback(_stop, process)
            assert process.stdout is not None
            address = (await process.stdout.receive_some()).decode().split("/")[2]
            self._console = Console(address, process.pid)
            if self._secret:
                await self._console.submit("/sign-in", {"user": USER, "secret": self._secret})
        return self._console


@define(eq=False)
class Console:
    """A browser's session with the console."""

    address: str
    pid: int
    _cookie: str = ""

    async def get(self, page: str) -> str:
        return await trio.to_thread.run_sync(self._request, page, None)

    async def submit(self, page: str, fields: Mapping[str, str] | None = None) -> None:
        """Load a form or a preview, and press its button."""
        hidden = re.findall(r'type="hidden" name="([^"]+)" value="([^"]*)"', await self.get(page))
        form = urlencode([*hidden, *(fields or {}).items()])
        await trio.to_thread.run_sync(self._request, page.partition("?")[0], form)

    def _request(self, page: str, form: str | None) -> str:
        with closing(HTTPConnection(self.address)) as connection:
            connection.request("POST" if form else "GET", page, form, {"Cookie": self._cookie})
            response = connection.getresponse()
            self._cookie = response.headers.get("Set-Cookie", self._cookie).partition(";")[0]
            if response.status != (303 if form else 200):
                raise LoadFailed(f"{page} returned status {response.status}")
            return response.read().decode()


def _check_output(line: str, output: bytes, lines_min: int) -> None:
    if (lines := output.count(b"\n")) < lines_min:
        raise LoadFailed(f"`{line}` printed {lines:,} lines (expected at least {lines_min:,})")


async def _stop(process: trio.Process) -> None:
    with trio.CancelScope(shield=True), suppress(ProcessLookupError):
        process.kill()
        await process.wait()

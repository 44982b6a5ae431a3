"""Runs SeaweedFS, a real S3 server, on loopback. `WEED` names the program if it is not on PATH."""

import json
import os
import shutil
from collections.abc import AsyncIterator, MutableMapping
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import trio
from attrs import define, field

from dledger_py.archive.object_store import ObjectStore
from dledger_py.archive.s3_store import open_bucket
from dledger_py.archive.settings import ArchiveSettings
from dledger_py.cluster.ports import PortReservations
from toolchain.children import Children, open_children, wait_until

HOST = "127.0.0.1"
BUCKET = "archive"
KEY_ID, SECRET = "PRIVATEKEYID", "PRIVATESECRET"
SERVICES = ("master", "volume", "filer", "s3")
START_TIMEOUT_S = 60.0


@define(eq=False)
class Seaweed:
    """One server with one bucket. It keeps its ports and its data when it is started again."""

    folder: Path
    children: Children
    ports: dict[str, int]
    _has_bucket: bool = field(default=False, init=False)
    _starts: int = field(default=0, init=False)

    @property
    def settings(self) -> dict[str, str]:
        """The `[archive]` settings for this server."""
        return {
            "bucket": BUCKET,
            "endpoint": f"http://{HOST}:{self.ports['s3.port']}",
            "credentials_file": str(self.folder / "credentials"),
        }

    def open(self, group: str, **changes: Any) -> ObjectStore:
        values: dict[str, Any] = self.settings | changes
        store = open_bucket(ArchiveSettings(**values), cluster="dledger", group=group, environ={})
        assert store is not None
        return store

    async def start(self) -> None:
        """Start the server, and wait until it accepts an object."""
        command = [
            find_program(),
            "server",
            f"-dir={self.folder}",
            f"-ip={HOST}",
            f"-ip.bind={HOST}",
        ]
        command += [f"-{name}={port}" for name, port in self.ports.items()]
        command += ["-s3", f"-s3.config={self.folder}/s3.json", "-s3.port.iceberg=0"]
        command += ["-master.telemetry=false", "-master.peers=none"]
        command += ["-master.volumeSizeLimitMB=256", "-volume.max=64"]
        command += [f"-{name}.localSocket={name}.sock" for name in ("filer", "s3")]
        self._starts += 1
        self.children.start(f"weed-{self._starts}", command, folder=self.folder)
        await wait_until(
            lambda: trio.to_thread.run_sync(self._is_ready),
            what="waiting for SeaweedFS",
            explain=self.children.tails,
            timeout_s=START_TIMEOUT_S,
        )

    async def kill(self) -> None:
        await self.children.kill(f"weed-{self._starts}")

    def _is_ready(self) -> bool:
        url = f"http://{HOST}:{self.ports['filer.port']}/buckets/{BUCKET}/"
        try:
            if (
                not self._has_bucket
            ):  # A bucket is a directory, which a POST without a body creates.
                urlopen(Request(url, method="POST"), timeout=10).close()
                self._has_bucket = True
            self.open("probe").put("probe", [b"probe"])
        except OSError:
            return False
        return True


def find_program() -> str:
    """Return the path of the server's program. **Raises** FileNotFoundError if there is none."""
    name = os.environ.get("WEED", "weed")
    if (program := shutil.which(name)) is None:
        raise FileNotFoundError(
            f"SeaweedFS was not found as {name!r}: install seaweedfs from conda-forge, or set WEED"
        )
    return os.path.abspath(program)


def isolate(environ: MutableMapping[str, str]) -> None:
    """Keep the S3 clients that inherit this environment away from any other server or account."""
    for name in [name for name in environ if name.startswith("AWS_")]:
        del environ[name]
    environ.update(no_proxy=HOST, NO_PROXY=HOST)


def write_credentials(file: Path, key_id: str = KEY_ID, secret: str = SECRET) -> str:
    file.write_text(f"aws_access_key_id = {key_id}\naws_secret_access_key = {secret}\n")
    return str(file)


@asynccontextmanager
async def open_seaweed(folder: Path) -> AsyncIterator[Seaweed]:
    await trio.Path(folder).mkdir()
    identity = {
        "name": "broker",
        "credentials": [{"accessKey": KEY_ID, "secretKey": SECRET}],
        "actions": ["Read", "Write", "List"],
    }
    await trio.Path(folder, "s3.json").write_text(json.dumps({"identities": [identity]}))
    write_credentials(folder / "credentials")
    with closing(PortReservations(HOST)) as reservations:
        names = [f"{service}.port{kind}" for service in SERVICES for kind in ("", ".grpc")]
        async with open_children() as children:
            seaweed = Seaweed(
                folder, children, {name: reservations.reserve_any() for name in names}
            )
            await seaweed.start()
            yield seaweed

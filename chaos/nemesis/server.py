"""Runs a server with the wall clock, the release and the connections that a scenario chooses.

    cluster = LocalCluster(directory, modules=MODULES)
    set_release(directory, "n0", folder)  # This takes effect at the next start.
    set_clock(directory, "n0", ahead_s=3600)  # This takes effect immediately.

The choices are files next to the server's configuration, so they survive a restart. A wrong clock
affects `time.time` and `time.time_ns`, which is where a server reads the time. The timestamps in
its log and the signatures of its S3 requests stay correct.

This module imports nothing from `dledger_py` until it has decided where that package comes from.
"""

import mmap
import os
import runpy
import sys
import time
from importlib import import_module
from pathlib import Path
from typing import Any, Final

MODULES: Final = {"namesrv": "chaos.nemesis.server", "broker": "chaos.nemesis.server"}
OFFSET_BYTES: Final = 8  # The clock file holds one signed number of nanoseconds.
FOLLOWERS_FILE: Final = "clients-connect-to-followers"
PROXIES_FILE: Final = "members-connect-through-proxies"


def set_release(directory: Path, server: str, folder: Path | None) -> None:
    """Make a server run the `dledger_py` package in `folder`, or this checkout if it is None."""
    link = directory / f"{server}.release"
    link.unlink(missing_ok=True)
    if folder is not None:
        directory.mkdir(parents=True, exist_ok=True)
        link.symlink_to(folder)


def set_clock(directory: Path, server: str, *, ahead_s: float) -> None:
    """Set a server's wall clock ahead of the real time, or behind it if `ahead_s` is negative."""
    with _map_clock(directory, server) as offset:
        memoryview(offset).cast("q")[0] = round(ahead_s * 1e9)


def connect_clients_to_followers(directory: Path) -> None:
    """Let the followers accept the connections at a stable address, from their next start on."""
    directory.mkdir(parents=True, exist_ok=True)
    (directory / FOLLOWERS_FILE).touch()


def keep_members_behind_proxies(directory: Path) -> None:
    """Let the members dial only the addresses in their settings, from their next start on.

    After one failed attempt, a member would try the address that its peer reports. That connection
    would bypass the proxies of a `Network`, and so all of its faults.
    """
    directory.mkdir(parents=True, exist_ok=True)
    (directory / PROXIES_FILE).touch()


def _map_clock(directory: Path, server: str) -> mmap.mmap:
    descriptor = os.open(directory / f"{server}.clock", os.O_RDWR | os.O_CREAT, 0o644)
    try:
        os.ftruncate(descriptor, OFFSET_BYTES)
        return mmap.mmap(descriptor, OFFSET_BYTES)
    finally:
        os.close(descriptor)


def _replace_clock(directory: Path, server: str) -> None:
    offset_ns, real_ns = memoryview(_map_clock(directory, server)).cast("q"), time.time_ns
    time.time_ns = lambda: real_ns() + offset_ns[0]
    time.time = lambda: time.time_ns() / 1e9


def _accept_as_follower() -> None:
    listeners = import_module("dledger_py.broker.shared_listeners").SharedListeners
    accept = listeners._accept

    # Any: the classes of the chosen release.
    async def accept_unless_leading(self: Any, listener: Any, accept_at: float) -> None:
        leader = self.broker.view().leader
        if leader != self.broker.config.node:
            await accept(self, listener, accept_at if leader is None else 0.0)

    listeners._accept = accept_unless_leading


def _dial_only_configured_addresses() -> None:
    members = import_module("dledger_py.ledger.membership.members").Members
    addresses_of = members.addresses_of
    # The address from the settings is the first one.
    members.addresses_of = lambda self, name: addresses_of(self, name)[:1]


def main() -> None:
    config = Path(sys.argv[sys.argv.index("--config") + 1])
    _replace_clock(config.parent, config.stem)
    if (release := config.with_suffix(".release")).is_symlink():
        sys.path.insert(0, str(release.resolve(strict=True)))
        for name in [name for name in sys.modules if name.partition(".")[0] == "dledger_py"]:
            del sys.modules[name]  # The process was started through this checkout's package.
    role = "namesrv" if config.stem.startswith("namesrv") else "broker"
    if role == "broker" and (config.parent / FOLLOWERS_FILE).exists():
        _accept_as_follower()
    if role == "broker" and (config.parent / PROXIES_FILE).exists():
        _dial_only_configured_addresses()
    runpy.run_module(f"dledger_py.{role}", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()

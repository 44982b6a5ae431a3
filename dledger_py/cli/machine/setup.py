"""The `dledger machine init` and `setup` commands, which create a secure cluster.

Invariants:
- `setup` changes nothing until it has checked its input, and it is safe to repeat.
- `setup` never replaces the machine's secret file with an older one, or with another cluster's.
- No server starts before its settings enforce access control and TLS.

See also: docs/decisions/secure-by-default.md.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.admin.records import MemberState, NameServerState
from dledger_py.admin.wording import listing
from dledger_py.cli.machine.backups import accept_data_loss_option, group_count_of, restore_members
from dledger_py.cli.machine.placement import BROKER_PORT, FOUNDERS_MAX, Placement, own_hosts, place
from dledger_py.cli.machine.system import BACKUP_TIMER, SERVERS, System
from dledger_py.cli.options.broker_settings import broker_admin, load_broker_config
from dledger_py.cli.options.connection import run_requests
from dledger_py.cli.options.declarations import Parsed, usage_errors
from dledger_py.cli.options.selection import select_secret_file
from dledger_py.cli.terminal.exits import USAGE, fail
from dledger_py.cli.terminal.output import hint, say
from dledger_py.client.errors import AUTH_ERRORS
from dledger_py.monitoring.protection import ServerProtection
from dledger_py.runtime.addresses import is_ip, join_address, look_up
from dledger_py.runtime.group_layout import count_to_run
from dledger_py.runtime.settings import SettingsError

if TYPE_CHECKING:
    from dledger_py.broker.settings.config import BrokerConfig

SYSTEM: Final = System()

START_TIMEOUT_S: Final = 60.0
START_POLL_S: Final = 0.2

_HOST_NAME: Final = re.compile(
    r"(?![\d.]+$)([a-z0-9_][a-z0-9_-]{0,62}\.)*[a-z0-9_][a-z0-9_-]{0,62}"
)


def _parse_host(text: str) -> str:
    host = text.lower().removesuffix(".")
    if not (is_ip(host) or _HOST_NAME.fullmatch(host)):
        raise ValueError(f"{text!r} is not a host name or an IP address without a port")
    return host


_HOST: Final = Parsed("host", _parse_host)


@click.command()
@click.argument("machines", metavar="HOST...", nargs=-1, required=True, type=_HOST)
@click.option(
    "--out",
    default="cluster.secret",
    show_default=True,
    type=click.Path(dir_okay=False, path_type=Path),
    help="The secret file to create.",
)
def init(machines: tuple[str, ...], out: Path) -> None:
    """Create the secret file of a new cluster, and select that cluster for later commands.

    Each HOST is the name or address by which clients and the other machines reach a machine. Three
    machines tolerate the failure of one. Run `dledger machine setup` on each of them next.
    """
    if len(set(machines)) < len(machines):
        fail("each machine may be named only once", USAGE)
    if 1 < len(machines) < FOUNDERS_MAX:
        fail("two machines stop working when either fails; name three machines, or one", USAGE)
    if out.exists():
        fail(f"{out} already exists, and may belong to a cluster; choose another file with --out")
    ClusterKeys.create(out, machines)
    select_secret_file(out)
    say(f"Created {out}, which gives full access to the cluster. Later commands will use it.")
    say(f"Copy it to {listing(machines)}, and run this there as root:")
    say(f"  dledger machine setup {out.name}")


@click.command()
@click.argument(
    "secret_file", metavar="FILE", type=click.Path(exists=True, dir_okay=False, path_type=Path)
)
@click.option(
    "--host",
    type=_HOST,
    help="The name by which others reach this machine. By default, it is the machine in FILE that "
    "has one of this machine's addresses.",
)
@click.option("--node", help="The node name of a machine that joins. By default, it is a new one.")
@click.option(
    "--set",
    "changes",
    multiple=True,
    metavar="KEY=VALUE",
    help="Write a setting of the broker; repeatable. Those of access control, TLS and the PROXY "
    "protocol apply to the name server too.",
)
@click.option(
    "--open-metrics",
    is_flag=True,
    help="Let other machines reach the metrics and probes, which need no credentials.",
)
@click.option(
    "--restore",
    "backup",
    metavar="BACKUP",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Start with the data in this backup. Use the same backup on each machine.",
)
@click.option(
    "--without",
    multiple=True,
    metavar="NAME",
    help="With --restore, leave out a broker group that has been removed; repeatable.",
)
@accept_data_loss_option
def setup(
    secret_file: Path,
    host: str | None,
    node: str | None,
    changes: tuple[str, ...],
    open_metrics: bool,
    backup: Path | None,
    without: tuple[str, ...],
    accept_data_loss: bool,
) -> None:
    """Make this machine part of the cluster whose secret file is FILE. Run it as root.

    The command writes the settings, and starts a broker, a name server and a daily backup with
    systemd. They use TLS and enforce access control. If you repeat the command, it keeps the data
    and your settings, and restarts the servers only if a file has changed.
    """
    from dledger_py.cli.machine.server_settings import broker_file, name_server_file

    system, paths = SYSTEM, SYSTEM.paths
    system.check_suitable()
    with usage_errors():
        keys = _read_secret_file(secret_file)
    installed = _installed_keys(keys, secret_file, paths.secret_file)
    current = _current_settings(system)
    is_placed = current is not None and _has_data(current) and backup is None
    if backup and system.is_active("dledger-broker"):
        fail("the broker is running; stop it on every machine before you restore a backup")

    def files(placement: Placement | None) -> tuple[BrokerConfig, dict[Path, str]]:
        try:
            broker = broker_file(
                paths, keys.machines, placement, changes, open_metrics=open_metrics
            )
            name_server = name_server_file(paths, changes, open_metrics=open_metrics)
        except SettingsError as error:
            fail(str(error), USAGE)
        return broker.config, {broker.path: broker.text, name_server.path: name_server.text}

    # The first placement only provides valid settings, with which the cluster can be asked.
    placement = None if is_placed else place(_own_host(keys.machines, host), keys.machines, ())
    config = files(placement)[0]
    is_newer = installed is not None and installed.fingerprint != keys.fingerprint
    # Servers that run with an older file, as after a restore, would reject the newer one.
    members = () if is_newer and (is_placed or backup) else _ask_cluster(config, secret_file)
    if placement is not None:
        with usage_errors():
            placement = place(placement.host, keys.machines, () if backup else members or (), node)
        if backup and placement.joins:
            founders = listing(keys.machines[:FOUNDERS_MAX])
            fail(f"restore the backup on {founders}, and add this machine afterwards")
        count = (
            group_count_of(backup, config.broker_name, without)
            if backup
            else _group_count(config, members or ())
        )
        if count > config.group_count and not config.groups:
            changes = (f"group_count={count}", *changes)  # The operator's own value prevails.
    config, texts = files(placement)
    if current is not None and _has_data(current):
        _check_keeps_data(current, config, node if is_placed else None)

    system.create_account()
    for directory in (paths.state, paths.backups, config.data_dir):
        if paths.state not in directory.parents:  # The servers create what is inside it.
            system.create_private_directory(directory)
    if backup is not None:
        with _temporary_settings(system, texts[paths.broker_settings]) as settings:
            restore_members(backup, settings, without, keys=keys, accept_data_loss=accept_data_loss)
    system.write(paths.secret_file, keys.text, is_secret=True)
    changed = [system.write(*file) for file in (*texts.items(), *system.units())]
    if Path.home().stat().st_uid == os.getuid():  # `sudo -E` keeps another user's home.
        select_secret_file(paths.secret_file)
    _start(system, config, restart=any(changed))
    say(f"This machine runs as {config.node}, with the settings in {paths.broker_settings.parent}.")
    if current is not None and current.namesrv != config.namesrv:
        hint(f"the name servers are now those of {secret_file}: {listing(config.namesrv)}")
    if placement is not None:
        say(_next_step(placement, members))


def _read_secret_file(path: Path) -> ClusterKeys:
    keys = ClusterKeys.read(path)
    if not (keys.machines and keys.authority_seeds):
        raise ValueError(f"{path} is only a key file; `dledger machine init` creates a secret file")
    return keys


def _current_settings(system: System) -> BrokerConfig | None:
    """Return the broker's settings from an earlier run, or exit if they were written by hand."""
    paths = system.paths
    if not paths.broker_settings.exists():
        return None
    config = load_broker_config(paths.broker_settings)
    if config.access.key_file != str(paths.secret_file):
        fail(
            f"{paths.broker_settings} was not written by this command, so nothing was changed; to "
            "protect an existing cluster, see docs/guide/operations/access-control.md"
        )
    return config


def _has_data(config: BrokerConfig) -> bool:
    from dledger_py.storage.hard_state import HARD_STATE_NAME

    return next(config.data_dir.rglob(HARD_STATE_NAME), None) is not None


def _check_keeps_data(current: BrokerConfig, new: BrokerConfig, node: str | None) -> None:
    """Exit unless the broker will find its data, under the node name that the data has."""
    if not _has_data(new):
        fail(
            f"the broker would start without its data, so nothing was changed; stop it, move "
            f"{current.data_dir} to {new.data_dir}, and repeat the command"
        )
    if node not in (None, current.node):
        fail(
            f"this machine already runs as {current.node}. If it has never had a member, run "
            f"`systemctl stop dledger-broker`, delete {current.data_dir}, and repeat the command"
        )


def _own_host(machines: Sequence[str], given: str | None) -> str:
    """Return the name by which others reach this machine, or exit if that is not clear."""
    hosts = [given] if given else own_hosts(machines)
    if len(hosts) != 1:
        problem = f"{listing(hosts)} are all" if hosts else f"none of {listing(machines)} is"
        fail(f"{problem} this machine; give the name by which others reach it with --host", USAGE)
    if hosts[0] not in machines and len(machines) < FOUNDERS_MAX:
        fail(
            f"the cluster would still depend on the name server of {listing(machines)}; add this "
            "machine and a third to the secret file's line `machines` first"
        )
    try:
        look_up(hosts[0])
    except OSError as error:
        fail(f"cannot resolve {hosts[0]}: {error.strerror}; add the name to DNS or to /etc/hosts")
    return hosts[0]


def _ask_cluster(config: BrokerConfig, secret_file: Path) -> tuple[MemberState, ...] | None:
    """Return the members that the name servers know, or None if no name server responds.

    Exit if the name servers have a newer secret file, or that of another cluster.
    """
    with usage_errors():
        keys = ClusterKeys.read(secret_file)
        admin = broker_admin(config.namesrv, str(secret_file), config.tls)

    async def ask() -> tuple[MemberState, ...] | None:
        name_servers = await admin.name_server_states()
        if any(server.error is None for server in name_servers):
            if not SYSTEM.paths.secret_file.exists():
                _check_not_outdated(keys, secret_file, name_servers)
            return await admin.cluster_list()
        for server in name_servers:
            if isinstance(server.error, AUTH_ERRORS):
                fail(
                    f"{server.address} does not match {secret_file}, so nothing was changed. All "
                    "machines need the same secret file, and the current one is "
                    f"{SYSTEM.paths.secret_file} on each of them. The error was: {server.error}"
                )
        return None

    return run_requests(ask)


def _check_not_outdated(
    keys: ClusterKeys, secret_file: Path, name_servers: Sequence[NameServerState]
) -> None:
    """Exit if the name servers have other files. During a rotation, they accept the old key."""
    reports = (ServerProtection.of_table(server.settings) for server in name_servers)
    in_use = {report.key_fingerprint for report in reports if report and report.key_fingerprint}
    if in_use and not in_use & {keys.fingerprint, keys.replaces}:
        fail(
            f"{secret_file} is not the version that the name servers have, so nothing was changed; "
            f"copy {SYSTEM.paths.secret_file} from one of their machines"
        )


def _installed_keys(keys: ClusterKeys, given: Path, installed: Path) -> ClusterKeys | None:
    """Return the machine's secrets, if it has any. Exit unless `keys` may replace them."""
    if not installed.exists():
        return None
    with usage_errors():
        installed_keys = ClusterKeys.read(installed)
    if keys.can_replace(installed_keys):
        return installed_keys
    if installed_keys.can_replace(keys):
        fail(
            f"{given} is older than this machine's secret file, so nothing was changed; repeat the "
            f"command with {installed}, and replace your copy with that file"
        )
    fail(
        f"{given} differs from this machine's {installed}, and is not a later version of it, so "
        f"nothing was changed; if {given} is the right one, move the other away"
    )


def _group_count(config: BrokerConfig, members: Sequence[MemberState]) -> int:
    """Return the `group_count` of the other machines, whose members may not all respond."""
    own = [member for member in members if member.cluster == config.cluster_name]
    reported = [member.index("groupCount") or 1 for member in own]
    return max(
        [count_to_run(config.broker_name, [member.broker_name for member in own]), *reported]
    )


@contextmanager
def _temporary_settings(system: System, text: str) -> Iterator[Path]:
    """Provide the settings for a restore, so that the machine keeps its own if that is refused."""
    settings = system.paths.state / "restore.toml"
    system.write(settings, text, is_secret=True)
    try:
        yield settings
    finally:
        settings.unlink()


def _start(system: System, config: BrokerConfig, *, restart: bool) -> None:
    """Start the services, and wait until the broker accepts connections."""
    system.run("systemctl", "daemon-reload")
    system.run("systemctl", "enable", *SERVERS, BACKUP_TIMER)
    system.run("systemctl", "restart" if restart else "start", *SERVERS, BACKUP_TIMER)
    deadline = time.monotonic() + START_TIMEOUT_S
    while True:
        is_listening = system.accepts_connections(*config.by_group()[0].listen_addresses()[0])
        for service in SERVERS:
            if not system.is_active(service):
                fail(f"{service} has not started; `journalctl -u {service}` shows the reason")
        if is_listening:
            return
        if time.monotonic() > deadline:
            fail("the broker is still starting; `journalctl -u dledger-broker` shows what it does")
        time.sleep(START_POLL_S)


def _next_step(placement: Placement, members: Sequence[MemberState] | None) -> str:
    address = join_address(placement.host, BROKER_PORT)
    if placement.joins and members and not any(member.role == "leader" for member in members):
        return (
            "The cluster exists, but has no leader. Start its other machines. If most of them have "
            "lost their data,\nrescue it as docs/guide/operations/backup.md describes."
        )
    if placement.is_rebuilt:
        return (
            "The cluster has this node, but this machine has none of its data. Copy it with:\n"
            f"  dledger machine replace {placement.node} {address}"
        )
    if placement.joins:
        return (
            "It waits for members. Move them here with one of these commands:\n"
            f"  dledger machine add {address}\n"
            f"  dledger machine replace OLD_NODE {address}"
        )
    others = [host for host in placement.hosts.values() if host != placement.host]
    if members is None and others:
        return (
            f"No other machine runs yet. The cluster starts once you set up {' or '.join(others)}."
        )
    return "When all machines are set up, check them with `dledger health --wait 30`."

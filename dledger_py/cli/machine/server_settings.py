"""Computes the settings files that `dledger machine setup` writes for the broker and name server.

Invariant: An existing file keeps its comments, and every setting that the command does not set.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import tomlkit
from attrs import frozen

from dledger_py.broker.settings.config import METRICS_PORT, BrokerConfig
from dledger_py.cli.machine.placement import BROKER_PORT, Placement
from dledger_py.cli.machine.system import HostPaths
from dledger_py.monitoring.settings import NAMESRV_METRICS_PORT
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.readers.text_files import read_text
from dledger_py.runtime.addresses import join_address
from dledger_py.runtime.settings import load_with_origins, setting_types, to_toml

NAMESRV_PORT: Final = 9876

ALL_ADDRESSES: Final = "::"
"""A machine's own name often resolves to a loopback address there, so the servers do not use it."""

_SHARED: Final = ("access.", "tls.", "proxy_protocol_from", "anonymous_routes")
"""The beginnings of the names of the settings that `--set` also gives to the name server."""


@frozen
class SettingsFile[T]:
    """The new text of a settings file, and the settings that a server will read from it."""

    path: Path
    text: str
    config: T


def broker_file(
    paths: HostPaths,
    machines: Sequence[str],
    placement: Placement | None,
    changes: Sequence[str],
    *,
    open_metrics: bool,
) -> SettingsFile[BrokerConfig]:
    """Return the broker's file. Without `placement`, it keeps its node name and members.

    The name servers are always those of `machines`, so that the secret file has the only list.

    **Raises** SettingsError if the result is invalid.
    """
    name_servers = [join_address(machine, NAMESRV_PORT) for machine in machines]
    values: dict[str, Any] = {"namesrv": name_servers}
    if not paths.broker_settings.exists():
        values |= {
            "data_dir": paths.state / "broker",
            "listen": join_address(ALL_ADDRESSES, BROKER_PORT),
            **_protection(paths),
            "tls.connect": True,
        }
    if placement is not None:
        members = {node: join_address(host, BROKER_PORT) for node, host in placement.hosts.items()}
        values = {"node": placement.node, "members": members, **values}
        values["ledger.join"] = placement.joins
        if len(machines) == 1:  # Without this, a single member cannot accept others later.
            values["ledger.peers"] = {placement.node: join_address(placement.host, BROKER_PORT + 1)}
            values["ledger.listen"] = join_address(ALL_ADDRESSES, BROKER_PORT + 1)
        elif paths.broker_settings.exists():  # The file may be from such a member.
            values["ledger.peers"] = {}
    if open_metrics:
        values["metrics.listen"] = join_address(ALL_ADDRESSES, METRICS_PORT)
    own_changes = [change for change in changes if not _is_for_name_server_only(change)]
    return _changed(BrokerConfig, paths.broker_settings, values, own_changes)


def name_server_file(
    paths: HostPaths, changes: Sequence[str], *, open_metrics: bool
) -> SettingsFile[NamesrvConfig]:
    """Return the name server's file. **Raises** SettingsError if the result is invalid."""
    values: dict[str, Any] = {}
    if not paths.name_server_settings.exists():
        values |= {
            "data_dir": paths.state / "namesrv",
            "listen": join_address(ALL_ADDRESSES, NAMESRV_PORT),
            **_protection(paths),
        }
    if open_metrics:
        values["metrics.listen"] = join_address(ALL_ADDRESSES, NAMESRV_METRICS_PORT)
    shared = [change for change in changes if change.startswith(_SHARED)]
    return _changed(NamesrvConfig, paths.name_server_settings, values, shared)


def _protection(paths: HostPaths) -> dict[str, Any]:
    return {
        "access.mode": "enforcing",
        "access.key_file": paths.secret_file,
        "tls.mode": "enforcing",
        "tls.issue": True,
    }


def _is_for_name_server_only(change: str) -> bool:
    key = tuple(change.partition("=")[0].strip().split("."))
    return change.startswith(_SHARED) and key in (
        setting_types(NamesrvConfig).keys() - setting_types(BrokerConfig).keys()
    )


def _changed[T](
    cls: type[T], path: Path, values: dict[str, Any], changes: Sequence[str]
) -> SettingsFile[T]:
    """Apply `values`, and then the arguments of `--set`, to the file if there is one."""
    overrides = [
        f"{name}={value if isinstance(value, str | Path) else to_toml(value)}"
        for name, value in values.items()
    ]
    existing = path if path.exists() else None
    loaded = load_with_origins(cls, existing, overrides=[*overrides, *changes])
    document = tomlkit.parse(read_text(path) if existing else "")
    for (*sections, name), value in loaded.values.items():
        if loaded.origins[*sections, name].startswith("--set"):
            table: Any = document
            for section in sections:
                table = table.setdefault(section, tomlkit.table())
            table[name] = tomlkit.value(to_toml(value))
    return SettingsFile(path, document.as_string(), loaded.config)

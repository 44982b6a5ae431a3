"""The options of an embedded cluster, and the server configurations derived from them."""

from collections.abc import Mapping
from functools import lru_cache, partial
from os import PathLike
from pathlib import Path
from typing import Final

from attrs import evolve, field, frozen

from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.runtime.addresses import join_address
from dledger_py.runtime.settings import SettingsError, load

LOOPBACK: Final = "127.0.0.1"
NODE_COUNTS: Final = (1, 3, 5)

_FIXED_SETTINGS: Final = (
    *("node", "listen", "vip", "data_dir", "namesrv", "members", "learn_members", "groups"),
    "group_count",
    *("ledger.peers", "ledger.listen", "ledger.join", "grpc.listen", "grpc.enabled"),
)
_IN_MEMORY_SETTINGS: Final = {
    "client_memory_bytes": 256 << 20,
    "disk_floor_bytes": 16 << 20,
    "ledger.segment_size_bytes": 8 << 20,
    "ledger.scrub_max_bytes_per_s": 0,
}


@frozen(kw_only=True)
class Options:
    """The options of an embedded cluster.

    By default, the cluster has one member, keeps its data in memory, and listens on free ports of
    127.0.0.1. `nodes` is the number of members: 1, 3 or 5. `namesrv_port` and `grpc_port` are the
    ports of the name server and the gRPC proxy. A value of 0 selects a free port.

    **Raises** ValueError if an option is invalid.
    """

    nodes: int = 1
    data_dir: str | PathLike[str] | None = None
    """The directory in which data is stored durably, or None to keep it in memory."""
    settings: Mapping[str, object] = field(factory=dict)
    """Broker settings for all members, with the same names as in `dledger broker --set`."""
    namesrv_settings: Mapping[str, object] = field(factory=dict)
    """Name server settings. `access.*` and `tls.*` are inherited from `settings`."""
    host: str = LOOPBACK
    """The host on which the servers listen for clients. Beyond loopback, it needs `access.mode`."""
    advertise: str | None = None
    """The host to publish in routes. It defaults to `host`, or to 127.0.0.1 if `host` is a wildcard
    address.
    """
    namesrv_port: int = 0
    grpc_port: int = 0
    broker_ports: tuple[int, ...] = ()
    """One client port per member. By default, free ports are used."""
    follows_machine_clock: bool = False
    """Whether the members follow a jump of the machine's clock, even one that a test fakes."""

    def __attrs_post_init__(self) -> None:
        if type(self.nodes) is not int or self.nodes not in NODE_COUNTS:
            raise ValueError(f"nodes must be 1, 3 or 5, not {self.nodes!r}")
        if len(self.broker_ports) not in (0, self.nodes):
            raise ValueError(
                f"broker_ports must have one port per node ({self.nodes}), got {self.broker_ports}"
            )
        for port in (self.namesrv_port, self.grpc_port, *self.broker_ports):
            if not 0 <= port <= 65_535:
                raise ValueError(f"invalid port {port} (expected 0 to 65535)")
        for name in (*self.settings, *self.namesrv_settings):
            if any(f"{name}.".startswith(f"{fixed}.") for fixed in _FIXED_SETTINGS):
                raise ValueError(f"setting {name} cannot be changed in an embedded cluster")

    @property
    def local_host(self) -> str:
        """The host that local clients use to reach the servers."""
        return LOOPBACK if self.host in ("0.0.0.0", "::") else self.host


@frozen(kw_only=True)
class Layout:
    """The directory and the ports that were allocated to a cluster."""

    options: Options
    folder: Path
    namesrv_port: int
    client_ports: Mapping[str, int]
    peer_ports: Mapping[str, int]

    def config_of(self, node: str) -> BrokerConfig:
        """Return a member's configuration. **Raises** ValueError if a setting is invalid."""
        options = self.options
        settings = {**(_IN_MEMORY_SETTINGS if options.data_dir is None else {}), **options.settings}
        # `preferred_leader` is validated against `members`, so both are set together below.
        preferred_leader = str(settings.pop("preferred_leader", ""))
        base = _broker_config(_overrides(settings))
        host = options.advertise or options.local_host
        peers = {name: join_address(LOOPBACK, port) for name, port in self.peer_ports.items()}
        return evolve(
            base,
            node=node,
            listen=join_address(options.host, self.client_ports[node]),
            vip=False,
            data_dir=self.folder / node,
            namesrv=(join_address(options.local_host, self.namesrv_port),),
            members={name: join_address(host, port) for name, port in self.client_ports.items()},
            preferred_leader=preferred_leader,
            ledger=evolve(base.ledger, peers=peers, listen=peers[node]),
        )

    def namesrv_config(self) -> NamesrvConfig:
        """Return the name server's configuration. **Raises** ValueError if a setting is invalid."""
        options = self.options
        values = {
            **{k: v for k, v in options.settings.items() if k.startswith(("access.", "tls."))},
            **options.namesrv_settings,
        }
        return evolve(
            _namesrv_config(_overrides(values)),
            listen=join_address(options.host, self.namesrv_port),
            data_dir=self.folder / "namesrv",
        )


def _load[T](kind: type[T], overrides: tuple[str, ...]) -> T:
    try:
        return load(kind, overrides=overrides)
    except SettingsError as error:
        raise ValueError(str(error).replace("--set ", "setting ")) from None


# These are cached because most tests use the same settings.
_broker_config: Final = lru_cache(partial(_load, BrokerConfig))
_namesrv_config: Final = lru_cache(partial(_load, NamesrvConfig))


def _overrides(values: Mapping[str, object]) -> tuple[str, ...]:
    return tuple(f"{name}={_text(value)}" for name, value in values.items())


def _text(value: object) -> str:
    if isinstance(value, list | tuple):
        return ",".join(map(str, value))
    return str(value).lower() if isinstance(value, bool) else str(value)

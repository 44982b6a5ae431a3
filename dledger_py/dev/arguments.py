"""The arguments of `dledger dev`, and the ports and cluster options derived from them."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import structlog
from attrs import frozen

from dledger_py.access.exposure import KEY_FILE, MODE, MODE_VARIABLE, require_loopback
from dledger_py.embedded import Options
from dledger_py.embedded.options import LOOPBACK, NODE_COUNTS
from dledger_py.runtime.port_checks import CannotListen, ListenAddress, listen_at
from dledger_py.runtime.settings import settings_in_environment

log = structlog.get_logger()

BROKER_PORT: Final = 10911
BROKER_PORT_STEP: Final = 10  # The same as in `dledger cluster up`.
GRPC_PORT: Final = 8081


@frozen(kw_only=True)
class Arguments:
    """The command's options. A port is None if the user did not specify it."""

    program: str
    """The command that the user typed to run `dledger`."""
    nodes: int
    data: Path | None
    host: str
    advertise: str | None
    port: int
    broker_port: int | None
    grpc_port: int | None
    console_port: int | None
    metrics_port: int | None
    control_host: str | None
    control_port: int | None
    settings: Mapping[str, str]
    log_level: str
    as_json: bool

    def cluster_options(self) -> Options:
        """Return the options for the embedded cluster.

        **Raises** ValueError if the arguments are invalid, and CannotListen if the name server's
        address is unavailable.
        """
        for name in self.settings:
            if name.startswith("metrics.") and name != "metrics.consumer_stuck_s":
                raise ValueError(
                    f"setting {name} is not supported by `dledger dev`; use --metrics-port"
                )
        settings = {**settings_in_environment(MODE, KEY_FILE), **self.settings}
        if MODE not in settings:
            hosts = {"--host": self.host, "--control-host": self.control_host or LOOPBACK}
            require_loopback(
                (ListenAddress(setting=name, host=host, port=0) for name, host in hosts.items()),
                to_disable=f"add --set {MODE}=disabled, or set {MODE_VARIABLE}=disabled",
            )
        member_count = len(list(self.data.glob("n[0-9]/hard-state"))) if self.data else 0
        if member_count in NODE_COUNTS and member_count != self.nodes:
            raise ValueError(
                f"{self.data} was created with --nodes {member_count}, not {self.nodes}; pass "
                f"--nodes {member_count} or use another data directory"
            )
        # Fail if the port is in use. If the name server fell back to another port, clients would
        # silently connect to whichever server occupies the requested port.
        listen_at(ListenAddress(setting="--host, --port", host=self.host, port=self.port)).close()
        first_port = self.broker_port
        return Options(
            nodes=self.nodes,
            follows_machine_clock=True,
            data_dir=self.data,
            settings=settings,
            namesrv_settings={"loopback_brokers_as": self.advertise or "auto"},
            host=self.host,
            namesrv_port=self.port,
            grpc_port=self.choose_port("--grpc-port", self.grpc_port, GRPC_PORT),
            broker_ports=tuple(
                self.choose_port(
                    "--broker-port", first_port and first_port + step, BROKER_PORT + step
                )
                for step in range(0, self.nodes * BROKER_PORT_STEP, BROKER_PORT_STEP)
            ),
        )

    def choose_port(
        self, option: str, requested_port: int | None, default: int, host: str | None = None
    ) -> int:
        """Return the port to listen on, where 0 means any free port.

        If the user specified a port, return it. Otherwise, return the default port, or 0 if the
        default port is in use or `--port` is 0.
        """
        if requested_port is not None or not self.port:
            return requested_port or 0
        try:
            listen_at(ListenAddress(setting=option, host=host or self.host, port=default)).close()
        except CannotListen:
            log.warning("dev.port_replaced", option=option, taken=default)
            return 0
        return default

"""`python -m dledger_py.proxy [--config F] [--set key=value]… [--print-config]`"""

import sys
from collections.abc import Sequence

import dledger_py.runtime.import_tuning  # noqa: F401 (comes first)

# isort: split
from dledger_py.access.exposure import check_server
from dledger_py.proxy.app import serve
from dledger_py.proxy.config import ProxyConfig
from dledger_py.runtime.port_checks import ListenAddress
from dledger_py.runtime.program import run_server
from dledger_py.runtime.settings import LoadedSettings


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a proxy until SIGTERM or SIGINT, and return the exit code."""
    return run_server(
        "proxy", "A proxy for gRPC clients.", ProxyConfig, serve, arguments, check=_check_exposure
    )


def _check_exposure(loaded: LoadedSettings[ProxyConfig]) -> None:
    host, port = loaded.config.listen_address
    listen = ListenAddress(setting="listen", host=host, port=port)
    check_server(loaded, [listen, *loaded.config.metrics.configured_addresses()])


if __name__ == "__main__":
    sys.exit(main())

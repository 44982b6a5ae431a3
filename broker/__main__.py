"""`python -m broker --config F [--set key=value]… [--print-config]`"""

import os
import sys
from collections.abc import Sequence

import dledger_py.runtime.import_tuning  # noqa: F401 (comes first)

# isort: split
from dledger_py.broker.node import serve
from dledger_py.broker.settings.apache import broker_conf
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.runtime.program import run_server


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a member of a broker group, or of several, until SIGTERM or SIGINT; the exit code."""
    return run_server(
        "broker",
        "A member of a broker group, or of several.",
        BrokerConfig,
        serve,
        arguments,
        broker_conf(os.environ),
    )


if __name__ == "__main__":
    sys.exit(main())

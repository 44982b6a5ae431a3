"""Runs a broker: `python -m broker --config F [--set key=value]… [--print-config]`."""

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
    """Run a broker process until SIGTERM or SIGINT, and return the exit code."""
    return run_server(
        "broker",
        "Run a member of one or more broker groups.",
        BrokerConfig,
        serve,
        arguments,
        broker_conf(os.environ),
    )


if __name__ == "__main__":
    sys.exit(main())

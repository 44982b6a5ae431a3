"""Starts the `dledger` command, which can also be run as `python -m dledger_py.cli`."""

import sys


def start() -> None:
    """Import and run the command. The imports take long enough for Ctrl-C to interrupt them."""
    try:
        from dledger_py.cli.main import main

        main()
    except KeyboardInterrupt:
        sys.exit(130)  # `exits.INTERRUPTED` may not have been imported yet.


if __name__ == "__main__":
    start()

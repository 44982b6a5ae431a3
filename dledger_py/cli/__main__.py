"""Runs the `dledger` command as `python -m dledger_py.cli`."""

from dledger_py.cli.main import main

if __name__ == "__main__":
    main()

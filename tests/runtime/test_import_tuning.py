"""Tests for the modules that a server process avoids importing."""

import subprocess
import sys

import pytest


@pytest.mark.parametrize("server", ["broker", "namesrv"])
def test_server_imports_neither_grpc_nor_rich_but_rich_stays_importable(server: str) -> None:
    program = (
        f"import sys, {server}.__main__\n"
        "print(*(each in sys.modules for each in ('structlog', 'rich')))\n"
        "assert not {'google.protobuf', 'hpack', 'cryptography'} & set(sys.modules)\n"
        "assert 'dledger_py.client.consumer' not in sys.modules\n"
        "import rich.console\n"
    )
    ended = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert "True False\n" == ended.stdout

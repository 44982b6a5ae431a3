"""Tests for signals other than SIGTERM, closed terminals, and logs that cannot be written."""

import os
import pty
import signal
import socket
import ssl
import subprocess
import sys

import trustme

from tests.dev.running import DLEDGER, WAIT_S, running, stop, wait_line
from tests.runtime.certificates import write_files
from tests.runtime.server_program import start

ON_A_TERMINAL = """
import fcntl, signal, sys, termios, trio
from dledger_py.runtime import logs, process

async def main():
    try:
        print("ready", flush=True)
        await trio.sleep_forever()
    finally:
        print("stopping", flush=True)

signal.signal(signal.SIGHUP, signal.SIG_DFL)  # The tests themselves may run under nohup.
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
logs.configure()
sys.exit(process.run(main))
"""


def test_a_server_survives_other_signals_and_the_exit_of_its_log_reader():
    server, _ = start()
    with server:
        for number, logged in (
            (signal.SIGHUP, "process.reload_requested"),
            (signal.SIGUSR1, "process.signal_ignored"),
            (signal.SIGUSR2, "process.signal_ignored"),
            (signal.SIGQUIT, "most recent call first"),
        ):
            server.send_signal(number)
            assert any(logged in line for line in server.stderr)
        server.stderr.close()
        server.terminate()

        assert "stopped in order\n" == server.stdout.read()
        assert 0 == server.wait(WAIT_S)


def test_server_stops_gracefully_when_its_terminal_closes():
    terminal, inside = pty.openpty()
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), inside)
    command = [sys.executable, "-c", ON_A_TERMINAL]
    with subprocess.Popen(command, start_new_session=True, **streams) as server:
        try:
            os.close(inside)
            with open(terminal, "rb") as output:
                assert b"ready" in output.readline()

            assert 0 == server.wait(WAIT_S)
        finally:
            server.kill()


def test_sighup_reloads_the_console_certificate(tmp_path, reserved_port):
    files = write_files(tmp_path, "127.0.0.1")
    options = ["--certificate", files["certificate"], "--key", files["key"]]
    addresses = ["--listen", "0", "-n", f"127.0.0.1:{reserved_port}"]
    with running(*DLEDGER, "console", *addresses, *options, stderr=subprocess.STDOUT) as console:
        port = int(wait_line(console, "console: https").rstrip("/\n").rpartition(":")[2])
        renewed = write_files(tmp_path, "127.0.0.1", ca=trustme.CA())
        console.send_signal(signal.SIGHUP)
        wait_line(console, "tls.loaded")
        context = ssl.create_default_context(cafile=renewed["ca"])
        with (
            socket.create_connection(("127.0.0.1", port)) as plain,
            context.wrap_socket(plain, server_hostname="127.0.0.1") as browser,
        ):
            browser.sendall(b"GET /static/icon.svg HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
            assert b" 200 " in browser.recv(100)

        assert 0 == stop(console)


def test_sighup_does_not_kill_a_server_whose_modules_are_still_being_loaded():
    program = """
import os, runpy, signal
from dledger_py.cli.processes import servers
signal.signal(signal.SIGHUP, signal.SIG_DFL)
runpy.run_module = lambda *_, **__: os.kill(os.getpid(), signal.SIGHUP)
servers.namesrv([])
"""

    assert 0 == subprocess.run([sys.executable, "-c", program], check=False).returncode

"""The entry point of a child process, which runs a server and exits when its parent does.

    python -m dledger_py.cluster.child PARENT-PID dledger_py.broker --config n0.toml

No server may outlive the process that started it. With PR_SET_PDEATHSIG, Linux kills a child when
its parent dies. Unlike watching a pipe, this works even if the child has been stopped with SIGSTOP.
Setting the option here, after exec, avoids running code between fork and exec, which is unsafe in a
process with threads. The signal is sent when the parent's *thread* exits, so the parent must start
the child from the thread that runs its event loop.
"""

import ctypes
import os
import runpy
import signal
import sys
from typing import NoReturn

_PR_SET_PDEATHSIG = 1

SERVERS = ("dledger_py.broker", "dledger_py.namesrv")


def main() -> None:
    parent, module, *arguments = sys.argv[1:]
    die_with_parent(int(parent))
    sys.argv = [module, *arguments]
    if module not in SERVERS:  # A test double may be in the current directory.
        sys.path.insert(0, os.getcwd())
    runpy.run_module(module, run_name="__main__", alter_sys=True)


def die_with_parent(parent: int) -> None:
    """Arrange for this process to die with its parent. Exit now if the parent is already dead."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0) != 0:
        _abort_startup(f"prctl: {os.strerror(ctypes.get_errno())}")
    if os.getppid() != parent:
        _abort_startup(f"process {parent} has exited")


def _abort_startup(reason: str) -> NoReturn:
    sys.exit(f"cannot tie the server's lifetime to its parent process: {reason}")


if __name__ == "__main__":
    main()

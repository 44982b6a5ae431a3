"""Ties the lifetime of a process to its parent's. This requires Linux.

With PR_SET_PDEATHSIG, Linux kills a child when its parent dies. Unlike watching a pipe, this works
even if the child has been stopped with SIGSTOP. The signal is sent when the parent's *thread*
exits, so the parent must start the child from a thread that runs until the end.
"""

import ctypes
import os
import signal
import sys
from typing import NoReturn

_PR_SET_PDEATHSIG = 1


def die_with_parent(parent: int) -> None:
    """Arrange for this process to die with its parent. Exit now if the parent is already dead."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0) != 0:
        _abort_startup(f"prctl: {os.strerror(ctypes.get_errno())}")
    if os.getppid() != parent:
        _abort_startup(f"process {parent} has exited")


def _abort_startup(reason: str) -> NoReturn:
    sys.exit(f"cannot tie the server's lifetime to its parent process: {reason}")

"""Lets the replacement processes of Celery's prefork pool survive a warm shutdown.

Each pool process asks Linux for SIGKILL when its parent exits, but Linux sends that signal when the
parent *thread* exits. With a transport that does not use Celery's event loop, a supervisor thread
forks the replacements, and a shutdown stops that thread first. The replacements would be killed
in the middle of their tasks, or with a lock that the worker needs in order to exit.

Without the signal, a process whose worker has died finishes its task, and exits because its pipe
is closed.
"""

import ctypes
import sys
import threading
from typing import Final

_PR_SET_PDEATHSIG: Final = 1
_WORKER_MAIN_THREAD: Final = threading.main_thread()  # A fork changes `main_thread()`.


def protect_replacement_processes() -> None:
    """Protect the pool processes that are forked later, if this is a Celery worker."""
    if sys.platform == "linux" and "celery.concurrency.prefork" in sys.modules:
        sys.modules["celery.signals"].worker_process_init.connect(_clear_parent_death_signal)


def _clear_parent_death_signal(**_arguments: object) -> None:
    if threading.current_thread() is not _WORKER_MAIN_THREAD:
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, 0, 0, 0, 0)

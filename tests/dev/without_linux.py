"""Runs `dledger` in a Python interpreter from which all Linux-only features are removed.

Trio and `selectors` keep epoll in a private copy of `select`, because on macOS they would have
kqueue.
"""

import errno
import fcntl
import os
import re
import resource
import select
import selectors
import signal
import socket
import sys
import tempfile
import time
from types import SimpleNamespace

import trio

ONLY_LINUX = {
    os: r"fdatasync|posix_fa\w+|POSIX_FADV_\w+|RWF_\w+|memfd_create|MFD_\w+|pidfd_open|P_PIDFD"
    r"|eventfd\w*|timerfd\w*|sched_[gs]etaffinity|pipe2|splice|copy_file_range|getrandom|\w+xattr"
    r"|O_(DIRECT|TMPFILE|PATH|NOATIME)|unshare|setns|waitid",
    select: r"epoll|EPOLL\w+|POLLRDHUP",
    socket: r"TCP_(USER_TIMEOUT|KEEPIDLE|QUICKACK|CORK|INFO|DEFER_ACCEPT|CONGESTION)|MSG_MORE"
    r"|SO_(PEERCRED|PASSCRED|MARK|PRIORITY|DOMAIN|PROTOCOL)|SOCK_(NONBLOCK|CLOEXEC)"
    r"|AF_(NETLINK|PACKET)",
    signal: r"pidfd_send_signal|SIGRTM\w+|SIGPWR|sigtimedwait|sigwaitinfo",
    resource: r"prlimit|RUSAGE_THREAD",
    fcntl: r"F_[GS]ETPIPE_SZ|F_\w+_SEALS",
    time: r"CLOCK_(BOOTTIME|TAI)|pthread_getcpuclockid",
}
FOLDERS = re.compile(r"/(proc|sys|dev/shm)(/|$)")


def hide_folders(event, arguments):
    uses_path = event in ("open", "os.listdir", "os.scandir", "os.mkdir")
    if uses_path and FOLDERS.match(str(arguments[0])):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])


def remove_linux():
    trio._core._io_epoll.select = selectors.select = SimpleNamespace(**vars(select))
    for module, pattern in ONLY_LINUX.items():
        for name in filter(re.compile(pattern).fullmatch, dir(module)):
            delattr(module, name)
    tempfile._O_TMPFILE_WORKS = False  # `tempfile` has already detected O_TMPFILE.
    access = os.access
    os.access = lambda path, *a, **k: not FOLDERS.match(str(path)) and access(path, *a, **k)
    sys.addaudithook(hide_folders)


if __name__ == "__main__":
    remove_linux()
    from dledger_py.cli.main import main

    main()

"""Makes Linux system calls through the C library, for Python builds that do not expose them.

Python exposes a system call only if the headers declared it at build time. Portable builds, such as
conda-forge's, use old headers, so they lack some calls that the running kernel supports. Each
function here behaves like its standard library counterpart, and raises OSError with ENOSYS if the C
library or the kernel does not support the call.

See also: `system` chooses between the standard library and this module.
"""

import ctypes
import errno
import os
from typing import Final

_SYS_PIDFD_SEND_SIGNAL: Final = 424
_SYS_PIDFD_OPEN: Final = 434
"""These system call numbers are the same on all architectures except Alpha and MIPS. They are
needed because glibc before 2.36 has no wrappers for the two calls.
"""

_MFD_CLOEXEC: Final = 1
_RWF_NOWAIT: Final = 8

_libc: Final = ctypes.CDLL(None, use_errno=True)


class _IoVector(ctypes.Structure):
    _fields_ = (("base", ctypes.c_void_p), ("length", ctypes.c_size_t))


def pidfd_open(pid: int) -> int:
    return _call("syscall", *map(ctypes.c_long, (_SYS_PIDFD_OPEN, pid, 0)))


def pidfd_send_signal(pidfd: int, number: int) -> None:
    _call("syscall", *map(ctypes.c_long, (_SYS_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)))


def memfd_create(name: str) -> int:
    return _call("memfd_create", name.encode(), _MFD_CLOEXEC)


def read_nowait(fd: int, buffer: memoryview, offset: int) -> int:
    """Read into one buffer, like `os.preadv` with RWF_NOWAIT."""
    memory = (ctypes.c_char * buffer.nbytes).from_buffer(buffer)
    vector = _IoVector(ctypes.addressof(memory), buffer.nbytes)
    del memory  # Otherwise the caller could not release the buffer while handling an error.
    return _call("preadv64v2", fd, ctypes.byref(vector), 1, ctypes.c_int64(offset), _RWF_NOWAIT)


def _call(name: str, *arguments: object) -> int:
    function = getattr(_libc, name, None)
    result: int = -1 if function is None else function(*arguments)
    if result < 0:
        code = errno.ENOSYS if function is None else ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result

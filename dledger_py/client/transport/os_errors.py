"""Describes the operating system's errors for connection failures."""

import os
import socket


def describe_os_error(error: BaseException) -> str:
    """Return the operating system's description of *error*, without the address."""
    if not isinstance(error, OSError) or error.errno is None:
        return str(error)
    # Resolver errors have their own numbers, which `os.strerror` does not know.
    is_resolver_error = isinstance(error, socket.gaierror)
    return (error.strerror if is_resolver_error else os.strerror(error.errno)) or str(error)

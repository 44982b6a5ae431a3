"""Adopts the listening sockets that the parent process opened for this process."""

import os
import socket
from typing import Final

import structlog

log = structlog.get_logger()

LISTENER_FDS: Final = "DLEDGER_LISTENER_FDS"
"""The environment variable that lists the inherited descriptors, separated by commas."""


def inherited_listeners() -> dict[int, socket.socket]:
    """Return the inherited sockets by port.

    The environment variable is removed, because child processes do not inherit the sockets.
    """
    listeners = {}
    for descriptor in filter(None, os.environ.pop(LISTENER_FDS, "").split(",")):
        try:
            listener = socket.socket(fileno=int(descriptor))
        except (ValueError, OSError) as error:
            log.warning("process.listener_ignored", fd=descriptor, error=str(error))
            continue
        listener.set_inheritable(False)
        listener.setblocking(False)
        listeners[listener.getsockname()[1]] = listener
    return listeners

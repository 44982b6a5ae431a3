"""Listening sockets that the parent process has opened for this one."""

import os
import socket
from typing import Final

import structlog

log = structlog.get_logger()

LISTENER_FDS: Final = "DLEDGER_LISTENER_FDS"
"""The environment variable that lists their descriptors, separated by commas."""


def inherited_listeners() -> dict[int, socket.socket]:
    """The sockets by port. The variable is removed, because children do not inherit them."""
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

"""A TCP forwarder that stands in for a container engine's remapped ports."""

import socket
import threading
from contextlib import ExitStack, contextmanager, suppress

from dledger_py.client.transport.addresses import parse_address


@contextmanager
def forwarded(target):
    """Forward a free port to the address `target`, and yield that port's address."""
    threads, sockets = [], []

    def start(function, *arguments):
        threads.append(threading.Thread(target=function, args=arguments, daemon=True))
        threads[-1].start()

    def copy(source, destination):
        with suppress(OSError):
            while data := source.recv(1 << 16):
                destination.sendall(data)
        _shut_down(destination)

    def accept():
        with suppress(OSError):
            while True:
                sockets.append(outer := listener.accept()[0])
                sockets.append(inner := socket.create_connection(parse_address(target)))
                for source, destination in ((outer, inner), (inner, outer)):
                    source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    start(copy, source, destination)

    with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as stack:
        start(accept)
        try:
            yield f"127.0.0.1:{listener.getsockname()[1]}"
        finally:
            _shut_down(listener)
            threads[0].join()
            for connection in sockets:
                _shut_down(stack.enter_context(connection))
            for thread in threads:
                thread.join()


def _shut_down(connection):
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)

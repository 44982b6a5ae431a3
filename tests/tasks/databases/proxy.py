"""A TCP proxy in front of PostgreSQL's Unix socket, which can disturb any one request."""

import select
import socket
import threading
from contextlib import suppress

from attrs import define, field

KINDS = ("fails", "has no reply", "hangs")


@define(eq=False)
class Fault:
    """Affects one request. A request is whatever a client has sent in one write."""

    kind: str
    requests_before: int
    request: bytes | None = None
    """The request that it has affected."""
    may_continue: threading.Event = field(factory=threading.Event)


class Proxy:
    def __init__(self, path):
        self._path = path
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self.is_down = False
        self._fault = None
        self._faults, self._sockets = [], set()
        self._lock = threading.Lock()
        threading.Thread(target=self._accept, daemon=True).start()

    def disturb(self, kind, requests_before):
        """Return a fault that counts the requests on the connections that are opened from now."""
        self._faults.append(fault := Fault(kind, requests_before))
        self._fault = fault
        return fault

    def heal(self):
        """Disturb nothing more, and deliver the requests that hang."""
        self._fault, self.is_down = None, False
        for fault in self._faults:
            fault.may_continue.set()

    def go_down(self):
        self.is_down = True
        self.close_connections()

    def close_connections(self):
        for connection in list(self._sockets):
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def close(self):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self.close_connections()
        self.heal()

    def _accept(self):
        with suppress(OSError):
            while client := self._listener.accept()[0]:
                threading.Thread(target=self._serve, args=[client], daemon=True).start()

    def _serve(self, client):
        with client, socket.socket(socket.AF_UNIX) as server, suppress(OSError):
            self._sockets |= {client, server}
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if not self.is_down:
                server.connect(self._path)
                self._relay(client, server, self._fault)
        self._sockets -= {client, server}

    def _relay(self, client, server, fault):
        while True:
            source = select.select([client, server], [], [])[0][0]
            if not (data := source.recv(1 << 20)):
                return
            if source is server:
                client.sendall(data)
                continue
            match self._kind_for(data, fault):
                case "fails":
                    return
                case "has no reply":
                    server.sendall(data)
                    select.select([server], [], [], 0.2)  # A part of a pipeline has no reply.
                    return
                case "hangs":
                    fault.may_continue.wait()
            server.sendall(data)

    def _kind_for(self, request, fault):
        with self._lock:
            if fault is None or fault is not self._fault or fault.request is not None:
                return None
            fault.requests_before -= 1
            if fault.requests_before >= 0:
                return None
            fault.request = request
            return fault.kind

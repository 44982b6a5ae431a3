"""Starts the servers of a `LocalCluster` by forking a process that has already imported them.

Imports account for most of a server's startup time, and the tests start hundreds of servers. The
member n1 has a separate fork server, so that each broker group still has members with different
hash seeds. `make suite NAME=all` and the tests of `dledger cluster` start new interpreters, as
users do.
"""

import gc
import importlib
import json
import os
import socket
import subprocess
import sys
import threading

from dledger_py.cluster.child import SERVERS
from dledger_py.runtime.parent_death import die_with_parent

MESSAGE_MAX_BYTES = 1 << 17


class ForkServer:
    """Forks brokers and name servers. It exits with this process, and its servers exit with it."""

    def __init__(self):
        self._lock = threading.Lock()  # Shared clusters run in threads.
        self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            command = [sys.executable, "-P", __file__]
            self._process = subprocess.Popen(command, stdin=theirs, process_group=0)

    def spawn(self, server, ready_fd):
        """Start a server like `ServerProcess._spawn` does."""
        server.log_path.parent.mkdir(parents=True, exist_ok=True)
        request = {
            "module": server.module,
            "arguments": server.arguments,
            "environ": dict(os.environ),
            "cwd": os.getcwd(),
        }
        with server.log_path.open("ab") as log:
            return Forked(self, self.ask(request, log.fileno(), ready_fd))

    def ask(self, request, *fds):
        with self._lock:
            socket.send_fds(self._socket, [json.dumps(request).encode()], fds)
            return int(self._socket.recv(MESSAGE_MAX_BYTES))

    def close(self):
        self._socket.close()
        self._process.wait()


class Forked:
    """The subset of `subprocess.Popen` that `ServerProcess` uses.

    The pid is not reused before `wait` is called.
    """

    def __init__(self, parent, pid):
        self._parent = parent
        self.pid = pid

    def send_signal(self, number):
        os.kill(self.pid, number)

    def wait(self):
        return self._parent.ask({"wait": self.pid})


def serve():
    gc.disable()
    mains = {package: importlib.import_module(f"{package}.__main__").main for package in SERVERS}
    gc.freeze()
    gc.enable()
    parent = os.getpid()
    requests = socket.socket(fileno=sys.stdin.fileno())
    while True:
        message, fds, _, _ = socket.recv_fds(requests, MESSAGE_MAX_BYTES, 2)
        if not message:
            return 0
        request = json.loads(message)
        if "wait" in request:
            answer = os.waitstatus_to_exitcode(os.waitpid(request["wait"], 0)[1])
        elif (answer := os.fork()) == 0:
            die_with_parent(parent)
            requests.detach()
            prepare_child(request, *fds)
            exit_quickly(mains[request["module"]](request["arguments"]))
        for fd in fds:
            os.close(fd)
        requests.send(b"%d" % answer)


def prepare_child(request, log_fd, ready_fd):
    os.setpgid(0, 0)
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["environ"], DLEDGER_READY_FD=str(ready_fd))
    for number, fd in enumerate((os.open(os.devnull, os.O_RDONLY), log_fd, log_fd)):
        os.dup2(fd, number)


def exit_quickly(code):
    """Exit without freeing every object, which would first copy every page of the parent's heap."""
    for thread in threading.enumerate():
        if not thread.daemon and thread is not threading.current_thread():
            thread.join()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


if __name__ == "__main__":
    sys.exit(serve())

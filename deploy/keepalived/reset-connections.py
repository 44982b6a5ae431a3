#!/usr/bin/python3
"""Make clients reconnect after the virtual address has moved to this machine.

keepalived runs `/etc/keepalived/reset-connections.py ADDRESS` as root. ADDRESS is an IPv4 address.

A consumer that waits in a long poll sends nothing, so it does not notice that the other end of its
connection has failed. This script sends an empty TCP segment on each connection that any of the
HAProxy instances has recorded. The client's kernel responds with an acknowledgement. This machine's
kernel does not know the connection, so it responds with a reset. Working connections are not
affected. The technique is known as a "tickle ACK".

The distribution's Python runs this script, so it must work with Python 3.11, which Debian 12 has.
"""

import re
import socket
import struct
import sys
import time
from contextlib import suppress

HAPROXY_SOCKET = "/run/haproxy/admin.sock"
TABLE = "balancers/connections"
ROUNDS = 3  # A segment may be lost, or arrive before the client learns that the address has moved.
ROUND_PAUSE_S = 0.6  # Linux responds to at most one such segment per connection every 0.5 s.
HAPROXY_TIMEOUT_S = 5
HEADER_WORDS = 5
ACK = 0x10
WINDOW = 1024


def main(address: str) -> None:
    """Send a tickle ACK from `address` on every recorded connection."""
    connections = parse_connections(read_table())
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP) as raw:
        raw.bind((address, 0))
        raw.setblocking(False)  # Unreachable clients must not delay the others.
        for _ in range(ROUNDS):
            for client, client_port, port in connections:
                with suppress(OSError):  # The client is unreachable, or the address moved again.
                    raw.sendto(segment((address, port), (client, client_port)), (client, 0))
            time.sleep(ROUND_PAUSE_S)


def read_table() -> str:
    """Return the local HAProxy's table of the client connections on all machines."""
    with socket.socket(socket.AF_UNIX) as haproxy:
        haproxy.settimeout(HAPROXY_TIMEOUT_S)
        haproxy.connect(HAPROXY_SOCKET)
        haproxy.sendall(f"show table {TABLE}\n".encode())
        with haproxy.makefile() as response:
            return response.read()


def parse_connections(table: str) -> list[tuple[str, int, int]]:
    """Return the client address, client port and HAProxy port of each connection in the table."""
    keys = re.findall(r"key=([\d.]+)/(\d+)/(\d+) ", table)
    return [(client, int(client_port), int(port)) for client, client_port, port in keys]


def segment(source: tuple[str, int], destination: tuple[str, int]) -> bytes:
    """Build a TCP acknowledgement whose sequence numbers are 0 (RFC 9293, section 3.1)."""
    start = struct.pack("!HHIIBBH", source[1], destination[1], 0, 0, HEADER_WORDS << 4, ACK, WINDOW)
    addresses = socket.inet_aton(source[0]) + socket.inet_aton(destination[0])
    pseudo_header = addresses + struct.pack("!HH", socket.IPPROTO_TCP, HEADER_WORDS * 4)
    # The ones' complement sum of 16-bit words is their remainder modulo 0xFFFF.
    checksum = -int.from_bytes(pseudo_header + start, "big") % 0xFFFF
    return start + struct.pack("!HH", checksum, 0)


if __name__ == "__main__":
    main(sys.argv[1])

"""`python -m chaos.sites.link DELAY_S A B` delays the packets between two new TUN devices.

Not every kernel has netem. Unlike a TCP relay, this also delays handshakes and acknowledgements, so
TCP's windows limit the throughput as they do on a long link.
"""

import fcntl
import os
import select
import struct
import sys
import time
from collections import deque
from contextlib import suppress
from typing import Final, NoReturn

MTU_BYTES: Final = 60_000
"""Large packets keep this program's CPU time low."""

TUNSETIFF: Final = 0x400454CA
IFF_TUN_NO_PI: Final = 0x1001


def relay(delay_s: float, first: int, second: int) -> NoReturn:
    """Copy packets in both directions. TCP's windows limit the number that are in flight."""
    opposite = {first: second, second: first}
    in_flight: deque[tuple[float, int, bytes]] = deque()
    while True:
        timeout_s = max(0, in_flight[0][0] - time.monotonic()) if in_flight else None
        for device in select.select(opposite, [], [], timeout_s)[0]:
            with suppress(BlockingIOError):
                packet = os.read(device, MTU_BYTES)
                in_flight.append((time.monotonic() + delay_s, opposite[device], packet))
        while in_flight and in_flight[0][0] <= time.monotonic():
            _due_s, device, packet = in_flight.popleft()
            with suppress(OSError):  # The device is not up yet.
                os.write(device, packet)


def _create_device(name: str) -> int:
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN_NO_PI))
    return device


if __name__ == "__main__":
    relay(float(sys.argv[1]), _create_device(sys.argv[2]), _create_device(sys.argv[3]))

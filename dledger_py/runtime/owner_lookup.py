"""Finds the process that listens on a port or has locked a file.

The information comes from /proc. The result is None if /proc does not exist or does not show the
process. The descriptors of other users' processes are hidden, and processes in other containers are
not visible at all.
"""

import os
import struct
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import Final

from dledger_py.runtime.addresses import resolve_local_address

COMMAND_SHOWN_MAX: Final = 120  # Long enough to include the name of a configuration file.
LISTENING: Final = "0A"  # TCP_LISTEN in /proc/net/tcp


def port_owner(host: str, port: int) -> str | None:
    """Describe the process whose listener overlaps an address, or return None if none is visible.

    The description has the form "pid 123 (python -m broker)". **Blocks** on the resolver.
    """
    try:
        inode = _listening_inode(ip_address(resolve_local_address(host).ip), port)
    except OSError:
        return None
    if inode is None:
        return None
    for directory in Path("/proc").glob("[0-9]*"):
        if f"socket:[{inode}]" in _open_files(directory):
            return _describe_process(directory)
    return None


def lock_owner(path: Path) -> str | None:
    """Describe the process that holds an flock on the file, in the same form as `port_owner`."""
    try:
        inode = str(path.stat().st_ino)
        lines = Path("/proc/locks").read_text().splitlines()
    except OSError:
        return None
    for line in lines:  # "1: FLOCK  ADVISORY  WRITE 4711 fe:00:131 0 EOF"
        words = line.split()
        if len(words) > 5 and words[1] == "FLOCK" and words[5].rpartition(":")[2] == inode:
            return _describe_process(Path("/proc") / words[4])
    return None


def _describe_process(process: Path) -> str | None:
    try:
        command = (process / "cmdline").read_bytes().replace(b"\0", b" ")
    except OSError:  # The process has exited or is in another container.
        return None
    return f"pid {process.name} ({command.decode(errors='replace').strip()[:COMMAND_SHOWN_MAX]})"


def _open_files(process: Path) -> Iterator[str]:
    """Yield the targets of a process's descriptors, omitting any that cannot be read."""
    try:
        for link in (process / "fd").iterdir():
            with suppress(FileNotFoundError):
                yield os.readlink(link)
    except OSError:  # The process has exited or belongs to another user.
        return


def _listening_inode(ip: IPv4Address | IPv6Address, port: int) -> str | None:
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        try:
            lines = Path(table).read_text().splitlines()[1:]
        except OSError:
            continue
        for line in lines:
            words = line.split()
            local, state, inode = words[1], words[3], words[9]
            hex_ip, _, hex_port = local.partition(":")
            if state == LISTENING and int(hex_port, 16) == port:
                other = _parse_ip(hex_ip)
                if _covers(ip, other) or _covers(other, ip):
                    return inode
    return None


def _parse_ip(text: str) -> IPv4Address | IPv6Address:
    """Parse an address that /proc shows as 32-bit words in the machine's byte order."""
    words = struct.iter_unpack(">I", bytes.fromhex(text))
    ip = ip_address(b"".join(struct.pack("=I", word) for (word,) in words))
    return (ip.ipv4_mapped or ip) if isinstance(ip, IPv6Address) else ip


def _covers(listener: IPv4Address | IPv6Address, ip: IPv4Address | IPv6Address) -> bool:
    """Check whether a listener accepts connections to `ip`. One on `::` also accepts IPv4."""
    return listener.packed == ip.packed or (
        listener.is_unspecified and listener.version >= ip.version
    )
